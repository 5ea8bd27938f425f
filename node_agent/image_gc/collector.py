"""Runs image garbage collection whenever the node's regular disk measurement exceeds the threshold.

Images share layers, so their sizes do not predict what a removal frees. The collector therefore removes one
item at a time and measures the disk again. Before each removal, it asks a manager what the cluster needs, so
a node without a quorum of managers removes nothing.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

from node_agent.image_gc.engine_images import EngineImages
from node_agent.image_gc.ledger import ImageLedger
from node_agent.image_gc.plan import (
    HIGH_THRESHOLD,
    LOW_THRESHOLD,
    CacheRecord,
    Candidate,
    ImageCandidate,
    plan_collection,
)
from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import ShoalError
from shoal_common.api.images.image_gc import NodeImage, RetentionRequest, RetentionResponse

log = logging.getLogger(__name__)

RETRY_INTERVAL = 120.0
"""Seconds between collections while the disk stays above the threshold."""
DISK_PRESSURE_MESSAGE = (
    f"the engine's disk is over {HIGH_THRESHOLD:.0%} full, and image garbage collection cannot free enough "
    "space. Check what uses it with `shoal system df`, or enlarge the disk"
)


class ImageCollector:
    def __init__(
        self,
        engine: EngineImages,
        ledger: ImageLedger,
        *,
        measure_disk: Callable[[], float],
        ask_manager: Callable[[RetentionRequest], Awaitable[RetentionResponse]],
        get_task_images: Callable[[], Collection[str]],
        report_problem: Callable[[str], None],
        clock: Clock,
    ) -> None:
        """`measure_disk` returns the fraction in use. `ask_manager` raises ShoalError."""
        self._engine, self._ledger, self._clock = engine, ledger, clock
        self._measure_disk, self._ask_manager = measure_disk, ask_manager
        self._get_task_images, self._report_problem = get_task_images, report_problem

    async def run(self, disk_usage: WatchedValue[float]) -> None:
        retry_at = float("-inf")
        try:
            async for usage in disk_usage.values():
                await self._ledger.touch(self._get_task_images())
                if usage <= HIGH_THRESHOLD:
                    self._report_problem("")
                elif self._clock.monotonic() >= retry_at:
                    try:
                        await self.collect()
                    except (ShoalError, OSError) as error:
                        log.info("image garbage collection was postponed: %s", error)
                        continue
                    except Exception:  # an unexpected engine response must not stop the node
                        log.exception("image garbage collection failed")
                    if self._measure_disk() > HIGH_THRESHOLD:
                        retry_at = self._clock.monotonic() + RETRY_INTERVAL
        finally:
            self._report_problem("")

    async def collect(self) -> None:
        """Remove items until the disk is at the low threshold or nothing is left. Raises ShoalError."""
        if not (await self._ask_manager(RetentionRequest())).is_enabled:
            self._report_problem("")
            return
        # A child image or cache record can block its parent, so repeat while there is progress.
        while self._measure_disk() > LOW_THRESHOLD and await self._run_pass():
            pass
        await self._ledger.touch(())
        self._report_problem(DISK_PRESSURE_MESSAGE if self._measure_disk() > HIGH_THRESHOLD else "")

    async def _run_pass(self) -> bool:
        """Return True if anything was removed."""
        async with self._ledger.lock:
            images = {image["Id"]: image for image in await self._engine.list_images()}
            self._ledger.retain(images)
        cache = await self._engine.list_build_cache() if self._ledger.history.builds else ()
        candidates = await self._plan([*images.values()], cache)
        needed = await self._fetch_needed(
            [item.image for item in candidates if isinstance(item, ImageCandidate)]
        )
        has_progress = False
        for candidate in candidates:
            if self._measure_disk() <= LOW_THRESHOLD:
                break
            if isinstance(candidate, CacheRecord):
                has_progress |= await self._remove_cache(candidate)
            elif candidate.image.id not in needed:
                has_progress |= await self._remove_image(images[candidate.image.id])
        return has_progress

    async def _remove_cache(self, record: CacheRecord) -> bool:
        if not (await self._ask_manager(RetentionRequest())).is_enabled:
            return False
        is_removed = await self._engine.remove_build_cache(record)
        if is_removed:
            log.info("image garbage collection removed build cache record %s", record.id)
        return is_removed

    async def _remove_image(self, listed: Mapping[str, Any]) -> bool:
        """Repeat the decision with current data, because earlier removals take time, and remove the image."""
        # The containerd image store spells names differently in a listing, so compare two inspections.
        image = await self._engine.refresh(listed)
        candidate = next(iter(await self._plan([image])), None) if image else None
        if not isinstance(candidate, ImageCandidate):
            return False
        if candidate.image.id in await self._fetch_needed([candidate.image]):
            return False
        async with self._ledger.lock:
            image = await self._engine.refresh(listed)
            if image is None or await self._plan([image]) != [candidate]:
                log.info("image garbage collection skipped %s: it was just used or changed", listed["Id"])
                return False
            if not await self._engine.remove_image(image, with_parents=candidate.is_build):
                return False
            self._ledger.retain(self._ledger.history.images.keys() - {image["Id"]})
        log.info("image garbage collection removed %s", ", ".join(candidate.image.names) or image["Id"])
        return True

    async def _plan(
        self, images: Sequence[Mapping[str, Any]], cache: Sequence[CacheRecord] = ()
    ) -> list[Candidate]:
        container_images = await self._engine.list_container_images()
        return plan_collection(
            self._ledger.history,
            images,
            cache,
            container_images=container_images,
            active_references={
                *self._get_task_images(),
                *self._ledger.active_references,
                *self._ledger.get_reservations(),
            },
            now=self._clock.wall(),
        )

    async def _fetch_needed(self, images: Sequence[NodeImage]) -> Collection[str]:
        """Return the IDs of the images to keep, which is all of them if collection has been disabled."""
        response = await self._ask_manager(RetentionRequest(images=tuple(images)))
        return response.needed if response.is_enabled else [image.id for image in images]
