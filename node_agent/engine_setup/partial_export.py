"""Sends the new layers of an image straight from dockerd's containerd.

`docker save` always exports every layer, and with the containerd image store it names them only at the end,
so omitting layers costs two exports. This module only reads from containerd. If that fails, dockerd exports.

Likewise, only containerd can tell whether an image came from a registry.
"""

import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress

from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.lazy_import import load_modules
from shoal_common.api.errors import ShoalError
from worker.engines.docker.client import EngineClient
from worker.engines.docker.image_store import ContainerdLocation, DockerImageStore
from worker.interfaces import LocalImage
lazy from worker.engines.containerd.image_store import has_registry_source, save_from

log = logging.getLogger(__name__)

FIRST_BYTE_TIMEOUT = 10.0
"""Seconds in which containerd must find the image."""


class PartialExportStore(DockerImageStore):
    def __init__(self, client: EngineClient, clock: Clock) -> None:
        super().__init__(client)
        self._clock = clock
        self._containerd: ContainerdLocation | None = None
        self._is_pulled: dict[str, bool] = {}
        """By image ID. Every task's start looks up its image."""

    async def prepare(self) -> None:
        """Find containerd and load its client. Call this at startup, before an upgrade replaces the code."""
        with suppress(ShoalError):
            if self._containerd is None and (containerd := await self.locate_containerd()):
                await load_modules("worker.engines.containerd.image_store")
                self._containerd = containerd

    async def _add_pull_evidence(self, image: LocalImage) -> LocalImage:
        if not any(name.endswith(image.id) for name in image.origin.repo_digests):
            return await super()._add_pull_evidence(image)  # not the containerd image store
        if image.id not in self._is_pulled:
            self._is_pulled[image.id] = await self._ask_containerd(image.id)
        return replace(image, origin=replace(image.origin, is_pulled=self._is_pulled[image.id]))

    async def _ask_containerd(self, image_id: str) -> bool:
        """Return False without an answer. A registry must then confirm the image."""
        with suppress(ShoalError, TimeoutError):
            async with self._clock.timeout(FIRST_BYTE_TIMEOUT):
                await self.prepare()
                return self._containerd is not None and await has_registry_source(self._containerd, image_id)
        return False

    async def save(self, image: LocalImage, *, skip_layers: int) -> AsyncGenerator[bytes]:
        started = await self._start_partial(image, skip_layers) if skip_layers else None
        first, archive = started or (b"", super().save(image, skip_layers=skip_layers))
        async with aclosing(archive):
            if first:
                yield first
            async for chunk in archive:
                yield chunk

    async def _start_partial(
        self, image: LocalImage, skip_layers: int
    ) -> tuple[bytes, AsyncGenerator[bytes]] | None:
        """Return the first chunk and the rest of containerd's archive, or None if dockerd must export."""
        await self.prepare()
        if self._containerd is None:
            return None
        archive = save_from(self._containerd, image, skip_layers=skip_layers)
        try:
            async with self._clock.timeout(FIRST_BYTE_TIMEOUT):
                return await anext(archive), archive
        except Exception as error:  # noqa: BLE001 - this containerd is not ours, and may answer anything
            log.info("cannot read image %s from containerd, so Docker exports all of it: %r", image.id, error)
            self._containerd = None
            return None
