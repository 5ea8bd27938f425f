"""Holds a task back while the disk or share that held one of its writable host paths isn't mounted.

The task waits instead of failing, so that it starts when the mount is back, whatever its restart policy.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from shoal_common.aio.supervise import wait_first
from shoal_common.api.reports import MountWait
from shoal_common.api.services.templates import TemplateError
from shoal_common.api.specs import Mount
from shoal_common.api.storage.volume_options import get_bound_path, get_host_path
from worker.interfaces import EngineError, HostMounts
from worker.tasks.container_plan import InvalidTaskError, expand_container_spec
from worker.tasks.context import RunnerContext
from worker.tasks.recorder import TaskRecorder
from worker.volumes.host_paths import FILESYSTEM_TIMEOUT

POLL_INTERVAL = 1.0
"""In seconds."""


class MountGate:
    def __init__(self, recorder: TaskRecorder, context: RunnerContext) -> None:
        self._recorder = recorder
        self._context = context
        self._paths: Mapping[str, str] | None = None

    async def is_open(self, wait_stop_requested: Callable[[], Awaitable[None]]) -> bool:
        """Return True if the task may use its host paths. Otherwise, report why, and pause before a retry.

        Raises EngineError, InvalidTaskError or TemplateError.
        """
        mounts, clock = self._context.host_mounts, self._context.clock
        if mounts is None or not self._recorder.task.spec.container.mounts:
            return True
        for source, path in (await self._find_paths()).items():
            if (wait := await self._check(mounts, source, path)) is not None:
                self._recorder.report_mount_wait(wait)
                await wait_first(wait_stop_requested, lambda: clock.sleep(POLL_INTERVAL))
                return False
        self._recorder.report_mount_wait(None)
        return True

    async def _check(self, mounts: HostMounts, source: str, path: str) -> MountWait | None:
        share = self._recorder.task.expected_shares.get(source, "")
        try:
            async with self._context.clock.timeout(FILESYSTEM_TIMEOUT):
                mount = await mounts.check(path, remember=True, share=share)
            wait = MountWait(path=path, absent=mount.absent) if mount.absent else None
            share = share if mount.absent else mount.share
        except TimeoutError:
            wait = MountWait(path=path)
        # A task that is replaced while it waits passes the share on.
        self._recorder.report_share(source, share)
        return wait

    async def remember_running(self) -> None:
        """Record the mounts of a task that an earlier version has started."""
        if (mounts := self._context.host_mounts) is None:
            return
        with suppress(EngineError, InvalidTaskError, TemplateError):
            for source, path in (await self._find_paths()).items():
                await self._check(mounts, source, path)

    async def _find_paths(self) -> Mapping[str, str]:
        """Return the writable host paths, by the source of their mounts."""
        if self._paths is None:
            mounts = expand_container_spec(self._recorder.task, self._context.host).mounts
            paths = {mount.source: await self._find_path(mount) for mount in mounts if not mount.read_only}
            self._paths = {source: path for source, path in paths.items() if path}
        return self._paths

    async def _find_path(self, mount: Mount) -> str:
        """A volume that exists keeps its own options, whatever the service asks for."""
        if mount.type == "volume" and mount.source:
            options = await self._context.engine.get_volume_options(mount.source)
            if options is not None:
                return get_bound_path(options)
        return get_host_path(mount)
