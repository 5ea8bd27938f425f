"""Handles managers' backup and restore requests for this node's volumes.

A restore writes to a staging directory, and swaps it into the volume only when it is complete. The first
step can be requested separately, while the volume is in use. Dumps are streamed between the container and
restic without being stored on the node.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple, assert_never

from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.aio.memory_stream import MemoryStream
from shoal_common.aio.supervise import run_shielded, scoped_task
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import (
    Conflict,
    InvalidArgument,
    NotFound,
    ShoalError,
    describe_error,
    error_code,
)
from shoal_common.api.ids import Id
from shoal_common.api.specs import SECOND
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volume_backups import (
    PREVIOUS_FILES_PREFIX,
    BackupList,
    BackupProgress,
    BackupStore,
)
from shoal_common.api.storage.volume_transfer import OperationResult, Proceed, VolumeInfo
from shoal_common.api.storage.volumes import VolumeBackup
from shoal_common.text.escape import escape_control_chars
from worker.interfaces import (
    DirectoryCopier,
    Engine,
    EngineError,
    ExecResult,
    LocalVolume,
    StreamingExec,
    VolumeStore,
)
from worker.subprocesses import run_subprocess
from worker.volumes.backup.restic import BackupEntry, BackupProgressCallback, Restic, RestoredFiles
from worker.volumes.backup.restic_errors import RepositoryDamaged
from worker.volumes.file_swap import VolumeFiles
from worker.volumes.locations import explain_foreign_storage
from worker.volumes.snapshot_runner import VolumeSnapshotter

MAX_CONCURRENT_BACKUPS = 2
"""Per-node limit. Each backup uses memory and competes for the same disks."""
PROGRESS_INTERVAL = 0.5
"""In seconds."""
DUMP_INPUT_DELAY = 1.0
"""Seconds to wait before piping a dump to the restore command.

A command that cannot reach its database exits within this time, and can safely be retried.
"""
REMOVAL_LOCK_TIMEOUT = 5.0
"""Seconds to wait for the repository's lock to remove one backup. The volume's other jobs wait meanwhile."""
_LIST_BATCH_SIZE = 1000
_PREVIOUS_FILES_GONE = "previous volume data is no longer on this node"
_MAX_ERROR_LENGTH = 300
_MAX_STDERR_LENGTH = 1000
_CHANGE_WINDOWS = (60, 3600, 24 * 3600)
"""Look-back window of each attempt, in seconds.

