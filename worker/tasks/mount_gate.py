"""Holds a task back while its storage is absent or silent, and reports what it waits for.

A host path is checked before the engine sees it. The task waits instead of failing, so that it starts when
the mount is back, whatever its restart policy. Only the engine mounts a remote volume, so its silence shows
as a call that doesn't return.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress

from shoal_common.aio.supervise import scoped_task, wait_first
from shoal_common.api.reports import MountWait
from shoal_common.api.services.templates import TemplateError
from shoal_common.api.specs import Mount
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_options import get_bound_path, get_host_path, is_local_volume
from worker.interfaces import EngineError, HostMounts
from worker.tasks.container_plan import InvalidTaskError, expand_container_spec
from worker.tasks.context import RunnerContext
from worker.tasks.engine_slots import EngineSlots
from worker.tasks.recorder import TaskRecorder
from worker.volumes.anonymous import find_dropped_volumes
from worker.volumes.host_paths import FILESYSTEM_TIMEOUT

POLL_INTERVAL = 1.0
"""In seconds."""
FILES_INTERVAL = 5.0
"""Seconds between checks of whether a running task's watched directories have files."""
REMOTE_REPORT_DELAY = 10.0
"""Seconds after which a task whose engine call hasn't returned names its remote storage."""


class MountGate:
    def __init__(self, recorder: TaskRecorder, context: RunnerContext) -> None:
        self._recorder = recorder
        self._context = context
        self._paths: Sequence[tuple[Mount, str]] | None = None
        self._remote: set[str] = set()
        """The volumes that have a driver or options, and the host paths that are on a share."""

    async def is_open(self, wait_stop_requested: Callable[[], Awaitable[None]]) -> bool:
        """Return True if the task may use its storage. Otherwise, report why, and pause before a retry.

        Raises EngineError, InvalidTaskError or TemplateError.
        """
        wait = await self._check_paths() or await self._check_files() or await self._check_image_volumes()
        self._recorder.report_mount_wait(wait)
        if wait is not None:
            await wait_first(wait_stop_requested, lambda: self._context.clock.sleep(POLL_INTERVAL))
        return wait is None

    async def _check_paths(self) -> MountWait | None:
        mounts = self._context.host_mounts
        for mount, path in await self._find_paths() if self._recorder.task.spec.container.mounts else ():
            if mounts is not None and (wait := await self._check(mounts, mount, path)) is not None:
                return wait
        task, record = self._recorder.task, self._recorder.record
        for source in () if record.container_id else task.contested_paths:
            if source in record.status.shares or source in record.status.opaque_mounts:
                raise InvalidTaskError(
                    f"another server has its database in {describe_volume(source)}, which isn't on a local "
                    f"filesystem of {self._context.host.hostname}, and may be the same directory"
                )
        return None

    async def _check_files(self) -> MountWait | None:
        """An only replica doesn't start on an empty directory after it has filled that of another node."""
        found = await self._scan()
        # The claim follows this task as soon as it runs, so its first report must not deny the files.
        self._recorder.report_filled_mounts(tuple(sorted(source for source in found if found[source][1])))
        for source, (path, has_files) in found.items():
            watched = self._recorder.task.watched_directories.get(source)
            if has_files or watched is None or not watched.filled_on:
                continue
            wait = MountWait(path=path, filled_on=watched.filled_on, source=source)
            if not watched.only_warns:
                return wait
            self._recorder.record_warning(wait.message)
        return None

    async def watch_files(self, wait_running: Callable[[], Awaitable[object]]) -> None:
        """Keep reporting which of the watched directories have files, because the node can fail any time."""
        while True:
            await wait_running()
            await self.report_files()
            await self._context.clock.sleep(FILES_INTERVAL)

    async def report_files(self) -> None:
        with suppress(EngineError, InvalidTaskError, TemplateError):
            found = await self._scan()
            filled = {*self._recorder.record.status.filled_mounts} - found.keys()
            filled.update(source for source, (_, has_files) in found.items() if has_files)
            if not self._recorder.record.state.is_terminal:
                self._recorder.report_filled_mounts(tuple(sorted(filled)))

    async def _scan(self) -> dict[str, tuple[str, bool]]:
        """Return each watched directory that responds, with its path and whether it has files."""
        mounts, found = self._context.host_mounts, {}
        if mounts is not None and (watched := self._recorder.task.watched_directories):
            for mount, path in await self._find_paths():
                with suppress(TimeoutError):
                    async with self._context.clock.timeout(FILESYSTEM_TIMEOUT):
                        if (
                            mount.source in watched
                            and (has_files := await mounts.has_files(path)) is not None
                        ):
                            found[mount.source] = path, has_files
        return found

    async def _check_image_volumes(self) -> MountWait | None:
        """A database doesn't start empty because its new image has dropped or moved its VOLUME."""
        task, record, context = self._recorder.task, self._recorder.record, self._context
        if not task.guarded_targets or record.container_id:
            return None
        image = task.spec.container.image
        if record.image:
            image = await context.images.resolve_reference(record.image, image)
        declared = await context.images.get_volumes(record.image, image)
        for target, name in find_dropped_volumes(task, declared).items():
            if context.has_files is None or await context.has_files(name):
                return MountWait(path=target, dropped=name)
        return None

    @asynccontextmanager
    async def hold_slot(self, slots: EngineSlots) -> AsyncIterator[None]:
        """Wait for a slot for an engine call that mounts the task's storage. Call `is_open` first."""
        if not self._remote:
            async with slots.hold(()):
                yield
            return
        # Templates aren't expanded, because the volumes of a service's replicas share a server.
        sources = tuple(mount.source for mount in self._recorder.task.spec.container.mounts)
        async with self._reporting_delay(), slots.hold(sources):
            yield

    @asynccontextmanager
    async def _reporting_delay(self) -> AsyncIterator[None]:
        async def report() -> None:
            await self._context.clock.sleep(REMOTE_REPORT_DELAY)
            self._recorder.report_mount_wait(MountWait(path="", remote=tuple(sorted(self._remote))))

        try:
            async with scoped_task(report()):
                yield
        finally:
            self._recorder.report_mount_wait(None)

    async def _check(self, mounts: HostMounts, mount: Mount, path: str) -> MountWait | None:
        """A read-only path has no data to lose, so it only has to respond."""
        is_written = not mount.read_only
        share = self._recorder.task.expected_shares.get(mount.source, "") if is_written else ""
        is_opaque = mount.source in self._recorder.record.status.opaque_mounts
        try:
            async with self._context.clock.timeout(FILESYSTEM_TIMEOUT):
                found = await mounts.check(path, remember=is_written, share=share)
            wait = None
            if found.absent and is_written:
                wait = MountWait(path=path, absent=found.absent, is_covered=found.is_covered)
            share, is_opaque = share if found.absent else found.share, found.is_opaque
        except TimeoutError:
            wait = MountWait(path=path)
        if share:
            self._remote.add(mount.source)
        if is_written:  # a task that is replaced while it waits passes the share on
            self._recorder.report_share(mount.source, share, is_opaque=is_opaque)
        return wait

    async def remember_running(self) -> None:
        """Record the mounts of a task that an earlier version has started."""
        if (mounts := self._context.host_mounts) is None:
            return
        with suppress(EngineError, InvalidTaskError, TemplateError):
            for mount, path in await self._find_paths():
                if not mount.read_only:
                    await self._check(mounts, mount, path)

    async def _find_paths(self) -> Sequence[tuple[Mount, str]]:
        """Return the mounts of host paths, each with its path."""
        if self._paths is None:
            mounts = expand_container_spec(self._recorder.task, self._context.host).mounts
            self._paths = [(mount, path) for mount in mounts if (path := await self._find_path(mount))]
        return self._paths

    async def _find_path(self, mount: Mount) -> str:
        """A volume that exists keeps its own options, whatever the service asks for."""
        engine = self._context.engine
        if mount.type != "volume" or (not mount.source and mount.driver is None):
            return get_host_path(mount)
        if is_local_volume(mount) and not await engine.is_volume_remote(mount.source):
            return ""
        self._remote.add(mount.source or f"at {mount.target}")
        # A plugin, or Docker before 23, asks the volume's server even for this.
        async with self._reporting_delay():
            options = await engine.get_volume_options(mount.source) if mount.source else None
        return get_host_path(mount) if options is None else get_bound_path(options)
