"""Handles managers' volume requests on this node: transfers, replication, backups and removal.

Two invariants protect the data even if a manager is wrong about whether a volume is in use:
- A volume that a running container uses is never written to, except by a delivery of project files, which
  leaves whatever a container wrote.
- A volume has one writer at a time, and requests from a deposed leader are rejected. A new write request
  cancels the previous one and waits for its rsync to exit.
"""

import asyncio
import logging
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial

from msgspec import Raw
from msgspec.structs import replace

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.clock import Clock
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.aio.memory_stream import MemoryStream, memory_stream_pair
from shoal_common.aio.supervise import run_shielded
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import (
    Conflict,
    Internal,
    NotFound,
    ShoalError,
    describe_error,
    error_code,
)
from shoal_common.api.ids import Id
from shoal_common.api.specs import SECOND
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.file_deliveries import DeliveryResult
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path
from shoal_common.api.storage.volume_backups import BackupProgress
from shoal_common.api.storage.volume_transfer import (
    CopyProgress,
    DataLocation,
    MarkerFiles,
    OperationResult,
    Proceed,
    VolumeInfo,
    VolumeNames,
)
from shoal_common.kernel.mountinfo import read_process_mounts
from worker.interfaces import CopyOptions, DirectoryCopier, Engine, LocalVolume, VolumeStore
from worker.project_files.handler import deliver_files
from worker.project_files.volume import UploadedVolume
from worker.subprocesses import run_subprocess
from worker.volumes.backup.handler import BackupRequestHandler
from worker.volumes.cluster_backup_handler import ClusterBackupHandler
from worker.volumes.file_swap import VolumeFiles
from worker.volumes.host_paths import FILESYSTEM_TIMEOUT, ensure_host_file, inspect_host_paths
from worker.volumes.locations import create_markers, explain_foreign_storage, locate_volume
from worker.volumes.snapshot_runner import VolumeSnapshotter

STREAM_BUFFER_BYTES = 1 << 20
"""Buffer size between rsync and the network."""
PROGRESS_INTERVAL = 0.5
"""In seconds."""
REPLICATION_FREEZE_TIMEOUTS = (2.5, 5.0, 10.0)
"""Maximum freeze duration of each snapshot attempt during a replica sync, in seconds."""
MAX_CLOCK_SKEW = 10.0
"""Assumed maximum clock skew between two nodes, in seconds."""
EXEC_TIMEOUT = 600.0
"""Seconds allowed for a command in the container, such as a checkpoint of a large database."""

_CANCELED = OperationResult(error="transfer was canceled", code="transfer_canceled")
_MIN_FREE_FRACTION = 0.05
"""A disk with less than this fraction free is considered full."""

_log = logging.getLogger(__name__)

_Response = VolumeInfo | DataLocation | VolumeNames | DeliveryResult | OperationResult


