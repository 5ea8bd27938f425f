"""What is here needs no registry, if it is for this platform; a pull that fails says so within its
progress.
"""

import pytest

from worker.engines.docker.images import has_all_layers, is_pinned_reference, parse_progress_error


@pytest.mark.parametrize(
    ("line", "failure"),
    [
        (b'{"errorDetail":{"message":"denied"},"error":"denied"}', "denied"),
        (b'{"errorDetail":{"code":401,"message":"denied"}}', "denied"),
        (b'{"error":"denied"}', "denied"),
        (b'{"errorDetail":{"code":401}}', "unknown error"),
        (b'{"status":"Downloading","progressDetail":{"current":1,"total":2}}', ""),
        (b'{"status":"Done","error":"","errorDetail":null}', ""),
        (b"[]", ""),
        (b"{", ""),
    ],
)
def test_a_failure_is_known_by_either_member(line: bytes, failure: str) -> None:
    assert parse_progress_error(line) == failure


KEY = "714f5bd1752e" + "0" * 52


@pytest.mark.parametrize(
    ("image", "architecture", "settled"),
    [
        (f"app:1@sha256:{KEY}", "amd64", True),
        (f"app:1@sha256:{KEY}", "arm64", False),
        (f"sha256:{KEY}", "arm64", True),
        ("714f5bd1752e", "arm64", True),
        ("app:1", "amd64", False),
    ],
)
def test_a_digest_is_asked_for_again_if_it_is_here_for_another_platform(
    image: str, architecture: str, settled: bool
) -> None:
    assert (
        is_pinned_reference(image, {"Id": f"sha256:{KEY}", "Architecture": architecture}, arch="amd64")
        is settled
    )


def describe_manifest(architecture: str, is_available: bool) -> dict[str, object]:
    platform = {"architecture": architecture, "os": "linux"}
    return {"Kind": "image", "Available": is_available, "ImageData": {"Platform": platform}}


@pytest.mark.parametrize(
    ("manifests", "is_complete"),
    [
        (None, True),
        ([describe_manifest("amd64", True)], True),
        ([describe_manifest("amd64", False)], False),
        ([describe_manifest("arm64", False), describe_manifest("amd64", True)], True),
        ([describe_manifest("arm64", True), describe_manifest("amd64", False)], False),
        ([describe_manifest("amd64", True), {"Kind": "attestation", "Available": False}], True),
        ([describe_manifest("amd64", False), {"Kind": "attestation", "Available": True}], False),
        ([describe_manifest("x86_64", True)], True),
        ([describe_manifest("x86_64", False)], False),
    ],
)
def test_only_the_described_platform_must_have_its_layers(manifests, is_complete):
    assert has_all_layers({"Architecture": "amd64", "Manifests": manifests}) is is_complete
