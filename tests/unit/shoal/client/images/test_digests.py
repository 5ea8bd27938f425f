"""What a tag stands for is looked up; where it cannot be, a service that runs is not made to run something
else.
"""

from typing import Any

import pytest

from shoal.client.errors import ApiError
from shoal.client.images import digests
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
OLD, NEW = "sha256:" + "a" * 64, "sha256:" + "b" * 64


class Registry:
    """A client whose manager asks a registry; None: it does not answer."""

    def __init__(self, digest: str | None) -> None:
        self._digest = digest

    def get(self, path: str, headers: object = None) -> dict[str, Any]:
        if self._digest is None:
            raise ApiError(500, "connection refused")
        return {
            "Descriptor": {"digest": self._digest},
            "Platforms": [{"architecture": "amd64", "os": "linux"}],
        }


def template(image: str) -> dict[str, Any]:
    return {
        "ContainerSpec": {"Image": image},
        "Placement": {"Platforms": [{"Architecture": "amd64", "OS": "linux"}]},
    }


def pinned(digest: str | None, image: str, runs: str = "") -> tuple[str, str]:
    spec = {"TaskTemplate": {"ContainerSpec": {"Image": image}}}
    warning = digests.pin_image(
        Registry(digest), spec, None, query_registry=True, current_template=template(runs) if runs else None
    )
    return str(spec["TaskTemplate"]["ContainerSpec"]["Image"]), warning or ""


def test_a_tag_is_pinned_to_what_the_registry_says() -> None:
    assert pinned(NEW, "app", f"app:latest@{OLD}") == (f"app:latest@{NEW}", "")


def test_without_a_registry_what_runs_is_kept_with_a_warning() -> None:
    image, warning = pinned(None, "reg.example/app:1", f"reg.example/app:1@{OLD}")
    assert image == f"reg.example/app:1@{OLD}"
    GOLDEN.check("registry unavailable: digest kept", warning)


@pytest.mark.parametrize("runs", ["", f"app:1@{OLD}", f"other:2@{OLD}", "app:2"])
def test_without_a_registry_another_image_goes_by_its_tag(runs: str) -> None:
    image, warning = pinned(None, "app:2", runs)
    assert image == "app:2"
    GOLDEN.check("registry unavailable: no digest", warning)


def test_a_digest_needs_no_registry() -> None:
    assert pinned(None, f"app:2@{OLD}") == (f"app:2@{OLD}", "")
    assert pinned(None, f"app@{OLD}", f"app@{OLD}") == (f"app@{OLD}", "")
