"""Counts each slot's restarts and kills for memory, for Prometheus.

The store can't answer that: it prunes old tasks, and an update resets a task's `restarts`. Each manager
therefore counts the changes that it sees while its daemon runs.
"""

from collections import Counter
from operator import attrgetter

from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task
from shoal_common.api.services.exit_reasons import ENDED_OUT_OF_MEMORY


class ReplicaCounters:
    def __init__(self, since: int) -> None:
        """Changes before the wall-clock time `since` don't count: a manager replays them at startup."""
        self.restarts = Counter[Slot]()
        self.oom_kills = Counter[Slot]()
        self._since = since
        self._previous: Snapshot | None = None

    def observe(self, snapshot: Snapshot) -> None:
        """Count what has happened since the previous call."""
        before, self._previous = self._previous, snapshot
        if before is None:
            return
        changes = snapshot.changes_since(before)
        task_ids = {*before.tasks, *snapshot.tasks} if changes is None else changes.tasks
        created: dict[Slot, list[Task]] = {}
        for task_id in task_ids:
            old, task = before.tasks.get(task_id), snapshot.tasks.get(task_id)
            if task is None:
                if old is not None and not snapshot.tasks_of_slot(*slot_of(old)):
                    del self.restarts[slot_of(old)], self.oom_kills[slot_of(old)]
            elif task.updated_at >= self._since:
                if (kills := _count_oom_kills(task) - _count_oom_kills(old)) > 0:
                    self.oom_kills[slot_of(task)] += kills
                if old is None and task.restarts and task.created_at >= self._since:
                    created.setdefault(slot_of(task), []).append(task)
        for slot, tasks in created.items():
            # A restart increments its predecessor's number, whereas a move keeps it.
            known = {
                task.restarts for task in before.tasks_of_slot(*slot) if task.is_desired or task.is_reserve
            }
            for task in sorted(tasks, key=attrgetter("created_at")):
                self.restarts[slot] += task.restarts - max(
                    (n for n in known if n <= task.restarts), default=0
                )
                known.add(task.restarts)


def _count_oom_kills(task: Task | None) -> int:
    return 0 if task is None else task.status.oom_kills + (task.end_cause == ENDED_OUT_OF_MEMORY)
