"""Stores uploaded images in this manager's engine, within the size limit and the teams' quotas."""

import asyncio
import logging
import re
import shutil
import tempfile
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import IO
from weakref import WeakValueDictionary

from manager.access.teams.scope import get_team_scope, get_teams
from node_agent.docker_api.http.messages import parse_engine_list
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.storage.node_files import ReusedImages
from node_agent.docker_api.uploads import archive
from node_agent.docker_api.uploads.quota import StoredUpload, find_quota_error, list_uploads
from shoal_common.aio.clock import Clock
from shoal_common.api.access.teams import Team
from shoal_common.api.errors import Internal, Unavailable
from shoal_common.api.images.image_gc import NodeImage
from shoal_common.api.images.uploads import MAX_UPLOAD_BYTES
from worker.engines.docker.client import EngineClient
from worker.engines.docker.image_store import DockerImageStore, count_common_layers
from worker.interfaces import EngineError

log = logging.getLogger("shoal.accounts")

IDLE_TIMEOUT, LOAD_TIMEOUT = 300.0, 1800.0
"""Seconds for which a client may send nothing, and for the engine to load an image."""
MIN_FREE_BYTES = 256 << 20
"""Space that an upload leaves on the disk of the manager's state."""


class UploadStore:
    def __init__(
        self,
        swarm: AdminSwarm,
        engine: EngineClient,
        clock: Clock,
        *,
        directory: str,
        copy_here: Callable[[str], Awaitable[object]],
        reserve: Callable[[str], Awaitable[None]],
        reused: ReusedImages,
    ) -> None:
        """The keyword arguments are as for `ContentImages`."""
        self._swarm, self._engine, self._clock, self._images = swarm, engine, clock, DockerImageStore(engine)
        self._directory, self._copy_here, self._reserve, self._reused = directory, copy_here, reserve, reused
        self._team_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def reuse(self, name: str) -> bool:
        """Return True if the cluster has the image, and keep it here for the coming deployment."""
        await self._swarm.read()  # raises unless this node is a manager
        if not re.fullmatch("[0-9a-f]{12}", name.partition(":")[2]):
            return False
        if await self._images.find(name) is None:
            await self._copy_here(name)
            if await self._images.find(name) is None:
                return False
        return await self._protect(name)

    async def _protect(self, name: str) -> bool:
        """Return True if the engine has the image. Its age doesn't protect it: a cached build can be old."""
        self._reused.add(name)
        await self._reserve(name)
        return await self._images.find(name) is not None

    async def find_base(self, digests: Sequence[str], may_use: Callable[[str], bool]) -> list[archive.Layer]:
        """Return the first of these layers that an archive may omit.

        Only the uploads of the stacks that pass `may_use` count, so the answer is the same whatever other
        images the engine has.
        """
        keys = archive.compute_layer_keys(digests)

        def count_listed(upload: StoredUpload) -> int:
            return count_common_layers(keys, [*upload.tar_sizes])

        # Among equals, the newest upload is the last to be removed.
        for upload in sorted(await self._list(may_use), key=count_listed)[::-1]:
            if not count_listed(upload) or not await self._images.can_load_partial():
                break
            # A label only selects the candidate. The engine confirms that it has these layers.
            if (image := await self._images.find(upload.id)) is not None:
                count = min(count_listed(upload), count_common_layers(digests, image.layers))
                return [
                    archive.Layer(digest, upload.tar_sizes[key], upload.sizes[key])
                    for digest, key in zip(digests[:count], keys, strict=False)
                ]
        return []

    async def _list(self, is_own: Callable[[str], bool]) -> list[StoredUpload]:
        listed = parse_engine_list(await self._engine.request_checked("GET", "/images/json"))
        return list_uploads(listed, is_own)

    async def add(self, stack: str, body: AsyncIterator[bytes], may_use: Callable[[str], bool]) -> str:
        """Store the image in an archive, and return its name. An image that has this name already stays.

        The archive may omit the layers that `find_base` returns for `may_use`.
        """
        cluster = (await self._swarm.read()).cluster
        teams = ((team, get_team_scope(cluster, team).can_modify) for team in get_teams(cluster).teams)
        owners = [(team, is_own) for team, is_own in teams if is_own(stack)]
        async with AsyncExitStack() as resources:
            # One at a time, so that a team can't pass its quota twice, or fill the disk with temporary files.
            for team, _ in owners:
                await resources.enter_async_context(self._team_locks.setdefault(team.name, asyncio.Lock()))
            file = resources.enter_context(tempfile.TemporaryFile(dir=self._directory))  # noqa: SIM115
            await self._receive(body, Spool(file, self._directory))
            base = await self.find_base(await asyncio.to_thread(archive.read_claimed_layers, file), may_use)
            now = self._clock.wall() / 1e9
            image = await asyncio.to_thread(archive.read_image, file, stack, now, base=base)
            if not await self._protect(image.name):
                for team, is_own in owners:
                    await self._make_room(team, is_own, image)
                # An engine keeps a copy of the archive while it unpacks the layers.
                size = sum(layer.disk_size for layer in image.layers if layer.entry is not None)
                _check_free_space(self._directory, 2 * size)
                await self._load(file, image)
        return image.name

    async def _receive(self, body: AsyncIterator[bytes], spool: Spool) -> None:
        buffer = bytearray()
        while True:
            try:
                async with self._clock.timeout(IDLE_TIMEOUT):
                    chunk = await anext(body, None)
            except TimeoutError:
                raise Unavailable("the upload stalled. Check the connection, and try again") from None
            buffer += chunk or b""
            if chunk is None or len(buffer) >= archive.CHUNK_SIZE:
                await asyncio.to_thread(spool.write, bytes(buffer))
                buffer.clear()
            if chunk is None:
                return

    async def _make_room(
        self, team: Team, is_own: Callable[[str], bool], image: archive.VerifiedImage
    ) -> None:
        """Remove unneeded uploads until the image fits, because members cannot. Raises Forbidden."""
        stored = await self._list(is_own)
        candidates = [upload for upload in stored if not upload.has_user_tag]
        while error := find_quota_error(team, stored, image.sizes):
            if not candidates:
                raise error
            if await self._remove_if_unneeded(oldest := candidates.pop(0)):
                stored.remove(oldest)

    async def _remove_if_unneeded(self, upload: StoredUpload) -> bool:
        is_needed = await self._swarm.fetch_needed_images([NodeImage(id=upload.id, names=(*upload.tags,))])
        if is_needed or upload.name in self._reused:
            return False
        # The engine keeps the last tag of a container's image, and the assigned name is what counts.
        for tag in sorted(upload.tags, key=lambda tag: tag.endswith(upload.name)):
            await self._engine.request("DELETE", f"/images/{tag}")
        return await self._images.find(upload.name, allow_incomplete=True) is None

    async def _load(self, file: IO[bytes], image: archive.VerifiedImage) -> None:
        """Load a complete image, or none. Omitted layers may be gone, or the engine may insist on them."""
        is_partial = any(layer.entry is None for layer in image.layers)
        chunks = archive.write_archive(file, image, with_index=await self._images.uses_containerd_store())

        async def stream() -> AsyncIterator[bytes]:
            while chunk := await asyncio.to_thread(next, chunks, b""):
                yield chunk

        try:
            async with self._clock.timeout(LOAD_TIMEOUT):
                await self._images.load_named(stream())
        except TimeoutError:
            raise Unavailable("the manager's engine did not load the image in time. Try again") from None
        except EngineError as error:
            log.warning("cannot load image %s: %s", image.name, error)
            # The engine's data can be on another disk than the one that was checked.
            if "no space left on device" in str(error).lower():
                raise _disk_error("the disk of the manager's engine") from error
            if not is_partial:
                raise
        if not await self._protect(image.name):
            await self._engine.request("DELETE", f"/images/{image.name}")
            if is_partial:
                raise archive.missing_layer()
            raise archive.invalid_archive("this manager's engine cannot use the image. Check its platform")


