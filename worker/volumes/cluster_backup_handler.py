"""Handles managers' requests for the parts of a cluster backup that are not volumes: images and the state.

Both are streamed to and from restic, without being stored on the node. The state arrives encrypted.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing
from typing import assert_never

from shoal_common.aio.clock import Clock
from shoal_common.aio.json_lines import JsonLineReader
from shoal_common.aio.memory_stream import MemoryStream
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import ShoalError, describe_error, error_code
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.cluster_backups import CHECKED_SUFFIX, IMAGE_PREFIX, is_unchecked_image
from shoal_common.api.storage.volume_backups import INDEX_DAMAGED, BackupProgress, BackupStore
from shoal_common.api.storage.volume_transfer import Proceed
from shoal_common.api.storage.volumes import EMPTY_BACKUP, VolumeBackup
from shoal_common.formats.image_archives import IncompleteArchive, check_archive
from shoal_common.text.images import image_digest
from worker.images import ImageFetcher, track_archive
from worker.interfaces import EngineError, ImageStore
from worker.volumes.backup.handler import stream_progress
from worker.volumes.backup.restic import (
    SHORT_ID_LENGTH,
    BackupEntry,
    BackupProgressCallback,
    Restic,
    check_can_create,
)
from worker.volumes.backup.restic_errors import RepositoryDamaged, RepositoryLocked, RepositoryNotFound

_EXPIRY_WAIT = 15.0
"""Seconds to wait for the lock before expired states are left to the next backup, so that this one ends."""
_MAX_NAMED_SNAPSHOTS = 5

_log = logging.getLogger(__name__)


class ClusterBackupHandler:
    def __init__(self, restic: Restic, images: ImageStore, fetcher: ImageFetcher, clock: Clock) -> None:
        self._restic, self._images, self._fetcher, self._clock = restic, images, fetcher, clock

    async def serve(self, request: ops.ClusterBackupRequest, stream: MemoryStream) -> None:
        reader = JsonLineReader(stream)

        async def execute(progress: WatchedValue[BackupProgress]) -> None:
            def on_progress(_done: int, _size: int, wait_reason: str) -> None:
                progress.set_silently(BackupProgress(wait_reason=wait_reason))

            last = BackupProgress(ended=True, error="internal error. See the daemon log on the node")
            try:
                await self._restic.check_version()
                backup = await self._run(request, reader, on_progress)
                last = BackupProgress(ended=True, backup=backup)
            except (ShoalError, OSError) as error:
                last = BackupProgress(ended=True, error=describe_error(error), code=error_code(error))
            finally:
                progress.set(last)

        if await reader.read_message(Proceed) is not None:
            await stream_progress(execute, stream, self._clock)

    async def _run(
        self, request: ops.ClusterBackupRequest, payload: JsonLineReader, on_progress: BackupProgressCallback
    ) -> VolumeBackup | None:
        match request:
            case ops.CheckAccess():
                return await self._check_access(request)
            case ops.OpenRepository():
                await self._restic.open(request.store, on_progress)
            case ops.SaveState():
                return await self._save_state(request, payload, on_progress)
            case ops.SaveImage():
                return await self._save_image(request, on_progress)
            case ops.CheckImage():
                entry = await self._restic.find(request.store, "", "", request.backup)
                await self._read_image(request.store, entry, on_progress)
            case ops.LoadImage():
                await self._load_image(request, on_progress)
            case ops.ExpireStates():
                await self._expire_states(request)
            case ops.Verify():
                await self._verify(request, on_progress)
            case _:
                assert_never(request)
        return None

    async def _check_access(self, request: ops.CheckAccess) -> VolumeBackup | None:
        try:
            await self._restic.list_backups(request.store, request.swarm, IMAGE_PREFIX)
        except RepositoryNotFound:
            await asyncio.to_thread(check_can_create, request.store)
            return EMPTY_BACKUP  # the first backup creates it
        return None

    async def _save(
        self,
        request: ops.SaveState | ops.SaveImage,
        chunks: AsyncIterator[bytes],
        on_progress: BackupProgressCallback,
    ) -> VolumeBackup:
        if isinstance(request, ops.SaveState):
            name, requires = request.name, request.requires
        else:
            name, requires = request.name + CHECKED_SUFFIX, ()
        backup = VolumeBackup(id="", is_dump=True)
        entry = BackupEntry(
            swarm=request.swarm, volume=name, path=f"/{name}", backup=backup, requires=requires
        )
        async with self._restic.back_up_stream(request.store, entry, on_progress) as output:
            async for chunk in chunks:
                await output.write(chunk)
            return await output.finish()

    async def _save_state(
        self, request: ops.SaveState, payload: JsonLineReader, on_progress: BackupProgressCallback
    ) -> VolumeBackup:
        state = b"".join([chunk async for chunk in _read_payload(payload, request.size)])

        async def replay() -> AsyncIterator[bytes]:
            yield state

        return await self._restic.retry_on_lock(
            request.store, lambda: self._save(request, replay(), on_progress), on_progress
        )

    async def _save_image(self, request: ops.SaveImage, on_progress: BackupProgressCallback) -> VolumeBackup:
        image = await self._images.find(request.image)
        if image is None:
            raise EngineError("the image was removed")

        async def attempt() -> VolumeBackup:
            async with aclosing(self._images.save(image, skip_layers=0)) as archive:
                chunks = track_archive(archive, lambda done: on_progress(done, 0, ""))
                return await self._save(request, check_archive(chunks), on_progress)

        return await self._restic.retry_on_lock(request.store, attempt, on_progress)

    async def _read_image(
        self, store: BackupStore, entry: BackupEntry, on_progress: BackupProgressCallback
    ) -> None:
        """Raises IncompleteArchive."""
        done = 0
        async with aclosing(self._restic.dump(store, entry, ("--no-lock",), on_progress)) as archive:
            async for chunk in check_archive(archive):
                done += len(chunk)
                on_progress(done, 0, "")

    async def _load_image(self, request: ops.LoadImage, on_progress: BackupProgressCallback) -> None:
        reference = request.image
        # Several references can name one image.
        image = await self._fetcher.find(reference) if image_digest(reference) else None
        if image is not None and image.is_complete:
            await self._fetcher.tag_restored(image, reference)
            return
        entry = await self._restic.recall(request.store, "", "", request.backup, request.related)
        # Without a lock, the worst that a concurrent prune can do is to fail this attempt.
        async with (
            self._fetcher.track(reference),
            aclosing(self._restic.dump(request.store, entry, ("--no-lock",), on_progress)) as archive,
        ):
            image = await self._images.find(await self._images.load(archive))
            if image is None:
                raise EngineError("the engine loaded an incomplete image")
            await self._fetcher.tag_restored(image, reference)

    async def _expire_states(self, request: ops.ExpireStates) -> None:
        try:
            await self._remove_expired_states(request)
        except RepositoryLocked as error:
            _log.info("expired cluster backups stay until the next one: %s holds a lock", error.holder)

    async def _remove_expired_states(self, request: ops.ExpireStates) -> None:
        inherited = await self._restic.find_inherited(request.store, request.name, request.predecessors)
        await self._restic.forget(
            request.store,
            request.swarm,
            request.name,
            request.keep,
            request.backup,
            predecessors=inherited,
            lock_timeout=_EXPIRY_WAIT,
        )
        entries = await self._restic.list_backups(request.store, "", "")
        required = {backup_id for entry in entries for backup_id in entry.requires}
        images = {
            entry.backup.id
            for entry in entries
            if entry.volume.startswith(IMAGE_PREFIX)
            and (
                entry.swarm == request.swarm
                or (entry.swarm in inherited and entry.backup.at <= request.predecessors[entry.swarm])
            )
        }
        await self._restic.remove(request.store, sorted(images - required), lock_timeout=_EXPIRY_WAIT)

    async def _verify(self, request: ops.Verify, on_progress: BackupProgressCallback) -> None:
        store, names = request.store, request.backup_names
        entries = {entry.backup.id: entry for entry in await self._restic.list_backups(store, "", "")}
        required = {*request.requires}
        required.update(*(entries[backup_id].requires for backup_id in required & entries.keys()))

        def describe(backup_ids: Iterable[str]) -> str:
            return ", ".join(sorted(f"{names.get(key, 'an image')} (backup {key})" for key in backup_ids))

        is_damaged = False
        try:
            await self._restic.check(store, request.data_subset, on_progress)
        except RepositoryDamaged as error:
            if error.code == INDEX_DAMAGED:
                raise
            is_damaged = True
        if is_damaged and (snapshots := await self._restic.find_damaged_snapshots(store)):
            lost = required.intersection(full_id[:SHORT_ID_LENGTH] for full_id in snapshots)
            affected = describe(lost) or "only older backups"
            files = ", ".join(f"snapshots/{full_id}" for full_id in snapshots[:_MAX_NAMED_SNAPSHOTS])
            raise RepositoryDamaged(
                f"the repository has damaged snapshot files, which affect {affected}. Delete {files} from "
                "the repository, then run `shoal cluster backup run`"
            )
        if is_damaged:
            # restic names the damaged pack files, but no version tells reliably which backups need them.
            present = sorted(required & entries.keys())
            damaged = [
                key for key in present if not await self._is_readable(store, entries[key], on_progress)
            ]
            affected = describe(damaged) or "none of the backups that were the latest during the check"
            raise RepositoryDamaged(
                f"the repository has damaged data, which affects {affected}. Older and newer backups can "
                "share that data. Restore what you need first, then continue in a new repository with `shoal "
                "cluster backup enable REPOSITORY --credentials FILE --recovery-file FILE`"
            )
        if missing := required - entries.keys():
            raise EngineError(
                f"parts of the last backup are missing from the repository: {describe(missing)}. Run `shoal "
                "cluster backup run`",
                code="backup_missing",
            )
        incomplete = []
        for key in sorted(key for key in required if is_unchecked_image(entries[key].volume)):
            try:
                await self._read_image(store, entries[key], on_progress)
            except IncompleteArchive:
                incomplete.append(key)
        if incomplete:
            raise IncompleteArchive(
                f"parts of the last backup were saved without their layers, and cannot be restored: "
                f"{describe(incomplete)}. Run `shoal cluster backup run`"
            )

    async def _is_readable(
        self, store: BackupStore, entry: BackupEntry, on_progress: BackupProgressCallback
    ) -> bool:
        try:
            await self._restic.read_back(store, entry, on_progress)
        except RepositoryDamaged:
            return False
        return True


async def _read_payload(payload: JsonLineReader, remaining: int) -> AsyncIterator[bytes]:
    async for chunk in payload.iter_remaining():
        yield chunk
        remaining -= len(chunk)
        if not remaining:
            return
    raise EngineError("the transfer of the cluster state was interrupted")
