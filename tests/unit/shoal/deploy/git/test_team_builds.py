"""The builds of a team's sync name every image that they may read, or are refused."""

from types import SimpleNamespace

import pytest

from shoal.client.errors import CliError
from shoal.deploy.git.team_builds import list_readable_images
from stack_specs.compose.model import Build


def list_images(dockerfile, **settings):
    build = Build(**{"context": "/nonexistent", "dockerfile_inline": dockerfile, **settings})
    return list_readable_images(SimpleNamespace(locate_error=str), {"web": build})


@pytest.mark.parametrize(
    ("dockerfile", "settings"),
    [
        ("FROM bank-web", {}),
        ("from --platform=linux/amd64 bank-web as base", {}),
        ("ARG BASE=bank-web\nFROM $BASE", {}),
        ("ARG BASE=other\nFROM ${BASE}", {"args": {"BASE": "bank-web"}}),
        ("FROM bank-${TARGETOS:+web}", {}),
        ("FR\\\n# comment\nOM bank\\ \r\n-web", {}),
        ("# escape=`\nFROM bank`\n-web", {}),
        ("FROM scratch\nCOPY --from=bank-web /app /app", {}),
        ("FROM scratch AS base\nONBUILD COPY --from=bank-web /app /app\nFROM base", {}),
        ("FROM scratch\nRUN --mount=type=bind,from=bank-web,target=/x true", {}),
        ("FROM scratch\nLABEL a <<END\nFROM bank-web\nEND", {}),
        ("FROM base", {"additional_contexts": {"base": "docker-image://bank-web"}}),
        ("FROM scratch", {"cache_from": ["type=registry,ref=bank-web"]}),
    ],
)
def test_image_is_found_however_it_is_written(dockerfile, settings):
    assert "bank-web" in list_images(dockerfile, **settings)


@pytest.mark.parametrize(
    ("dockerfile", "settings"),
    [
        ("FROM scratch", {"network": "host"}),
        ("FROM scratch", {"network": "bank_default"}),
        ("", {"context": "https://localhost/app.git"}),
        ("# syntax=localhost/frontend\nFROM scratch", {}),
        ("FROM scratch", {"args": {"BUILDKIT_SYNTAX": "localhost/frontend"}}),
        ("ARG BASE=bank-webs\nFROM ${BASE%s}", {}),
    ],
)
def test_what_cannot_be_checked_is_refused(dockerfile, settings):
    with pytest.raises(CliError, match="--unrestricted"):
        list_images(dockerfile, **settings)


def test_ordinary_dockerfile_is_accepted():
    dockerfile = """# syntax=docker/dockerfile:1
ARG VERSION=3
FROM --platform=$BUILDPLATFORM python:${VERSION}-slim AS db
RUN python <<END
from a import b
END
FROM db AS base-amd64
FROM db AS base-arm64
FROM db AS base-arm
FROM base-${TARGETARCH}
COPY --from=0 /app /app
COPY --from=db /app /app
"""
    assert list_images(dockerfile, network="none") == ("python:3-slim",)