Files changed within the window are expected to change during the backup, and are staged.
"""

_log = logging.getLogger(__name__)

_Job = ops.BackUp | ops.StageRestore | ops.Restore | ops.SavePrevious | ops.RemoveBackup


class _Outcome(NamedTuple):
    backup: VolumeBackup
    stderr: str = ""
    """The output of the dump or restore command, or a warning about a backup of files."""
    omitted: str = ""


class _StagedRestore(NamedTuple):
    id: Id
    backup: VolumeBackup
    files: RestoredFiles


class BackupRequestHandler:
    def __init__(
        self,
        volumes: VolumeStore,
        engine: Engine,
        copier: DirectoryCopier,
        restic: Restic,
        snapshotter: VolumeSnapshotter,
        *,
        run_command: StreamingExec,
        get_container_id: Callable[[Id], str | None],
        clock: Clock,
    ) -> None:
        self._volumes = volumes
        self._engine = engine
        self._copier = copier
        self._restic = restic
        self._snapshotter = snapshotter
        self._run_command = run_command
        self._get_container_id = get_container_id
        self._clock = clock
        self._backup_semaphore = asyncio.Semaphore(MAX_CONCURRENT_BACKUPS)
        self._staged: dict[Path, _StagedRestore] = {}
        """Complete staging directories, by the volume's directory. None is trusted after a restart."""

    async def explain_unavailable(self) -> str:
        """Return the reason why this node cannot run backups, or an empty string if restic is usable."""
        try:
            await self._restic.check_version()
        except EngineError as error:
            return describe_error(error)
        return ""

    async def run_with_progress(self, request: _Job, stream: MemoryStream) -> OperationResult:
        """Run a backup or restore, stream its progress, and return the result."""
        if await JsonLineReader(stream).read_message(Proceed) is None:
            return OperationResult()
        value = await stream_progress(partial(self._execute, request), stream, self._clock)
        return OperationResult(error=value.error, code=value.code)

    async def _execute(self, request: _Job, progress: WatchedValue[BackupProgress]) -> None:
        """Run a backup or restore. The final progress update carries the result or error."""

        def on_progress(done_bytes: int, size: int, wait_reason: str) -> None:
            last = progress.value
            if wait_reason or not (done_bytes or size):
                progress.set_silently(replace(last, wait_reason=wait_reason))
            elif (done_bytes, size) != (last.done, last.size):
                progress.set_silently(BackupProgress(done=done_bytes, size=size))

        # Reported only if an unexpected exception is raised.
        last = BackupProgress(ended=True, error="internal error. See the daemon log on the node")
        try:
            await self._restic.check_version()
            match request:
                case ops.BackUp():
                    backup, stderr, omitted = await self._backup(request, on_progress)
                case ops.StageRestore():
                    async with self._rule_out_removal(request):
                        backup, stderr, omitted = await self._stage(request, on_progress)
                case ops.Restore():
                    async with self._rule_out_removal(request):
                        backup, stderr, omitted = await self._restore(request, on_progress)
                case ops.SavePrevious():
                    backup, stderr, omitted = await self._save_previous(request, on_progress)
                case ops.RemoveBackup():
                    await self._remove_backup(request.store, request.backup)
                    backup, stderr, omitted = _Outcome(VolumeBackup(id=request.backup))
                case _:
                    assert_never(request)
            last = BackupProgress(
                done=backup.size, size=backup.size, ended=True, backup=backup, stderr=stderr, omitted=omitted
            )
        except (ShoalError, OSError) as error:
            _log.info("%s of volume %s failed: %s", type(request).__name__, request.name, error)
            done_bytes, size = progress.value.done, progress.value.size
            last = BackupProgress(
                done=done_bytes, size=size, ended=True, error=describe_error(error), code=error_code(error)
            )
        finally:
            progress.set(last)
        # Clean up after responding, because deleting many files can be slow.
        if isinstance(request, ops.BackupRead):
            with suppress(ShoalError, OSError):  # the next request retries the cleanup
                await run_shielded(self._clean_up_unless_staged(request))

    async def _clean_up_unless_staged(self, request: ops.BackupRead) -> None:
        files = await self._find_volume_files(request.name, request.restore)
        if not isinstance(request, ops.StageRestore) or files.directory not in self._staged:
            await self._clean_up(files)

    # -- backups ---------------------------------------------------------------------------------------------
    async def _backup(self, request: ops.BackUp, on_progress: BackupProgressCallback) -> _Outcome:
        if self._backup_semaphore.locked():
            on_progress(0, 0, "other backups are running on this node")
        async with self._backup_semaphore:
            if request.command:
                # Open first, so that the command is not kept waiting.
                await self._restic.open(request.store, on_progress)
                return await self._restic.retry_on_lock(
                    request.store, partial(self._back_up_dump, request, on_progress), on_progress
                )
            files = await self._find_volume_files(request.name)
            await self._clean_up(files)
            try:
                backup = await self._back_up_files(request, files, on_progress)
            finally:
                await run_shielded(self._clean_up(files))
            return _Outcome(backup, await self._restic.warn_unsupported_links(files.directory))

    async def _back_up_files(
        self, request: ops.BackUp, files: VolumeFiles, on_progress: BackupProgressCallback
    ) -> VolumeBackup:
        """Back up a consistent snapshot of a volume that may be in use.

        If an unstaged file changes during the backup, retry with a wider window so that more files are
        staged.
        """
        usage = await self._copier.inspect(str(files.directory))
        backup = VolumeBackup(id="", size=usage.apparent_size, used=usage.size, is_lagging=request.is_lagging)
        entry = BackupEntry(
            swarm=request.swarm,
            volume=request.entry or request.name,
            root=await self._fetch_container_root(),
            path=str(files.directory),
            backup=backup,
            retention_group=request.retention_group,
            stacks=request.stacks,
        )
        started_at, freeze_duration = self._clock.wall(), 0
        for window in _CHANGE_WINDOWS:
            backup, is_retryable = await self._back_up_snapshot(
                request, entry, files, started_at - window * SECOND, on_progress
            )
            freeze_duration += backup.freeze_duration
            if not is_retryable or window == _CHANGE_WINDOWS[-1]:
                break
            _log.info("retrying backup of volume %s: %s", request.name, backup.suspect_reason)
            await self._restic.try_remove(request.store, backup.id, on_progress)
        return replace(backup, freeze_duration=freeze_duration)

    async def _back_up_snapshot(
        self,
        request: ops.BackUp,
        entry: BackupEntry,
        files: VolumeFiles,
        since: int,
        on_progress: BackupProgressCallback,
    ) -> tuple[VolumeBackup, bool]:
        """Back up one snapshot. Return the backup and whether a retry may be more consistent."""
        async with self._snapshotter.snapshot(
            request.name, str(files.directory), str(files.backup_snapshot_dir), since
        ) as snapshot:
            backup = await self._restic.back_up_directory(
                request.store, entry, on_progress, wrapper=snapshot.command_prefix
            )
            outcome = await snapshot.verify()
        return replace(
            backup,
            freeze_duration=int(outcome.freeze_duration * SECOND),
            suspect_reason=outcome.suspect_reason,
        ), outcome.is_retryable

    async def _back_up_dump(self, request: ops.BackUp, on_progress: BackupProgressCallback) -> _Outcome:
        """Back up the stdout of a command in the container."""
        done_bytes = 0
        backup = VolumeBackup(id="", is_dump=True, is_lagging=request.is_lagging)
        entry = BackupEntry(
            swarm=request.swarm,
            volume=request.name,
            path=f"/{request.name}",
            backup=backup,
            retention_group=request.retention_group,
            stacks=request.stacks,
        )
        async with self._restic.back_up_stream(request.store, entry, on_progress) as output:

            async def write_chunk(chunk: bytes) -> None:
                nonlocal done_bytes
                await output.write(chunk)
                done_bytes += len(chunk)
                on_progress(done_bytes, 0, "")

            stderr = _check_command_result(
                await self._run_command(
                    self._require_container(request), request.command, on_stdout=write_chunk
                ),
                request.command,
            )
            if not done_bytes:
                raise EngineError(
                    f"backup command did not write any data to stdout{stderr and ': '}{stderr}",
                    code="dump_not_read",
                )
            return _Outcome(await output.finish(), stderr)

    async def list_backups(self, request: ops.ListBackups, stream: MemoryStream) -> None:
        """Stream the list of backups, for one volume or for all."""
        if await JsonLineReader(stream).read_message(Proceed) is None:
            return
        error_message = ""
        try:
            await self._restic.check_version()
            entries = await self._restic.list_backups(request.store, request.swarm, request.name)
            by_volume = sorted(entries, key=lambda entry: (entry.swarm, entry.volume))
            for (swarm, volume, stacks), group in groupby(by_volume, key=_get_origin):
                backups = [entry.backup for entry in group]
                for offset in range(0, len(backups), _LIST_BATCH_SIZE):
                    batch = tuple(backups[offset : offset + _LIST_BATCH_SIZE])
                    page = BackupList(swarm=swarm, volume=volume, stacks=stacks, backups=batch)
                    await stream.send(encode_json_line(page))
        except (ShoalError, OSError) as error:
            error_message = describe_error(error)
        await stream.send(encode_json_line(BackupList(ended=True, error=error_message)))
        stream.write_eof()

    async def prune(self, request: ops.PruneBackups) -> OperationResult:
        """Apply a volume's retention policy, or prune unreferenced data if no volume is given."""
        await self._restic.check_version()
        if request.name:
            await self._restic.forget(
                request.store,
                request.swarm,
                request.name,
                request.keep,
                request.backup,
                predecessors=await self._restic.find_inherited(
                    request.store, request.name, request.predecessors
                ),
                group=request.retention_group,
                stacks=request.stacks,
            )
        else:
            await self._restic.prune(request.store)
        return OperationResult()

    # -- restores --------------------------------------------------------------------------------------------
    async def _find_entry(self, request: ops.BackupRead) -> BackupEntry:
        return await self._restic.recall(
            request.store, request.swarm, request.name, request.backup, request.related
        )

    @asynccontextmanager
    async def _rule_out_removal(self, request: ops.BackupRead) -> AsyncIterator[None]:
        """Report a backup that was removed after it was listed as missing, and not as damaged."""
        try:
            yield
        except RepositoryDamaged:
            await self._restic.find(request.store, request.swarm, request.name, request.backup)
            raise

    async def _stage(self, request: ops.StageRestore, on_progress: BackupProgressCallback) -> _Outcome:
        """Read the backup while the volume is in use, and keep its files for `_restore`."""
        files = await self._find_volume_files(request.name, request.restore)
        await self._clean_up(files)
        entry = await self._find_entry(request)
        if entry.backup.is_dump or not request.staged:
            await self._restic.read_back(request.store, entry, on_progress)
            return _Outcome(entry.backup)
        restored = await self._fetch_files(request, entry, files, on_progress)
        # In a volume that is a mount point, the running tasks can change the staged files.
        if not files.is_mount_point:
            self._staged[files.directory] = _StagedRestore(request.staged, entry.backup, restored)
        return _Outcome(entry.backup, omitted=restored.omitted)

    async def _restore(self, request: ops.Restore, on_progress: BackupProgressCallback) -> _Outcome:
        files = await self._find_volume_files(request.name, request.restore)
        staged = self._staged.pop(files.directory, None)
        if staged is not None and staged.id == request.staged and staged.files.path.is_dir():
            await self._swap_in(request, files, staged.files.path)
            outcome = _Outcome(staged.backup, omitted=staged.files.omitted)
        else:
            outcome = await self._restore_from_repository(request, files, on_progress)
        if not request.restore:
            await asyncio.to_thread(files.discard_previous)
        return outcome

    async def _restore_from_repository(
        self, request: ops.Restore, files: VolumeFiles, on_progress: BackupProgressCallback
    ) -> _Outcome:
        entry = await self._find_entry(request)
        backup = entry.backup
        if backup.is_dump and not request.command:
            raise InvalidArgument(
                f"cannot restore backup {backup.id}: it is a command dump, which requires --restore-cmd",
                code="backup_requires_restore_command",
                backup=backup.id,
            )
        if request.command and not backup.is_dump:
            raise InvalidArgument(
                f"cannot restore backup {backup.id} with a command: it contains files, not a command dump",
                code="backup_has_no_dump",
                backup=backup.id,
            )

        await self._clean_up(files)
        if request.command:
            return _Outcome(backup, await self._restore_dump(request, entry, on_progress))
        restored = await self._fetch_files(request, entry, files, on_progress)
        await self._swap_in(request, files, restored.path)
        return _Outcome(backup, omitted=restored.omitted)

    async def _restore_dump(
        self, request: ops.Restore, entry: BackupEntry, on_progress: BackupProgressCallback
    ) -> str:
        """Pipe a dump to a command in the container, and return the command's stderr."""
        options = await self._restic.open_for_reading(request.store, on_progress)
        has_sent_input = False

        async def read_dump() -> AsyncGenerator[bytes]:
            nonlocal has_sent_input
            done_bytes = 0
            await self._clock.sleep(DUMP_INPUT_DELAY)
            async with aclosing(self._restic.dump(request.store, entry, options, on_progress)) as chunks:
                async for chunk in chunks:
                    has_sent_input = True
                    done_bytes += len(chunk)
                    # Report progress first, because a command that has read any input must not be retried.
                    on_progress(done_bytes, entry.backup.size, "")
                    yield chunk

        container_id = self._require_container(request)
        async with aclosing(read_dump()) as chunks:
            result = await self._run_command(
                container_id, request.command, stdin=chunks, on_stdout=_discard_output
            )
        stderr = _check_command_result(result, request.command)
        if not has_sent_input:
            raise EngineError(
                f"restore command exited without reading the dump from stdin{stderr and ': '}{stderr}",
                code="dump_not_read",
            )
        return stderr

    async def _fetch_files(
        self,
        request: ops.BackupRead,
        entry: BackupEntry,
        files: VolumeFiles,
        on_progress: BackupProgressCallback,
    ) -> RestoredFiles:
        """Restore files to the staging directory. Raises ShoalError."""
        await self._check_free_space(request, entry, files)
        root = await self._fetch_container_root()
        if root != entry.root:
            raise EngineError(
                f"user namespace mismatch: container root maps to {root} on this node, but to {entry.root} "
                "in the backup. Restore on another node"
            )
        staging_dir = await asyncio.to_thread(files.create_staging_dir)
        restored = await self._restic.restore(
            request.store, entry, staging_dir, on_progress, skips_damaged=request.skips_damaged
        )
        if not restored.path.is_dir():
            raise EngineError(f"backup {entry.backup.id} does not contain a directory")
        # Flush first, so that a power failure after the swap cannot lose both versions.
        await self._copier.flush(str(restored.path))
        return restored

    async def _swap_in(self, request: ops.Restore, files: VolumeFiles, restored_dir: Path) -> None:
        # A container may have been started during the restore.
        users = await self._volumes.list_users(request.name)
        if users:
            raise Conflict(
                f"volume {request.name} is in use by container {users[0].name}. Stop the container first",
                code="in_use",
                kind="volume",
                name=request.name,
                users=[users[0].name],
            )
        # Even if canceled, the swap must end before a rollback can start.
        await run_shielded(asyncio.to_thread(files.swap_in, restored_dir))
        await self._copier.flush(str(files.directory))

    async def _check_free_space(
        self, request: ops.BackupRead, entry: BackupEntry, files: VolumeFiles
    ) -> None:
        """Raise EngineError if the backup does not fit beside the current data."""
        needed = await self._restic.estimate_restore_size(request.store, entry)
        free = await self._copier.measure_free_space(str(files.directory))
        if free >= needed:
            return
        sparse_hint = ""
        if entry.backup.used and entry.backup.used < needed * 0.9:
            hole_size = needed - entry.backup.used >> 20
            sparse_hint = (
                f". Upgrade to restic 0.15 or later to save {hole_size} MiB by restoring sparse files"
            )
        raise EngineError(
            f"not enough disk space to restore volume {request.name}: {needed >> 20} MiB required in "
            f"addition to the current data, {free >> 20} MiB available{sparse_hint}"
        )

    async def clear(self, request: ops.Clear) -> OperationResult:
        """Empty the volume, retaining its contents for rollback."""
        return await self._swap_contents(request, VolumeFiles.clear)

    async def undo_restore(self, request: ops.UndoRestore) -> OperationResult:
        """Swap the retained contents back into the volume."""
        return await self._swap_contents(request, lambda files: files.undo_restore(request.previous))

    async def restore_previous(self, request: ops.RestorePrevious) -> OperationResult:
        """Swap in the contents that the volume had before an earlier restore."""
        try:
            return await self._swap_contents(request, lambda files: files.restore_previous(request.previous))
        except FileNotFoundError:
            raise EngineError(_PREVIOUS_FILES_GONE) from None

    async def _save_previous(
        self, request: ops.SavePrevious, on_progress: BackupProgressCallback
    ) -> _Outcome:
        """Back up retained contents. The backup becomes their only copy, so it must be whole and readable."""
        files = await self._find_volume_files(request.name)
        if (directory := files.previous_dirs_by_restore.get(request.restore)) is None:
            raise EngineError(_PREVIOUS_FILES_GONE)
        if loss := await self._restic.warn_unsupported_links(directory):
            raise EngineError(loss)
        usage = await self._copier.inspect(str(directory))
        entry = BackupEntry(
            swarm=request.swarm,
            volume=PREVIOUS_FILES_PREFIX + request.name,
            root=await self._fetch_container_root(),
            path=str(directory),
            backup=VolumeBackup(id="", size=usage.apparent_size, used=usage.size),
        )
        backup = await self._restic.back_up_directory(request.store, entry, on_progress)
        try:
            # restic doesn't store content again that the repository has, even if it is damaged there.
            await self._restic.read_back(request.store, replace(entry, backup=backup), on_progress)
        except EngineError:
            with suppress(EngineError):
                await self._remove_backup(request.store, backup.id)
            raise
        return _Outcome(backup)

    async def _remove_backup(self, store: BackupStore, backup_id: str) -> None:
        await self._restic.remove(store, [backup_id], lock_timeout=REMOVAL_LOCK_TIMEOUT)

    async def discard_previous(self, request: ops.DiscardPrevious) -> OperationResult:
        """Delete the contents retained from before a restore."""
        if await self._volumes.find(request.name) is not None:
            files = await self._find_volume_files(request.name, request.restore)
            await self._clean_up(files)
            await asyncio.to_thread(files.discard_previous)
            await self._clean_up(files)
        return OperationResult()

    async def _swap_contents(
        self, request: ops.Swap, operation: Callable[[VolumeFiles], None]
    ) -> OperationResult:
        files = await self._find_volume_files(request.name, request.restore)
        await self._clean_up(files)
        await run_shielded(asyncio.to_thread(operation, files))
        await self._copier.flush(str(files.directory))
        await self._clean_up(files)
        return OperationResult()

    # -- helpers ---------------------------------------------------------------------------------------------
    async def recover(self, volume: LocalVolume) -> None:
        """Complete or roll back an interrupted swap of the volume's contents."""
        await asyncio.to_thread(VolumeFiles(volume.path).recover)

    async def add_restore_info(self, volume: LocalVolume, info: VolumeInfo) -> VolumeInfo:
        """Add what the leader needs to plan a restore. Staged files count as free space."""
        files = VolumeFiles(volume.path)
        staged = [files.staging_dir] if files.directory in self._staged else []
        return replace(
            info,
            free=info.free + await self._copier.measure_disk_usage(*map(str, staged)),
            fills_holes=not await self._restic.supports_sparse_restore(),
            is_mount_point=files.is_mount_point,
            previous_sizes={
                restore_id: await self._copier.measure_disk_usage(str(directory))
                for restore_id, directory in files.previous_dirs_by_restore.items()
            },
        )

    async def _find_volume_files(self, name: str, restore_id: Id = "") -> VolumeFiles:
        """Return the `VolumeFiles` of a local volume. Raises NotFound or InvalidArgument."""
        volume = await self._volumes.find(name)
        if volume is None and restore_id and is_host_path(name):
            # After a crash between a swap's two renames, the directory is missing.
            await asyncio.to_thread(VolumeFiles(name).recover)
            volume = await self._volumes.find(name)
        if volume is None:
            raise NotFound(f"volume {name} not found", code="not_found", kind="volume", name=name)
        if problem := explain_foreign_storage(volume, is_backup=True):
            raise InvalidArgument(problem, code="volume_not_local", volume=name)
        return VolumeFiles(volume.path, restore_id)

    async def _clean_up(self, files: VolumeFiles) -> None:
        """Recover from any interrupted swap, and delete temporary files left by earlier requests."""
        self._staged.pop(files.directory, None)
        await asyncio.to_thread(files.recover)
        if files.garbage_paths:
            await run_subprocess("rm", "-rf", "--", *files.garbage_paths)
        await asyncio.to_thread(files.remove_work_dir_if_empty)

    async def _fetch_container_root(self) -> str:
        uid, gid = (await self._engine.info()).container_root
        return f"{uid}:{gid}"

    def _require_container(self, request: ops.BackUp | ops.Restore) -> str:
        """Return the container ID of the request's task. Raises EngineError if it has none."""
        container_id = self._get_container_id(request.task_id)
        if container_id is None:
            raise EngineError("task has no container")
        return container_id


