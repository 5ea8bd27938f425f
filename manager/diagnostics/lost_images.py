"""Counts the copies of images that exist only on nodes. Lookups are cached."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence, Set
from contextlib import suppress

from manager.diagnostics.checks.images import list_images_at_risk, list_prunable_images
from manager.store.snapshot import Snapshot
from manager.streams.image_broker import ImageLocation
from manager.streams.image_sources import MIN_COPIES, list_image_sharing_nodes
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id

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
        self._cache: dict[str, tuple[float, set[Id]]] = {}
        """Maps each image to the time at which its lookup expires, and the nodes that have it."""

    async def find_lost_images(self, snapshot: Snapshot) -> Collection[str]:
        """Return the images of idle services that no available node has."""
        holders = await self._find_holders(snapshot, list_prunable_images(snapshot))
        return [image for image, nodes in holders.items() if not nodes]

    async def find_single_copies(self, snapshot: Snapshot) -> Mapping[str, Id]:
        """Return the images in use that only one of several available nodes has, with that node."""
        holders = await self._find_holders(snapshot, list_images_at_risk(snapshot))
        return {image: min(nodes) for image, nodes in holders.items() if len(nodes) == 1}

    async def _find_holders(self, snapshot: Snapshot, images: Set[str]) -> Mapping[str, set[Id]]:
        if not images:
            return {}
        now, available = self._clock.monotonic(), set(list_image_sharing_nodes(snapshot))
        self._cache = {
            image: (expires_at, nodes)
            for image, (expires_at, nodes) in self._cache.items()
            if now < expires_at and nodes <= available
        }

        async def query_nodes(image: str) -> None:
            nodes = {location.node_id for location in await self._locate(image)}
            is_single = 0 < len(nodes) < MIN_COPIES <= len(available)
            self._cache[image] = (now + (SINGLE_COPY_TTL if is_single else CACHE_TTL), nodes)

        unknown = sorted(images - self._cache.keys())[:MAX_CONCURRENT_LOOKUPS]
        with suppress(TimeoutError, ShoalError):
            # Failed lookups are not cached, so they are retried on the next call.
            async with self._clock.timeout(LOOKUP_TIMEOUT):
                await asyncio.gather(*map(query_nodes, unknown))
        return {image: nodes for image, (_, nodes) in self._cache.items() if image in images}
