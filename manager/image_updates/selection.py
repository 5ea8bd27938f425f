"""Selects the image for an automatic update: the best tag that can replace the current image.

A higher tag is not sufficient. Registries may publish an index before all platforms are built, and retain
tags from abandoned versioning schemes. Candidates are therefore inspected, best first, until one qualifies.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple, Protocol

from manager.image_updates import versions
from manager.queries.services.image_versions import get_spec_image
from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import matches_platform
from shoal_common.api.errors import NotFound, ShoalError
from shoal_common.api.images.image_updates import DIGEST_POLICY, ImageUpdateState, try_parse_update_policy
from shoal_common.api.objects import Service
from shoal_common.api.registry_logins import get_saved_login
from shoal_common.api.specs import SECOND, Platform
from shoal_common.text.architectures import normalize_architecture
from shoal_common.text.images import image_digest, split_tag, strip_digest

MAX_AGE_DIFFERENCE = 180 * 24 * 3600 * SECOND
"""How much older than the current image a candidate may be. Allows for backports to old release series."""
MAX_CANDIDATES = 10
"""Maximum number of images inspected per search. Docker Hub counts each as a pull."""
_MAX_CACHED = 4096


class ImageInfo(NamedTuple):
    """Image metadata from a registry."""

    platforms: tuple[Platform, ...] = ()
    """Empty if the image does not specify any."""
    created: int = 0
    """Build time in nanoseconds since the epoch, or 0 if unknown."""


class Registries(Protocol):
    """Registry client interface. `auth` holds the credentials in X-Registry-Auth format.

    All methods raise ShoalError with the registry's error message.
    """

    async def list_tags(self, repository: str, auth: str) -> Sequence[str]: ...

    async def resolve_digest(self, image: str, auth: str) -> str: ...

    async def inspect(self, image: str, auth: str) -> ImageInfo: ...


class Selection(NamedTuple):
    """The result of searching a registry for an image update. See `ImageUpdates` for `skipped` and
    `outside_policy`.
    """

    image: str
    """The newest usable image with its digest, or the current image."""
    skipped: str = ""
    outside_policy: str = ""


class _ResponseCache[T]:
    """Caches registry responses, so that services with the same image share one request."""

    def __init__(self, fetch: Callable[[str, str], Awaitable[T]]) -> None:
        self._fetch = fetch
        self._responses: dict[tuple[str, str], T] = {}
        self._locks: dict[tuple[str, str], asyncio.Lock] = {}

    async def fetch(self, name: str, auth: str) -> T:
        """Return the response for an image or repository. Errors are not cached."""
        key = (name, auth)
        async with self._locks.setdefault(key, asyncio.Lock()):
            if key not in self._responses:
                self._responses[key] = await self._fetch(name, auth)
            return self._responses[key]

    def clear(self, *, if_larger_than: int = 0) -> None:
        if len(self._locks) > if_larger_than:
            self._responses.clear()
            self._locks.clear()


class ImageSelector:
    """Searches registries for updates, and caches their responses."""

    def __init__(self, registries: Registries) -> None:
        self._tags = _ResponseCache(registries.list_tags)
        self._digests = _ResponseCache(registries.resolve_digest)
        self._images = _ResponseCache(registries.inspect)

    def expire(self) -> None:
        """Invalidate cached tags and digests. Image metadata is keyed by digest, so it stays valid."""
        self._tags.clear()
        self._digests.clear()
        self._images.clear(if_larger_than=_MAX_CACHED)

    async def inspect(self, image: str, auth: str) -> ImageInfo:
        return await self._images.fetch(image, auth)

    async def select(self, service: Service, node_platforms: Iterable[Platform]) -> Selection:
        """Return the best image that the service's policy allows and that supports the required platforms."""
        policy = try_parse_update_policy(service.extensions.auto_update)
        assert policy is not None
        current = get_spec_image(service.spec)
        auth = get_saved_login(service, current)
        repository, tag = split_tag(current)
        tag = tag or "latest"
        failed = (service.image_updates or ImageUpdateState()).failed
        newer = list[str]()
        if versions.is_upgradable_tag(tag, policy.level):
            failed_tag = split_tag(failed)[1] if split_tag(failed)[0] == repository else ""
            tags = await self._tags.fetch(repository, auth)
            # In a thread, because parsing 100,000 tags would delay the leader's heartbeats.
            newer = await asyncio.to_thread(versions.newer_tags, tag, tags, policy.level, failed_tag)

        node_platforms = tuple(node_platforms)
        image, skipped = await self._find_usable(service, tag, newer, node_platforms)
        if not image:
            # The current tag may have been pushed again.
            image, reason = await self._find_usable(service, tag, [tag], node_platforms)
            skipped = skipped or reason
        outside = ""
        if policy.level != DIGEST_POLICY and versions.parse_tag(tag) is not None:
            with suppress(ShoalError):  # only a hint, so a failure must not block the update
                best, tags = split_tag(image)[1] or tag, await self._tags.fetch(repository, auth)
                others = await asyncio.to_thread(versions.tags_outside_policy, best, tags, policy.level)
                outside, _ = await self._find_usable(service, tag, others, node_platforms)
        return Selection(image or current, skipped, strip_digest(outside))

    async def _find_usable(
        self, service: Service, tag: str, candidates: Sequence[str], node_platforms: Sequence[Platform]
    ) -> tuple[str, str]:
        """Return the first usable image, if any, and why a better one was skipped."""
        current = get_spec_image(service.spec)
        auth = get_saved_login(service, current)
        repository, failed = split_tag(current)[0], (service.image_updates or ImageUpdateState()).failed
        skipped, abandoned, inspected = "", set[tuple[int, ...]](), 0
        for candidate in candidates:
            if abandoned and versions.release_series(tag, candidate) in abandoned:
                continue
            if (inspected := inspected + 1) > MAX_CANDIDATES:
                break
            name = f"{repository}:{candidate}"
            try:
                image = f"{name}@{await self._digests.fetch(name, auth)}"
                if image == current:
                    return image, skipped
                if image == failed:
                    continue
                info = await self.inspect(image, auth)
            except NotFound as error:
                if candidate == tag:
                    raise
                skipped = skipped or f"{name} is listed, but cannot be fetched: {error}"
                continue
            if candidate != tag and is_much_older(info, await self._inspect_current(service, tag)):
                abandoned.add(versions.release_series(tag, candidate))
                built = datetime.fromtimestamp(info.created // SECOND, UTC)
                skipped = skipped or f"{name} was built on {built:%Y-%m-%d}, long before the current image"
            elif missing := missing_platforms(info, node_platforms):
                skipped = skipped or f"{name} is not published for {', '.join(missing)}"
            else:
                return image, skipped
        return "", skipped

    async def _inspect_current(self, service: Service, tag: str) -> ImageInfo:
        """Inspect the service's image, falling back to its tag if the registry has deleted the digest."""
        image = get_spec_image(service.spec)
        auth = get_saved_login(service, image)
        if image_digest(image):
            with suppress(NotFound):
                return await self.inspect(image, auth)
        with suppress(NotFound):
            name = f"{split_tag(image)[0]}:{tag}"
            return await self.inspect(f"{name}@{await self._digests.fetch(name, auth)}", auth)
        return ImageInfo()


def required_platforms(snapshot: Snapshot, service: Service) -> list[Platform]:
    """Return the platforms of the nodes that run the service's tasks, falling back to past tasks."""
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.node_id in snapshot.nodes]
    current = [task for task in tasks if task.is_desired] or tasks
    platforms = {snapshot.nodes[task.node_id].description.platform for task in current}
    if not platforms:
        # The service has never run, but its platform is predictable in a homogeneous cluster.
        platforms = {node.description.platform for node in snapshot.nodes.values()}
        return list(platforms) if len(platforms) == 1 else []
    return list(platforms)


def missing_platforms(info: ImageInfo, node_platforms: Iterable[Platform]) -> list[str]:
    """Return the names of the required platforms that the image lacks."""
    missing = {
        f"{platform.os}/{normalize_architecture(platform.architecture)}"
        for platform in node_platforms
        if info.platforms and not any(matches_platform(offered, platform) for offered in info.platforms)
    }
    return sorted(missing)


def is_much_older(candidate: ImageInfo, current: ImageInfo) -> bool:
    return 0 < candidate.created < current.created - MAX_AGE_DIFFERENCE


def placement_platforms(info: ImageInfo) -> tuple[Platform, ...]:
    """Return an image's platforms for the scheduler. Like the Docker CLI, blank the `arm` architecture."""
    return tuple(
        Platform(architecture="" if platform.architecture == "arm" else platform.architecture, os=platform.os)
        for platform in info.platforms
        if platform.os != "unknown"
    )
