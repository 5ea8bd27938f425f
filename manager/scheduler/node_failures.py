"""Tracking of recent task failures per template and node.

The scheduler deprioritizes nodes with repeated failures. The history is held only in the leader's memory and
uses its clock. A rejected task (missing image or path, port in use) counts as several failures, so that the
next attempt goes to another node.
"""

from collections.abc import Iterable
from typing import NamedTuple

from manager.scheduler.spread import FAILURE_THRESHOLD
from manager.store.indexes import TemplateKey
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.states import TaskState

WINDOW_SECONDS = 300.0


class FailureTracker:
    def __init__(self) -> None:
        self._failures: dict[Id, _Failure] = {}
        """Failures by task ID, oldest first."""

    def observe(self, snapshot: Snapshot, task_ids: Iterable[Id], at: float) -> None:
        """Record new failures among the changed tasks."""
        for task_id in task_ids:
            task = snapshot.tasks.get(task_id)
            # A failed task can change again. Count it only once.
            if task is None or not task.node_id or task_id in self._failures:
                continue
            if task.state in (TaskState.FAILED, TaskState.REJECTED):
                template = (task.service_id, task.template_version)
                # The node would reject the next task for the same reason.
                weight = FAILURE_THRESHOLD if task.was_rejected else 1
                self._failures[task_id] = _Failure(at, template, task.node_id, weight)

    def count_recent(self, at: float) -> dict[TemplateKey, dict[Id, int]]:
        """Return the weighted failure counts within the window, by template and then node."""
        self._expire(at - WINDOW_SECONDS)
        counts: dict[TemplateKey, dict[Id, int]] = {}
        for failure in self._failures.values():
            by_node = counts.setdefault(failure.template, {})
            by_node[failure.node_id] = by_node.get(failure.node_id, 0) + failure.weight
        return counts

    def _expire(self, cutoff: float) -> None:
        for task_id, failure in list(self._failures.items()):
            # Entries are in chronological order, so the rest are newer.
            if failure.at > cutoff:
                break
            del self._failures[task_id]


class _Failure(NamedTuple):
    at: float
    template: TemplateKey
    node_id: Id
    weight: int