async def stream_progress(
    execute: Callable[[WatchedValue[BackupProgress]], Coroutine[Any, Any, None]],
    stream: MemoryStream,
    clock: Clock,
) -> BackupProgress:
    """Run an operation, send its progress until that has ended, and return the last report."""
    progress = WatchedValue(BackupProgress())
    async with scoped_task(execute(progress)) as operation:
        while True:
            revision, value = progress.revision, progress.value
            await stream.send(encode_json_line(value))
            if value.ended:
                break
            await progress.wait_change_within(clock.timeout(PROGRESS_INTERVAL), revision)
        stream.write_eof()
        await operation
    return value


def _get_origin(entry: BackupEntry) -> tuple[Id, str, tuple[str, ...] | None]:
    return entry.swarm, entry.volume, entry.stacks


async def _discard_output(_: bytes) -> None:
    """Discard command output, such as rows returned by queries in a dump."""


def _check_command_result(result: ExecResult, command: tuple[str, ...]) -> str:
    """Return a command's sanitized stderr. If it failed, raise EngineError with the tail of stderr."""
    if result.exit_code:
        text = escape_control_chars(" ".join(result.output.split()))
        if len(text) > _MAX_ERROR_LENGTH:
            text = f"...{text[-_MAX_ERROR_LENGTH:]}"
        code = "command_not_executable" if result.exit_code in (126, 127) else "command_failed"
        if code == "command_not_executable" and not text:
            # Docker reports a program that it cannot start on stdout, which is the dump.
            text = escape_control_chars(f"cannot run the command. Check that the image has {command[0]}")
        raise EngineError(f"exit code {result.exit_code}: {text}".rstrip(": "), code=code)
    return "\n".join(map(escape_control_chars, result.output.splitlines()))[:_MAX_STDERR_LENGTH]