class Spool:
    """Writes a request body to a file, and decompresses it if it starts like gzip."""

    def __init__(self, file: IO[bytes], directory: str, limit: int = MAX_UPLOAD_BYTES) -> None:
        self._file, self._directory, self._limit = file, directory, limit
        self._gzip = zlib.decompressobj(wbits=31)
        self._is_compressed: bool | None = None

    def write(self, data: bytes) -> None:
        if self._is_compressed is None:
            self._is_compressed = data.startswith(archive.GZIP_MAGIC)
        if not self._is_compressed:
            self._append(data)
            return
        try:
            while chunk := self._gzip.decompress(data, archive.CHUNK_SIZE):
                self._append(chunk)
                data = self._gzip.unconsumed_tail
        except zlib.error as error:
            raise archive.invalid_archive(str(error)) from error
        if self._gzip.unused_data:  # it would accumulate in memory
            raise archive.invalid_archive("data follows the compressed archive")

    def _append(self, data: bytes) -> None:
        archive.check_size(self._file.tell() + len(data), self._limit)
        _check_free_space(self._directory, len(data))
        self._file.write(data)
        self._file.flush()


def _check_free_space(directory: str, size: int) -> None:
    if shutil.disk_usage(directory).free - size < MIN_FREE_BYTES:
        raise _disk_error("the manager's disk")


def _disk_error(disk: str) -> Internal:
    return Internal(
        f"{disk} has too little room for the image. Ask an administrator to free some space",
        code="disk_error",
    )
