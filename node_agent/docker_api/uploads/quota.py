"""The quota for a team's uploaded images on one manager. Pure.

Usage comes from the engine's list of images, so it is right after any removal or restore. A layer that
several images share counts once.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from shoal_common.api.access.teams import Team
from shoal_common.api.errors import Forbidden
from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.api.images.images import RESTORED_IMAGE_PREFIX
from shoal_common.api.images.uploads import (
    DEFAULT_UPLOAD_QUOTA,
    UPLOAD_LAYERS_LABEL,
    UPLOAD_NAME_LABEL,
    is_upload_of,
)
from shoal_common.api.specs import STACK_LABEL

_IMAGE_OVERHEAD = 1 << 20
"""Counted for each image's config, so that images without layers of their own aren't free."""


class StoredUpload(NamedTuple):
    id: str
    name: str
    tags: Sequence[str]
    sizes: Mapping[str, int]
    """Disk space by layer key."""
    tar_sizes: Mapping[str, int]
    """Empty for an upload to version 1.4, whose layers the engine may keep under other digests."""

    @property
    def has_user_tag(self) -> bool:
        return any(
            normalize_image_name(tag) != self.name and not tag.startswith(RESTORED_IMAGE_PREFIX)
            for tag in self.tags
        )


def list_uploads(images: Iterable[Mapping[str, Any]], is_own: Callable[[str], bool]) -> list[StoredUpload]:
    """Return the uploads of some stacks, oldest first. Any image can have the labels, but not the name."""
    uploads = []
    for image in sorted(images, key=lambda image: image["Created"]):
        labels, tags = image.get("Labels") or {}, image.get("RepoTags") or ()
        stack, name = labels.get(STACK_LABEL, ""), labels.get(UPLOAD_NAME_LABEL, "")
        if is_own(stack) and is_upload_of(stack, name) and name in map(normalize_image_name, tags):
            layers = re.findall(r"\b(\w+):([0-9]{1,18}):?([0-9]{0,18})", labels.get(UPLOAD_LAYERS_LABEL, ""))
            sizes = {key: int(size) for key, size, _ in layers}
            tar_sizes = {key: int(size) for key, _, size in layers if size}
            uploads.append(StoredUpload(image["Id"], name, tags, sizes, tar_sizes))
    return uploads


def find_quota_error(team: Team, stored: Sequence[StoredUpload], new: Mapping[str, int]) -> Forbidden | None:
    """Return an error unless an image with the `new` layers fits beside the stored ones."""
    layers = {key: size for upload in stored for key, size in upload.sizes.items()} | {**new}
    used = sum(layers.values()) + (len(stored) + 1) * _IMAGE_OVERHEAD
    limit = team.limit_images or DEFAULT_UPLOAD_QUOTA
    if used <= limit:
        return None
    return Forbidden(
        f"quota exceeded: team {team.name} is limited to {limit / (1 << 20):g} MiB of uploaded images, but "
        f"would use {used / (1 << 20):.1f}. An image counts for an hour, and then while a service or a "
        "rollback needs it. Make the image smaller, or ask an administrator to raise --limit-images",
        code="quota_exceeded",
        team=team.name,
        resource="images",
        limit=limit,
        requested=used,
    )
