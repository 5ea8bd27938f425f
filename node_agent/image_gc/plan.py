"""Decides when to collect, and which images and build cache records to remove in which order. Pure."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from shoal_common.api.images.build_holds import is_expired_hold
from shoal_common.api.images.image_gc import NodeImage, ReferenceSet, normalize_image_name
from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL, directory_image_tag
from shoal_common.api.images.uploads import UPLOAD_NAME_LABEL
from shoal_common.api.specs import SECOND, STACK_LABEL

HIGH_THRESHOLD, LOW_THRESHOLD = 0.85, 0.80
"""Disk usage above which a collection starts, and at which it stops."""
MIN_IDLE_TIME = 120 * SECOND
"""Time since its last use for which an image is kept. A service that refers to it may be about to commit."""
MIN_BUILD_AGE = 3600 * SECOND
"""Time for which a new build or upload is kept, because its deploy may still be building other images."""


class ImageRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What this node knows about an image that Shoal has used."""

    is_pulled: bool = False
    """True if Shoal added the image to the engine, from a registry or another node."""
    is_from_registry: bool = False
    references: frozenset[str] = frozenset()
    used_at: int = 0


class History(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The persistent input of the plan. Times are in Unix nanoseconds."""

    images: Mapping[str, ImageRecord] = {}
    """By image ID."""
    builds: tuple[tuple[int, int], ...] = ()
    """Start and end of each build that went through this daemon."""
    logins: frozenset[str] = frozenset()
    """The repositories from which this daemon has pulled with a login."""


class ImageCandidate(NamedTuple):
    used_at: int
    image: NodeImage
    is_build: bool


class CacheRecord(NamedTuple):
    """A record of the engine's build cache."""

    id: str
    created_at: int
    used_at: int
    is_in_use: bool


Candidate = ImageCandidate | CacheRecord


def plan_collection(
    history: History,
    images: Sequence[Mapping[str, Any]],
    cache: Sequence[CacheRecord] = (),
    *,
    container_images: Collection[str],
    active_references: Collection[str],
    now: int,
) -> list[Candidate]:
    """Return what this node may remove unless the cluster needs it, least recently used first.

    `images` is the engine's list. `container_images` are the image IDs of all containers, running or not.
    `active_references` belong to assigned tasks, and to pulls and transfers in progress.
    """
    active = ReferenceSet(active_references)
    candidates: list[Candidate] = [
        record
        for record in cache
        if not record.is_in_use
        and now - record.used_at >= MIN_IDLE_TIME
        and any(start <= record.created_at <= end for start, end in history.builds)
    ]
    for image in images:
        candidate = _to_candidate(image, history.images.get(image["Id"], ImageRecord()), now)
        if (
            candidate is not None
            and image["Id"] not in container_images
            and not active.matches(image["Id"], candidate.image.names)
        ):
            candidates.append(candidate)
    return sorted(candidates, key=lambda candidate: candidate.used_at)


def list_names(image: Mapping[str, Any], field: str) -> list[str]:
    """Return an image's `RepoTags` or `RepoDigests`, without the engine's placeholders."""
    return [name for name in image.get(field) or () if not name.startswith("<none>")]


def _to_candidate(image: Mapping[str, Any], record: ImageRecord, now: int) -> ImageCandidate | None:
    """Return None unless the image is Shoal's and has been idle for long enough."""
    # The containerd image store also lists digest references as tags.
    tags = set(map(normalize_image_name, list_names(image, "RepoTags"))) - {""}
    generated_tags = {tag for tag in tags if _is_generated_tag(tag, image, now)}
    used_at = record.used_at
    if record.is_pulled:
        own_tags = generated_tags.union(map(normalize_image_name, record.references))
    elif generated_tags:
        own_tags, created_at = generated_tags, image["Created"] * SECOND
        if now - created_at < MIN_BUILD_AGE:
            return None
        used_at = max(used_at, created_at)
    else:
        return None
    # Any other tag means that a user wants the image. The latest build of each service has one.
    if not tags <= own_tags or now - used_at < MIN_IDLE_TIME:
        return None
    names = tuple(sorted({*tags, *list_names(image, "RepoDigests"), *record.references}))
    node_image = NodeImage(id=image["Id"], names=names, is_from_registry=record.is_from_registry)
    return ImageCandidate(used_at, node_image, is_build=not record.is_pulled)


def _is_generated_tag(tag: str, image: Mapping[str, Any], now: int) -> bool:
    """Return True if a deploy gave the tag to an image that it built or uploaded, and it is no recent hold.

    The label alone is no proof, because derived images inherit it.
    """
    labels = image.get("Labels") or {}
    if directory_image_tag(tag):
        return DIRECTORY_IMAGE_LABEL in labels
    if tag == labels.get(UPLOAD_NAME_LABEL):
        return True
    short_id: str = image["Id"].removeprefix("sha256:")[:12]
    is_old_hold = is_expired_hold(tag, now / SECOND, MIN_BUILD_AGE / SECOND)
    return STACK_LABEL in labels and (is_old_hold or tag.rpartition(":")[2] == short_id)
