"""What users write finds the image that containerd has under its full name."""

import pytest

from worker.engines.containerd.references import (
    extract_digest,
    familiar_name,
    is_possible_image_id,
    normalize_reference,
)

DIGEST = "sha256:" + "a" * 64


@pytest.mark.parametrize(
    ("written", "full"),
    [
        ("nginx", "docker.io/library/nginx:latest"),
        ("nginx:1.27", "docker.io/library/nginx:1.27"),
        ("traefik/whoami", "docker.io/traefik/whoami:latest"),
        ("docker.io/nginx", "docker.io/library/nginx:latest"),
        ("index.docker.io/library/nginx:1", "docker.io/library/nginx:1"),
        ("localhost/x", "localhost/x:latest"),
        ("registry:5000/team/x", "registry:5000/team/x:latest"),
        ("ghcr.io/team/x:2", "ghcr.io/team/x:2"),
        (f"nginx@{DIGEST}", f"docker.io/library/nginx@{DIGEST}"),
        (f"nginx:1@{DIGEST}", f"docker.io/library/nginx:1@{DIGEST}"),
    ],
)
def test_full_names(written: str, full: str) -> None:
    assert normalize_reference(written) == full
    assert normalize_reference(full) == full


def test_familiar_names_lead_back() -> None:
    for name in ("nginx:1", "traefik/whoami:latest", "ghcr.io/team/x:2"):
        assert familiar_name(normalize_reference(name)) == name


def test_ids_and_digests_are_told_from_names() -> None:
    assert (extract_digest(DIGEST), extract_digest(f"x@{DIGEST}"), extract_digest("x:1")) == (
        DIGEST,
        DIGEST,
        "",
    )
    assert [
        is_possible_image_id(one) for one in (DIGEST, "abcdef012345", "abc", "nginx", "sha256:abcdef")
    ] == [
        True,
        True,
        False,
        False,
        True,
    ]
