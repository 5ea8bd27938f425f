"""Pool of shared shims. A shim per task would cost 18 MiB each and a fifth of the start time.

A task runs in the shim of the sandbox named in its record. Each shared shim is therefore kept alive by a
placeholder container, whose task is created and killed but never started or deleted.

containerd 2 cannot share a shim started by 1.7: it leaks a new shim for each task instead. A shim therefore
only gets tasks from the containerd version that started it, and is otherwise removed with its last task.
"""

import asyncio
import signal
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import run_shielded
from shoal_common.aio.watched_value import WatchedValue
from worker.engines.containerd.tasks import Stdio, TaskService
from worker.interfaces import EngineError

SHIM_LABEL = "shoal.shim"
"""Marks a placeholder container. The value is the containerd version that started its shim."""
_PLACEHOLDER_BINARY = "keeper"
"""The placeholder's executable, which is never run."""
_RETRY_DELAY = 1.0
"""Seconds to wait after failing to create a shim."""


class ShimPool:
    """Maintains the shared shims and assigns tasks to them."""

    def __init__(
        self,
        tasks: TaskService,
        directory: Path,
        clock: Clock,
        *,
        max_shims: int,
        generate_id: Callable[[], str],
    ) -> None:
        """`max_shims` limits the pool size; 0 gives each task a dedicated shim.

        It is normally twice the CPU count, because a shim creates only one task at a time.
        """
        self._tasks = tasks
        self._clock = clock
        self._root = directory / "rootfs"
        self._max_shims = max_shims
        self._generate_id = generate_id
        self._placeholders: list[str] | None = None
        """IDs of the usable placeholders, or None before the first discovery."""
        self._draining: frozenset[str] = frozenset()
        """Placeholders that get no new tasks, because containerd's version changed or sharing was disabled.
        Their existing tasks keep running.
        """
        self._version = ""
        self._changed = WatchedValue[None](None)
        self._round_robin_index = 0
        self._in_flight = 0
        """Number of tasks currently being created."""
        self._target_size = -(-max_shims // 2)
        """Starts at half the maximum to save memory, and grows with the number of concurrent task creations.
        """
        self._lock = asyncio.Lock()
        self.creating: frozenset[str] = frozenset()
        """The placeholder being created, which cleanup must skip."""

    async def run(self) -> None:
        """Keep the pool filled until canceled, so that tasks do not wait for a shim."""
        while True:
            revision = self._changed.revision
            try:
                await self.fill()
            except EngineError, OSError:  # containerd is down or the disk is full
                await self._clock.sleep(_RETRY_DELAY)
                continue
            await self._changed.wait_change(revision)

    async def fill(self) -> None:
        """Add shims until the pool reaches its target size."""
        while len(self._placeholders or ()) < self._target_size:
            await self._add()

    @contextmanager
    def track_creation(self) -> Iterator[None]:
        """Count a task creation for the duration of the block, and raise the target size if needed."""
        self._in_flight += 1
        if self._target_size < min(self._in_flight, self._max_shims):
            self._target_size = self._in_flight
            self._changed.set(None)
        try:
            yield
        finally:
            self._in_flight -= 1

    async def choose(self) -> str:
        """Return the placeholder whose shim the next task shares, or an empty string for a dedicated shim."""
        if not self._max_shims:
            return ""
        while not self._placeholders:
            await self._add()
        self._round_robin_index += 1
        # Round-robin, because a shim creates only one task at a time.
        return self._placeholders[self._round_robin_index % min(self._max_shims, len(self._placeholders))]

    async def _add(self) -> None:
        """Add a shim if the pool is below its target size."""
        async with self._lock:
            placeholders = (
                await self._discover_placeholders() if self._placeholders is None else self._placeholders
            )
            if len(placeholders) < self._target_size:
                placeholders.append(await self._create_placeholder())

    def is_placeholder(self, container_id: str) -> bool:
        return container_id in self._draining or container_id in (self._placeholders or ())

    async def adopt(self) -> None:
        """Adopt the placeholders of a previous daemon. Any whose shim has died are removed and later
        replaced.
        """
        async with self._lock:
            await self._discover_placeholders()

    async def _discover_placeholders(self) -> list[str]:
        """List the placeholders in containerd, remove dead ones, and return those that accept new tasks."""
        records, self._version = (
            await self._tasks.list_by_label(SHIM_LABEL),
            await self._tasks.fetch_version(),
        )
        task_ids = (await self._tasks.list_processes()).keys() if records else ()
        for placeholder_id in sorted(records.keys() - task_ids):
            await self._tasks.remove(placeholder_id)
        live_ids = records.keys() & task_ids
        self._placeholders = sorted(
            container_id
            for container_id in live_ids
            if self._max_shims and records[container_id].labels[SHIM_LABEL] == self._version
        )
        self._draining = frozenset(live_ids).difference(self._placeholders)
        await self._remove_drained()
        self._changed.set(None)
        return self._placeholders

    async def prune(self) -> None:
        """Remove draining shims that have no tasks left. Called after each task removal."""
        if self._draining:
            async with self._lock:
                await self._remove_drained()

    async def _remove_drained(self) -> None:
        """Remove draining shims that have no tasks left. The caller holds the lock."""
        for placeholder_id in sorted(
            self._draining - await self._tasks.list_shims_in_use() if self._draining else ()
        ):
            await self._tasks.remove(placeholder_id)
            self._draining -= {placeholder_id}

    async def _create_placeholder(self) -> str:
        """Create a placeholder container and return its ID."""
        placeholder_id = self._generate_id()
        self.creating = frozenset({placeholder_id})
        self._root.mkdir(parents=True, exist_ok=True, mode=0o711)
        # runc checks that the executable exists when it creates the task.
        (self._root / _PLACEHOLDER_BINARY).touch(mode=0o755)
        try:
            await self._tasks.create(
                # The process never runs, so it needs no snapshot.
                placeholder_id,
                build_placeholder_spec(placeholder_id, self._root),
                has_snapshot=False,
                labels={SHIM_LABEL: self._version},
            )
            await self._tasks.ensure_task(placeholder_id, Stdio(), has_snapshot=False)
            # The shim stays alive until the task is deleted, even after the process exits.
            await self._tasks.kill(placeholder_id, signal.SIGKILL)
        except BaseException:
            # Creation is retried every second while the runtime fails, so nothing may leak.
            await run_shielded(self._tasks.remove(placeholder_id))
            raise
        finally:
            self.creating = frozenset()
        return placeholder_id


def build_placeholder_spec(placeholder_id: str, root: Path) -> Mapping[str, object]:
    """Return the minimal OCI spec that runc accepts."""
    return {
        "ociVersion": "1.0.2",
        "process": {"args": [f"/{_PLACEHOLDER_BINARY}"], "cwd": "/", "user": {"uid": 0, "gid": 0}},
        "root": {"path": str(root)},
        "mounts": [{"destination": "/proc", "type": "proc", "source": "proc"}],
        "linux": {
            "cgroupsPath": f"/shoal/{placeholder_id}",
            "namespaces": [{"type": "mount"}, {"type": "pid"}],
        },
    }
