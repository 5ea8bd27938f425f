"""Builds refer to each other by their results, and pruning spares what another command needs."""

from pathlib import Path

import pytest

from shoal.deploy.project.build_flags import pin_images, read_dockerfile
from shoal.deploy.project.build_tags import select_obsolete_tags
from shoal_common.api.images.build_holds import HOLD_DURATION, format_hold
from stack_specs.compose.model import Build

NOW = 10 * HOLD_DURATION
HOLD, EXPIRED = (format_hold("web", NOW - age, "0" * 8) for age in (HOLD_DURATION - 1, HOLD_DURATION))
PINNED = f"base:{'a' * 12}"


def make_build(number, *tags):
    return {
        "Id": f"sha256:{str(number) * 64}",
        "Created": number,
        "RepoTags": [f"web:{str(number) * 12}", *tags],
    }


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ((), ["web:111111111111"]),
        ((HOLD,), []),
        (("web:v1",), []),
        ((EXPIRED,), [EXPIRED, "web:111111111111"]),
        ((EXPIRED, HOLD), [EXPIRED]),
    ],
)
def test_old_build_is_removed_unless_a_hold_or_a_user_tag_protects_it(tags, expected):
    listed = [make_build(1, *tags), make_build(2, "web:latest"), make_build(3, HOLD)]
    assert select_obsolete_tags(listed, "web", NOW) == expected


def test_hold_of_a_killed_build_is_removed():
    assert select_obsolete_tags([{**make_build(1), "RepoTags": [EXPIRED]}], "web", NOW) == [EXPIRED]


@pytest.mark.parametrize(
    ("template", "reference"),
    [
        ("FROM %s", "base"),
        ("# comment\r\nfrom --platform=$P %s as a\r\nFROM a\r\n", "docker.io/library/base:latest"),
        ("FROM \\\n  # comment\n\n  %s AS base\nCOPY --from=base / /", "base"),
        ("# escape=`\nFROM `\n %s", "base"),
        ('ARG A=ba B\nARG C="${A}se"\nFROM %s', "${C}:${B:-latest}"),
        ("ARG GIVEN=node\nFROM %s", "$GIVEN"),
        ("FROM node\nCOPY --chown=1 --from=%s /a /b", "base"),
        ("FROM node\nRUN --mount=type=bind,from=%s,target=/a echo --from=base", "base"),
        ("FROM node\nRUN python <<-'EOF'\nfrom base import a\n\tEOF\nFROM %s", "base"),
        ("FROM node\nRUN echo 'a <<b' \\\n from base\nFROM %s", "base"),
        ("FROM base:1\nFROM base@sha256:1\nFROM other/base\nFROM %s", "base"),
    ],
)
def test_dockerfile_uses_the_result_of_another_build(tmp_path, template, reference):
    build = Build(dockerfile_inline=template % reference, args={"GIVEN": "base"})
    assert read_dockerfile(pin_images(build, {"base:latest": PINNED}, str(tmp_path))) == template % PINNED


def test_named_context_is_pinned_and_overrides_an_image(tmp_path):
    Path(tmp_path, "Dockerfile").write_text("FROM base")
    build = Build(
        context=str(tmp_path), additional_contexts={"base": "./base", "other": "docker-image://base"}
    )
    pinned = pin_images(build, {"base:latest": PINNED}, str(tmp_path))
    assert pinned.dockerfile == ""
    assert pinned.additional_contexts == {"base": "./base", "other": f"docker-image://{PINNED}"}