class VolumeRequestHandler:
    def __init__(
        self,
        store: VolumeStore,
        engine: Engine,
        copier: DirectoryCopier,
        backups: BackupRequestHandler,
        snapshotter: VolumeSnapshotter,
        *,
        cluster_backups: ClusterBackupHandler,
        get_container_id: Callable[[Id], str | None],
        clock: Clock,
    ) -> None:
        """`get_container_id` returns None for a task without a container."""
        self._store = store
        self._engine = engine
        self._copier = copier
        self._backups = backups
        self._cluster_backups = cluster_backups
        self._snapshotter = snapshotter
        self._get_container_id = get_container_id
        self._clock = clock
        self._terms: dict[str, int] = {}
        """The highest leader term seen, by volume."""
        self._send_progress: dict[str, WatchedValue[CopyProgress]] = {}
        """Progress of the latest outgoing transfer, by volume."""
        self._writers: dict[str, asyncio.Future[OperationResult | None]] = {}
        """The latest write operation, running or finished, by volume."""
        self._compared: set[tuple[str, bool]] = set()
        """The volumes and histories that have had a complete pass in their current move."""

    @asynccontextmanager
    async def open(self, encoded: Raw) -> AsyncIterator[ByteStream]:
        """Start serving a request and yield its stream. Raises ShoalError if the request is rejected."""
        request = ops.decode_request(encoded)
        self._check_term(request)
        is_write = await self._claim_volume(request)
        remote_end, local_end = memory_stream_pair(STREAM_BUFFER_BYTES)
        handler_task = asyncio.ensure_future(self._serve(request, local_end))
        if is_write:
            self._writers[request.name] = handler_task
        try:
            yield remote_end
        finally:
            remote_end.close()
            handler_task.cancel()
            # rsync must exit before anything else uses the volume.
            await run_shielded(asyncio.wait([handler_task]))

    def _check_term(self, request: ops.Request) -> None:
        """Record the term of a leader's request. Raises Conflict if a later leader has sent one."""
        if isinstance(request, ops.LeaderRequest):
            if request.term < self._terms.get(request.name, 0):
                raise Conflict("request rejected: the leader has changed", code="leader_changed")
            self._terms[request.name] = request.term

    async def _claim_volume(self, request: ops.VolumeRequest) -> bool:
        """Establish what the request needs before it starts. Return True if it is the volume's new writer."""
        match request:
            case ops.Send() | ops.SendSnapshot():
                if request.require_idle:
                    await self._check_idle(request.name)
                self._send_progress[request.name] = WatchedValue(CopyProgress(since=self._clock.wall()))
            case ops.Restore() if request.command:
                pass  # the running container writes the data
            case ops.Receive() | ops.ReceiveStaged() | ops.Restore() | ops.Swap():
                await self._cancel_writer(request.name)
                await self._check_idle(request.name)
                return True
            case ops.StageRestore() | ops.SavePrevious():  # these use only the work directory
                await self._cancel_writer(request.name)
                return True
            case ops.Remove():
                await self._cancel_writer(request.name)
            case ops.DiscardPrevious() if request.staged:
                await self._cancel_writer(request.name)
            case _:
                pass
        return False

    async def _serve(self, request: ops.VolumeRequest, stream: MemoryStream) -> OperationResult | None:
        """Even after an unexpected exception, the manager gets an error and the stream ends."""
        try:
            return await self._dispatch(request, stream)
        except ConnectionError:  # the manager has disconnected
            return _CANCELED
        except Exception:  # noqa: BLE001 - logged, and reported to the manager
            _log.exception("operation %s on volume %s failed", type(request).__name__, request.name)
            error = "internal error. See the daemon log on the node"
            if not isinstance(request, ops.Transfer):  # a separate request fetches a transfer's result
                response = (
                    VolumeInfo(problem=error)
                    if isinstance(request, ops.Preflight)
                    # This also decodes as each of the other response types.
                    else BackupProgress(ended=True, error=error, code=Internal.code)
                )
                with suppress(ConnectionError):
                    await stream.send(encode_json_line(response))
            return OperationResult(error=error, code=Internal.code)
        finally:
            stream.write_eof()

    async def _dispatch(  # noqa: C901, PLR0912 - one case for each operation
        self, request: ops.VolumeRequest, stream: MemoryStream
    ) -> OperationResult | None:
        """Run the request's handler. Those that stream data into the volume return their result."""
        match request:
            case ops.Inspect():
                await self._handle_unary(self._inspect, request, stream)
            case ops.Prepare():
                await self._handle_unary(self._prepare, request, stream)
            case ops.FindMissing():
                await self._handle_unary(self._find_missing, request, stream)
            case ops.FindShared():
                await self._handle_unary(self._find_shared, request, stream)
            case ops.Locate():
                await self._handle_unary(self._locate, request, stream)
            case ops.Mark():
                await self._mark(request, stream)
            case ops.Send():
                await self._send(request, stream)
            case ops.Receive():
                return await self._receive(request, stream)
            case ops.SendSnapshot():
                await self._send_snapshot(request, stream)
            case ops.ReceiveStaged():
                return await self._receive_staged(request, stream)
            case ops.WatchProgress():
                await self._watch_progress(request, stream)
            case ops.Flush():
                await self._handle_unary(self._flush, request, stream)
            case ops.CommitStaged():
                await self._handle_unary(self._commit_staged, request, stream)
            case ops.Remove():
                await self._handle_unary(self._remove, request, stream)
            case ops.Pull():
                await self._handle_unary(self._pull, request, stream)
            case ops.Exec():
                await self._handle_unary(self._exec, request, stream)
            case ops.DeliverFiles() | ops.PreviewFiles():
                deliver = partial(deliver_files, self._store, self._engine, self._clock)
                await self._handle_unary(deliver, request, stream)
            case ops.BackUp() | ops.StageRestore() | ops.Restore() | ops.SavePrevious() | ops.RemoveBackup():
                return await self._backups.run_with_progress(request, stream)
            case ops.ListBackups():
                await self._backups.list_backups(request, stream)
            case ops.PruneBackups():
                await self._handle_unary(self._backups.prune, request, stream)
            case ops.Clear():
                await self._handle_unary(self._backups.clear, request, stream)
            case ops.RestorePrevious():
                await self._handle_unary(self._backups.restore_previous, request, stream)
            case ops.UndoRestore():
                await self._handle_unary(self._backups.undo_restore, request, stream)
            case ops.DiscardPrevious():
                await self._handle_unary(self._backups.discard_previous, request, stream)
            case _:
                await self._cluster_backups.serve(request, stream)
        return None

    async def _cancel_writer(self, name: str) -> None:
        """Cancel the volume's current write operation and wait for it to finish."""
        writer = self._writers.pop(name, None)
        if writer is not None:
            writer.cancel()
            await run_shielded(asyncio.wait([writer]))

    async def _check_idle(self, name: str) -> None:
        """Raise Conflict if a running container uses the volume."""
        users = await self._store.list_users(name)
        if users:
            raise Conflict(
                f"{describe_volume(name)} is in use by container {users[0].name}. Stop the container first",
                code="in_use",
                kind="volume",
                name=name,
                users=[users[0].name],
            )

    async def _find_volume_path(self, name: str) -> str:
        """Return the volume's path on the host. Raises NotFound."""
        volume = await self._store.find(name)
        if volume is None:
            raise NotFound(f"{describe_volume(name)} not found", code="not_found", kind="volume", name=name)
        return volume.path

    async def _find_transfer_path(self, request: ops.Send | ops.Receive) -> str:
        path = await self._find_volume_path(request.name)
        return await asyncio.to_thread(UploadedVolume(path).prepare_history) if request.is_history else path

    # -- transfers -------------------------------------------------------------------------------------------
    async def _send(self, request: ops.Send, stream: MemoryStream) -> None:
        """Send the volume to the peer node."""
        progress = self._send_progress[request.name]

        def report_progress(done_bytes: int, sent_bytes: int) -> None:
            progress.set_silently(replace(progress.value, done=done_bytes, sent=sent_bytes))

        result = _CANCELED
        try:
            directory = await self._find_transfer_path(request)
            if not request.require_idle:
                # Flush, so that later writes through mmap update file timestamps.
                await self._copier.flush(directory)
            await self._copier.send(directory, stream, report_progress, _build_copy_options(request))
            # A container started during the transfer may have modified the data.
            if request.require_idle:
                await self._check_idle(request.name)
            result = OperationResult()
        except (ShoalError, OSError) as error:
            result = _error_result(error)
        finally:
            stream.write_eof()
            progress.set(replace(progress.value, ended=True, error=result.error, code=result.code))

    async def _watch_progress(self, request: ops.WatchProgress, stream: MemoryStream) -> None:
        """Stream the progress of the latest outgoing transfer."""
        unknown = CopyProgress(ended=True, error="daemon restarted during the transfer")
        progress = self._send_progress.get(request.name, WatchedValue(unknown))
        while True:
            revision, value = progress.revision, progress.value
            await stream.send(encode_json_line(value))
            if value.ended:
                stream.write_eof()
                return
            await progress.wait_change_within(self._clock.timeout(PROGRESS_INTERVAL), revision)

    async def _receive(self, request: ops.Receive, stream: MemoryStream) -> OperationResult:
        """Overwrite the volume with the peer node's contents, and return the result."""
        # Files from before this move may differ despite their size and mtime, so compare them once.
        key = request.name, request.is_history
        options = replace(_build_copy_options(request), compares_all=key not in self._compared)
        try:
            await self._copier.receive(await self._find_transfer_path(request), stream, options)
            self._compared.add(key)
            return OperationResult()
        except (ShoalError, OSError) as error:
            _log.info("failed to receive volume %s: %s", request.name, error)
            return _error_result(error)
        finally:
            stream.write_eof()

    # -- replication -----------------------------------------------------------------------------------------
    async def _send_snapshot(self, request: ops.SendSnapshot, stream: MemoryStream) -> None:
        """Send a point-in-time snapshot of the volume to the peer node."""
        progress = self._send_progress[request.name]

        def report_progress(done_bytes: int, sent_bytes: int) -> None:
            progress.set_silently(replace(progress.value, done=done_bytes, sent=sent_bytes))

        result = CopyProgress(error=_CANCELED.error, code=_CANCELED.code)
        try:
            files = VolumeFiles(await self._find_volume_path(request.name))
            try:
                async with self._snapshotter.snapshot(
                    request.name,
                    str(files.directory),
                    str(files.replica_snapshot_dir),
                    request.since,
                    REPLICATION_FREEZE_TIMEOUTS,
                ) as snapshot:
                    await self._copier.send(
                        str(files.directory),
                        stream,
                        report_progress,
                        _build_copy_options(request, is_new=True),
                        command_prefix=snapshot.command_prefix,
                    )
                    outcome = await snapshot.verify()
                # A container started during the transfer may have modified the data.
                if request.require_idle:
                    await self._check_idle(request.name)
            finally:
                # Clean up even if cancelled, because the staged files can be as large as the volume.
                await run_shielded(run_subprocess("rm", "-rf", "--", str(files.replica_snapshot_dir)))
                await asyncio.to_thread(files.remove_work_dir_if_empty)
            result = CopyProgress(
                at=outcome.taken_at,
                freeze_duration=int(outcome.freeze_duration * SECOND),
                suspect_reason=outcome.suspect_reason,
                is_retryable=outcome.is_retryable,
            )
        except (ShoalError, OSError) as error:
            result = CopyProgress(error=describe_error(error), code=error_code(error))
        finally:
            stream.write_eof()
            last = progress.value
            progress.set(replace(result, since=last.since, done=last.done, sent=last.sent, ended=True))

    async def _receive_staged(self, request: ops.ReceiveStaged, stream: MemoryStream) -> OperationResult:
        """Receive a new replica into the staging directory, and return the result."""
        try:
            files = VolumeFiles(await self._find_volume_path(request.name))
            await asyncio.to_thread(files.recover)
            partial_dir, started_at = await asyncio.to_thread(lambda: files.partial_sync)
            if partial_dir:
                await self._copier.nudge_mtimes(partial_dir, started_at - MAX_CLOCK_SKEW)
            basis_dirs = await asyncio.to_thread(files.prepare_sync)
            options = _build_copy_options(request, is_new=True)
            try:
                await self._copier.receive(str(files.staging_dir), stream, options, basis_dirs=basis_dirs)
            except BaseException:  # includes cancellation
                # Keep the partial data for the next sync, unless the disk is full.
                if _is_disk_full(files):
                    await run_shielded(_remove_garbage(files))
                raise
            return OperationResult()
        except (ShoalError, OSError) as error:
            _log.info("failed to receive replica of volume %s: %s", request.name, error)
            return _error_result(error)
        finally:
            stream.write_eof()

    async def _commit_staged(self, request: ops.CommitStaged) -> OperationResult:
        """Replace the replica with the staged one, or return the transfer's error."""
        if (result := await self._wait_received(request.name)).error:
            return result
        files = VolumeFiles(await self._find_volume_path(request.name))
        if not files.staging_dir.exists():
            return OperationResult(error="staged volume replica is missing")
        # Recently changed files may differ despite equal size and mtime, so force the next sync to compare
        # them.
        await self._copier.nudge_mtimes(str(files.staging_dir), request.since / SECOND)
        # Flush before the swap, so that a crash cannot replace a complete replica with a partial one.
        await self._copier.flush(str(files.staging_dir))
        # Don't replace the files of a container that was started during the transfer.
        await self._check_idle(request.name)
        await asyncio.to_thread(files.commit_sync)
        await self._copier.flush(str(files.directory))
        await _remove_garbage(files)
        return OperationResult()

    # -- unary operations ------------------------------------------------------------------------------------
    async def _handle_unary[RequestT: ops.Request](
        self, handler: Callable[[RequestT], Awaitable[_Response]], request: RequestT, stream: MemoryStream
    ) -> None:
        """Wait for the manager's confirmation, then run the handler and send its response or error."""
        response: _Response
        try:
            if await JsonLineReader(stream).read_message(Proceed) is None:
                return
            # The leader may have changed before the confirmation arrived.
            self._check_term(request)
            response = await handler(request)
        except (ShoalError, OSError) as error:
            if isinstance(request, ops.Preflight):
                response = VolumeInfo(problem=describe_error(error))
            else:
                response = _error_result(error)  # also decodes as the other responses
        with suppress(ConnectionError):  # the manager may have disconnected
            await stream.send(encode_json_line(response))
        stream.write_eof()

    async def _inspect(self, request: ops.Inspect) -> VolumeInfo:
        """Return the volume's size, and whether it can be transferred."""
        volume = await self._store.find(request.name)
        if volume is None:
            return VolumeInfo(problem=f"{describe_volume(request.name)} not found")
        for user in await self._store.list_users(request.name):
            # Managers stop tasks themselves, so only other containers block the transfer.
            if not user.is_task and not request.is_shared:
                return VolumeInfo(
                    problem=(
                        f"{describe_volume(request.name)} is in use by container {user.name}, which is not "
                        "a swarm task. Stop the container first"
                    )
                )
        changed_file = (
            await self._copier.find_changed_file(volume.path, request.since) if request.since else ""
        )
        changed_size = 0
        if request.copied_at:
            changed_size = await self._copier.measure_changed_size(volume.path, request.copied_at)
        return replace(
            await self._collect_info(volume, request), changed_file=changed_file, changed_size=changed_size
        )

    async def _prepare(self, request: ops.Prepare) -> VolumeInfo:
        """Create the volume if it is missing, and return its details for an incoming transfer."""
        await self._check_idle(request.name)
        self._compared -= {(request.name, False), (request.name, True)}
        is_new = await self._store.find(request.name) is None
        if request.is_file:
            await asyncio.to_thread(ensure_host_file, request.name)
        volume = await self._store.create(request.name, request.labels)
        changed_file = (
            await self._copier.find_changed_file(volume.path, request.since) if request.since else ""
        )
        info = await self._collect_info(volume, request)
        return replace(
            info,
            is_new=is_new,
            changed_file=changed_file,
            free=info.free + await self._measure_partial_transfer(volume, info.size),
        )

    async def _measure_partial_transfer(self, volume: LocalVolume, size: int) -> int:
        """Return the bytes used by an interrupted transfer, which the next one reuses or frees.

        `size` is the size of the volume, which shares hard links with the partial data.
        """
        garbage_paths = VolumeFiles(volume.path).garbage_paths
        return (
            await self._copier.measure_disk_usage(volume.path, *garbage_paths) - size if garbage_paths else 0
        )

    async def _collect_info(self, volume: LocalVolume, request: ops.Preflight) -> VolumeInfo:
        """Return the volume's details, or the reason why it cannot be transferred or backed up."""
        is_backup = request.store is not None
        if problem := explain_foreign_storage(volume, is_backup=is_backup):
            return VolumeInfo(problem=problem)
        if is_backup:
            problem = await self._backups.explain_unavailable()
        else:
            problem = self._copier.explain_unavailable()
        if problem:
            return VolumeInfo(problem=problem)

        # An interrupted restore may have left the volume directory missing.
        await self._backups.recover(volume)
        if is_backup and volume.is_file:
            return VolumeInfo(
                problem=(
                    f"cannot back up {volume.name}: it is a file. Mount and back up its parent directory "
                    "instead"
                )
            )
        root = (await self._engine.info()).container_root
        try:
            usage = await self._copier.inspect(volume.path)
        except FileNotFoundError:
            return VolumeInfo(
                problem=f"cannot access {describe_volume(volume.name)}: the engine stores it on another host"
            )
        info = VolumeInfo(
            size=usage.size,
            apparent_size=usage.apparent_size,
            free=usage.free,
            is_empty=usage.is_empty,
            root=root,
            is_file=volume.is_file,
        )
        return await self._backups.add_restore_info(volume, info) if is_backup else info

    async def _flush(self, request: ops.Flush) -> OperationResult:
        """Wait for the incoming transfer and flush it to disk, or return its error."""
        if (result := await self._wait_received(request.name)).error:
            return result
        directory = await self._find_volume_path(request.name)
        if request.since and not request.is_history:
            await self._copier.invalidate_mtimes(directory, request.since / 1e9)
        await self._copier.flush(directory)
        return OperationResult()

    async def _wait_received(self, name: str) -> OperationResult:
        """Wait for the incoming transfer to finish, and return its result."""
        writer = self._writers.get(name)
        if writer is None:
            return OperationResult(error="daemon restarted during the transfer")
        await asyncio.wait([writer])
        return _CANCELED if writer.cancelled() else writer.result() or OperationResult()

    async def _remove(self, request: ops.Remove) -> OperationResult:
        volume = await self._store.find(request.name)
        if volume is not None and volume.path and not volume.is_file:
            # The work directory next to a host path is known only to this node, so remove it here.
            await _remove_garbage(VolumeFiles(volume.path))
        await self._store.remove(request.name)
        return OperationResult()

    async def _find_missing(self, request: ops.FindMissing) -> VolumeNames:
        """Return the requested volumes that do not exist on this node."""
        existing = {volume.name for volume in await self._store.list_local()}
        for name in request.names:
            if is_host_path(name) and await self._store.find(name) is not None:
                existing.add(name)
        return VolumeNames(names=tuple(name for name in request.names if name not in existing))

    async def _locate(self, request: ops.Locate) -> DataLocation:
        try:
            async with self._clock.timeout(FILESYSTEM_TIMEOUT):
                if (volume := await self._store.find(request.name)) is None:
                    return DataLocation()
                return await asyncio.to_thread(locate_volume, volume, read_process_mounts(), request.markers)
        except TimeoutError:
            return DataLocation(error=f"the storage did not respond within {FILESYSTEM_TIMEOUT:g} s")

    async def _mark(self, request: ops.Mark, stream: MemoryStream) -> None:
        if await JsonLineReader(stream).read_message(Proceed) is None:
            return
        cleanup = ExitStack()
        try:
            path = await self._find_volume_path(request.name)
            names = await run_shielded(
                asyncio.to_thread(create_markers, path, read_process_mounts(), cleanup)
            )
            await stream.send(encode_json_line(MarkerFiles(names=names)))
            await stream.read()
        except (ShoalError, OSError) as error:
            await stream.send(encode_json_line(MarkerFiles(error=describe_error(error))))
        finally:
            await run_shielded(asyncio.to_thread(cleanup.close))

    async def _find_shared(self, request: ops.FindShared) -> VolumeNames:
        for path in request.paths:
            await self._find_volume_path(path)  # the directory beneath an absent share would look local
        paths = await inspect_host_paths(request.paths, unscanned=request.paths)
        return VolumeNames(names=tuple(path for path, info in paths.items() if info.share))

    async def _pull(self, request: ops.Pull) -> OperationResult:
        await self._engine.pull(request.image, registry_auth=request.registry_auth)
        return OperationResult()

    async def _exec(self, request: ops.Exec) -> OperationResult:
        """Run a command in the task's container, such as a database checkpoint."""
        container_id = self._get_container_id(request.task_id)
        if container_id is None:
            return OperationResult(error="task has no container")
        try:
            async with asyncio.timeout(EXEC_TIMEOUT):
                result = await self._engine.exec(container_id, request.command)
        except TimeoutError:
            return OperationResult(error=f"timed out after {EXEC_TIMEOUT:g} s", code=Internal.code)
        if result.exit_code:
            return OperationResult(error=f"exit code {result.exit_code}: {result.output}".rstrip(": "))
        return OperationResult()


def _is_disk_full(files: VolumeFiles) -> bool:
    usage = shutil.disk_usage(files.directory)
    return usage.free < usage.total * _MIN_FREE_FRACTION


async def _remove_garbage(files: VolumeFiles) -> None:
    if files.garbage_paths:
        await run_subprocess("rm", "-rf", "--", *files.garbage_paths)
    await asyncio.to_thread(files.remove_work_dir_if_empty)


def _build_copy_options(request: ops.Transfer, *, is_new: bool = False) -> CopyOptions:
    return CopyOptions(
        is_urgent=request.require_idle,
        has_small_blocks=request.has_small_blocks,
        is_new=is_new,
        uses_checksums=request.uses_checksums,
    )


def _error_result(error: ShoalError | OSError) -> OperationResult:
    return OperationResult(error=describe_error(error), code=error_code(error))
