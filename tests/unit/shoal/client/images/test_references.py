"""One platform of an image is asked for in JSON, as engines want it that keep several."""

import json

import pytest

from shoal.client.errors import CliError
from shoal.client.images.references import build_platform_query


@pytest.mark.parametrize(
    ("text", "platform"),
    [
        ("linux/arm64", {"os": "linux", "architecture": "arm64"}),
        ("linux/arm/v7", {"os": "linux", "architecture": "arm", "variant": "v7"}),
    ],
)
def test_a_platform_is_taken_apart(text: str, platform: dict[str, str]) -> None:
    assert json.loads(build_platform_query(text)["platform"]) == platform


def test_none_is_asked_for_unless_said_and_what_is_none_is_refused() -> None:
    assert build_platform_query("") == {}
    with pytest.raises(CliError, match="linux/arm64"):
        build_platform_query("arm64")
