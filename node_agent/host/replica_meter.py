"""Resource usage by replica, for Prometheus.

Tasks are replaced and can overlap, so a series per task would start anew after every crash. The tasks of a
slot are added up instead, and its CPU time includes that of its earlier tasks on this node.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.ids import Id

RETENTION = 600.0
"""Seconds for which a slot's CPU time is remembered after it has left. A crashing replica often returns."""

Replica = tuple[str, str]
"""The two parts of a task's name: its service, and its slot number or, in a global service, its node ID."""


class ReplicaUsage(NamedTuple):
    cpu_time: int
    """In nanoseconds."""
    memory: int
    memory_limit: int
    """0 if there is none."""


class ReplicaMeter:
    def __init__(self, get_tasks: Callable[[], Iterable[tuple[AssignedTask, int]]], clock: Clock) -> None:
        """`get_tasks` returns each live task, and the wall-clock time at which it began to run, or 0."""
        self._get_tasks = get_tasks
        self._clock = clock
        self._started_at = clock.wall()
        self._task_times: dict[Id, int] = {}
        self._replica_times: dict[Replica, tuple[int, float]] = {}
        """Each replica's CPU time, and when it last had a task here."""
        self.usage: Mapping[Replica, ReplicaUsage] = {}

    def record(self, readings: Mapping[Id, tuple[int, int]]) -> None:
        """Update `usage` from the total CPU time and the memory of each running task."""
        now, previous = self._clock.monotonic(), self._task_times
        self._task_times = {}
        replicas: dict[Replica, list[AssignedTask]] = {}
        for task, running_since in self._get_tasks():
            replica = task.service_name, str(task.slot or task.node_id)
            replicas.setdefault(replica, []).append(task)
            total = self._replica_times.get(replica, (0, now))[0]
            if task.id in readings:
                used = self._task_times[task.id] = readings[task.id][0]
                # Prometheus has seen an adopted task's time, and would count it again after the reset.
                is_adopted = 0 < running_since < self._started_at
                total += max(0, used - previous.get(task.id, used if is_adopted else 0))
            elif task.id in previous:
                self._task_times[task.id] = previous[task.id]
            self._replica_times[replica] = total, now
        self._replica_times = {
            replica: entry for replica, entry in self._replica_times.items() if now - entry[1] < RETENTION
        }
        self.usage = {
            replica: _add_up(self._replica_times[replica][0], tasks, readings)
            for replica, tasks in replicas.items()
        }


def _add_up(cpu_time: int, tasks: list[AssignedTask], readings: Mapping[Id, tuple[int, int]]) -> ReplicaUsage:
    """A task that only waits to start must not double the limit."""
    running = [task for task in tasks if task.id in readings]
    limits = [_get_memory_limit(task) for task in running or tasks[-1:]]
    memory = sum(readings[task.id][1] for task in running)
    return ReplicaUsage(cpu_time, memory, sum(limits) if all(limits) else 0)


def _get_memory_limit(task: AssignedTask) -> int:
    resources = task.spec.resources
    return resources.limits.memory_bytes if resources and resources.limits else 0
