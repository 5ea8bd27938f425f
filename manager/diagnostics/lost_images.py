"""Counts the copies of images that exist only on nodes. Lookups are cached."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress

from manager.deployments.images import list_shared_images
from manager.diagnostics.checks.services.images import list_prunable_images
from manager.store.snapshot import Snapshot
from manager.streams.image_broker import ImageLocation, select_sources
from manager.streams.image_sources import MIN_COPIES, list_image_sharing_nodes
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service

CACHE_TTL = 60.0
SINGLE_COPY_TTL = 5.0
"""Shorter, because the leader is about to add a copy."""
MAX_CONCURRENT_LOOKUPS = 16
LOOKUP_TIMEOUT = 3.0
"""Timeout for node lookups, in seconds. Images whose lookup times out are not reported."""

LocateCopies = Callable[[str], Awaitable[Sequence[ImageLocation]]]
"""See `ImageBroker.locate_copies`."""


class LostImageDetector:
    def __init__(self, locate: LocateCopies, clock: Clock) -> None:
        self._locate, self._clock = locate, clock
        self._cache: dict[str, tuple[float, Sequence[ImageLocation]]] = {}
        """Maps each image to the time at which its lookup expires, and the nodes that have it."""

    async def find_lost_images(
        self, snapshot: Snapshot, services: Iterable[Service] | None = None
    ) -> Collection[str]:
        """Return the images of idle services, or of those among `services`, that no available node has."""
        services = snapshot.services.values() if services is None else services
        holders = await self._find_holders(snapshot, list_prunable_images(snapshot, services))
        return [image for image, nodes in holders.items() if not nodes]

    async def find_single_copies(self, snapshot: Snapshot) -> Mapping[str, Id]:
        """Return the images in use that only one of several available nodes has, with that node."""
        if len(list_image_sharing_nodes(snapshot)) < MIN_COPIES:
            return {}
        holders = await self._find_holders(snapshot, list_shared_images(snapshot))
        sources = {image: select_sources(found) for image, found in holders.items()}
        return {image: found[0].node_id for image, found in sources.items() if len(found) == 1}

    async def find_incomplete_images(self, snapshot: Snapshot) -> Mapping[str, Id]:
        """Return the images in use that exist only as incomplete copies, with a node that has one."""
        holders = await self._find_holders(snapshot, list_shared_images(snapshot))
        return {
            image: found[0].node_id for image, found in holders.items() if found and not select_sources(found)
        }

    async def _find_holders(
        self, snapshot: Snapshot, images: Set[str]
    ) -> Mapping[str, Sequence[ImageLocation]]:
        if not images:
            return {}
        now, available = self._clock.monotonic(), set(list_image_sharing_nodes(snapshot))
        self._cache = {
            image: (expires_at, nodes)
            for image, (expires_at, nodes) in self._cache.items()
            if now < expires_at and all(location.node_id in available for location in nodes)
        }

        async def query_nodes(image: str) -> None:
            async with slots:
                nodes = await self._locate(image)
            is_single = nodes and len(select_sources(nodes)) < min(MIN_COPIES, len(available))
            self._cache[image] = (now + (SINGLE_COPY_TTL if is_single else CACHE_TTL), nodes)

        unknown, slots = sorted(images - self._cache.keys()), asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)
        with suppress(TimeoutError, ShoalError):
            # Failed lookups are not cached, so they are retried on the next call.
            async with self._clock.timeout(LOOKUP_TIMEOUT):
                await asyncio.gather(*map(query_nodes, unknown))
        return {image: nodes for image, (_, nodes) in self._cache.items() if image in images}
