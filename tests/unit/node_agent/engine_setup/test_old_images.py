"""Image cleanup removes only unreferenced images that Shoal tagged and that predate the revision."""

import pytest

from manager.deployments.images import ImageCleanup
from node_agent.engine_setup.old_images import is_obsolete
from shoal_common.api.images.build_holds import HOLD_DURATION, format_hold
from shoal_common.api.specs import SECOND

BUILD, KEPT = f"shop-web:{'a' * 12}", f"shop-web:{'b' * 12}"
CLEANUP = ImageCleanup(
    "shop", frozenset({f"{KEPT}@sha256:1", "sha256:2", "shoal-folder/shop:new"}), 100 * SECOND
)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"RepoTags": [BUILD]}, True),
        ({"RepoTags": None}, True),
        ({"RepoTags": ["localhost/shoal-folder/shop:old"]}, True),
        ({"RepoTags": ["localhost/shoal-folder/shop:new"]}, False),
        ({"RepoTags": [BUILD, "shop-web:latest"]}, False),
        ({"RepoTags": [f"docker.io/library/{KEPT}"]}, False),
        ({"RepoTags": [], "Id": "sha256:1"}, False),
        ({"RepoTags": [BUILD], "Id": "sha256:2"}, False),
        ({"RepoTags": [BUILD], "Created": 100}, False),
    ],
)
def test_only_unreferenced_builds_and_directories_are_obsolete(fields, expected):
    assert is_obsolete({"Id": "sha256:0", "Created": 99, **fields}, CLEANUP) is expected


@pytest.mark.parametrize(("age", "expected"), [(HOLD_DURATION - 1, False), (HOLD_DURATION, True)])
def test_hold_protects_a_build_until_it_expires(age, expected):
    image = {"Id": "sha256:0", "Created": 99, "RepoTags": [BUILD, format_hold("shop-web", 100, "0" * 8)]}
    assert is_obsolete(image, CLEANUP._replace(created_before=(100 + age) * SECOND)) is expected
