"""Container exit handling: records the exit status, drains the log, and releases the shim and addresses."""

import asyncio
import logging
from collections.abc import Callable, Collection
from pathlib import Path
from weakref import WeakValueDictionary

from msgspec.structs import replace

from worker.engines.cgroups import parse_cgroup_mounts, was_oom_killed
from worker.engines.containerd.logs.task_logs import TaskLogs
from worker.engines.containerd.messages import STOPPED
from worker.engines.containerd.networks import ContainerdNetworks
from worker.engines.containerd.run_records import RunRecordStore
from worker.engines.containerd.tasks import TaskService
from worker.engines.containerd.volumes import LocalVolumeDriver
from worker.interfaces import EngineError, EngineUnavailable

_log = logging.getLogger(__name__)


class ExitHandler:
    """Finalizes exited containers and removes their resources."""

    def __init__(
        self,
        tasks: TaskService,
        run_records: RunRecordStore,
        logs: TaskLogs,
        networks: ContainerdNetworks,
        volumes: LocalVolumeDriver,
    ) -> None:
        self._tasks = tasks
        self._run_records = run_records
        self._logs = logs
        self._networks = networks
        self._volumes = volumes
        self._cgroup_mounts = parse_cgroup_mounts(Path("/proc/self/mountinfo").read_text())
        # Weak references keep locks from accumulating for every container that ever ran.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def finalize(self, container_id: str, exit_code: int, *, cgroup_parent: str) -> None:
        """Record a container's exit and release its resources.

        Idempotent: several callers may observe the same exit, and only the first has an effect.
        """
        lock = self._locks.setdefault(container_id, asyncio.Lock())
        async with lock:
            run = self._run_records.read(container_id)
            # Already finalized or removed.
            if run is None or run.settled:
                return
            if run.exit_code is None:
                # Record the status before containerd discards it, while the cgroup still exists.
                out_of_memory = run.oom_killed or was_oom_killed(
                    self._cgroup_mounts, f"{cgroup_parent}/{container_id}"
                )
                run = replace(run, exit_code=exit_code, oom_killed=out_of_memory)
                self._run_records.update(container_id, run)
            try:
                await self._delete_stopped_task(container_id)
                await self._logs.finish(container_id)
                await self._networks.release(container_id)  # frees its addresses for reuse
            # Leave the exit unfinalized, so that it is retried when containerd is back.
            except EngineUnavailable:
                raise
            except EngineError as error:
                _log.warning("cannot clean up exited container %s: %s", container_id, error)
            if (latest := self._run_records.read(container_id)) is not None:  # None if removed concurrently
                self._run_records.update(container_id, replace(latest, settled=True))

    async def _delete_stopped_task(self, container_id: str) -> None:
        """Delete the task if it is stopped, which makes the shim flush its remaining output."""
        process = await self._tasks.get_process(container_id)
        if process is not None and process.status == STOPPED:
            await self._tasks.delete(container_id)

    async def remove_incomplete(self, get_creating: Callable[[], Collection[str]]) -> None:
        """Clean up containers whose creation or removal was interrupted by a daemon crash.

        `get_creating` returns the IDs of containers whose creation is in progress.
        """
        candidates = {
            *await self._tasks.list_sandbox_ids(),
            *self._run_records.list_containers(),
            *self._networks.addresses.list_containers(),
        }
        # read before listing, so that a creation that just finished is in one of the sets
        creating = frozenset(get_creating())
        for container_id in sorted(candidates - creating - set(await self._tasks.list_container_ids())):
            await self.remove(container_id)

    async def remove(self, container_id: str) -> None:
        """Remove whichever of the container's resources still exist."""
        await self._tasks.remove(container_id)
        await self._logs.remove(container_id)
        await self._networks.release(container_id)
        await asyncio.to_thread(self._volumes.unmount_unused)
