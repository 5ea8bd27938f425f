"""Scheduler controller: queues pending tasks and decides when to retry unschedulable ones.

Runs on the leader; see manager/loops/leader_loop.py.
"""

from collections.abc import Iterable, Sequence
from itertools import islice

from msgspec.structs import replace

from manager.data.directories import settles_directory
from manager.loops.leader_loop import NEVER, Proposal, StoreDelta
from manager.scheduler.feasibility_cache import FeasibilityCache
from manager.scheduler.node_failures import FailureTracker
from manager.scheduler.plan import schedule_tasks
from manager.scheduler.requirements import build_requirements
from manager.scheduler.restart_claims import has_claim
from manager.store.indexes import TemplateKey, slot_of
from manager.store.snapshot import Changes, Snapshot
from manager.store.usage import holds_resources
from shoal_common.aio.clock import Clock
from shoal_common.api.changes import Change, TaskChange
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState

PendingTaskKey = tuple[TemplateKey, Id]
"""Queue key of a pending task: (template key, task ID)."""


class Scheduler:
    name = "scheduler"
    next_deadline = NEVER

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._pending: dict[TemplateKey, dict[Id, None]] = {}
        """Pending task IDs by template.

        Batching by template lets tasks share a single pass over the nodes.
        """
        self._unschedulable: dict[Id, TemplateKey] = {}
        """Tasks for which no node is currently feasible."""
        self._retry_queue: dict[Id, TemplateKey] = {}
        """Previously unschedulable tasks, retried once `_pending` is empty."""
        self._claims: dict[Id, Task] = {}
        """Exited tasks whose resources are kept for their replacements."""
        self._failures = FailureTracker()
        self._feasibility_cache: FeasibilityCache | None = None

    @property
    def tables(self) -> tuple[str, ...]:
        tables = ("tasks", "nodes", "volumes", "copies", "cluster")
        return (*tables, "services", "claims") if self._unschedulable else tables

    def on_change(self, snapshot: Snapshot, delta: StoreDelta | None) -> None:
        if delta is None:
            return
        changed = delta.changes.tasks
        self._failures.observe(snapshot, sorted(changed), self._clock.monotonic())
        # Skip unschedulable tasks: recording their error modifies them but does not warrant a retry.
        self.enqueue(filter_pending_tasks(snapshot, sorted(changed - self._unschedulable.keys())))
        is_released = self._release_claims(snapshot)
        self._record_claims(snapshot, delta)
        if self._unschedulable and (
            is_released or may_affect_pending_tasks(snapshot, delta.before, delta.changes)
        ):
            self._retry_unschedulable(snapshot, changed)

    def _record_claims(self, snapshot: Snapshot, delta: StoreDelta) -> None:
        for task_id in delta.changes.tasks:
            old, task = delta.before.tasks.get(task_id), snapshot.tasks.get(task_id)
            if old is None or task is None or not holds_resources(old) or not has_claim(snapshot, task):
                continue
            if build_requirements(snapshot.template_of(task)).consumes_capacity:
                self._claims[task_id] = task

    def _release_claims(self, snapshot: Snapshot) -> bool:
        """Drop the claims that have ended. Return True if there were any."""
        count = len(self._claims)
        for task in list(self._claims.values()):
            # With a history limit of 1, the task is deleted as soon as it has a replacement.
            current = snapshot.tasks.get(task.id) or replace(task, desired_state=TaskState.REMOVE)
            has_template = (task.service_id, task.template_version) in snapshot.templates
            if not has_template or not has_claim(snapshot, current):
                del self._claims[task.id]
        return len(self._claims) < count

    def _retry_unschedulable(self, snapshot: Snapshot, changed: Iterable[Id]) -> None:
        """Requeue the unschedulable tasks.

        Tasks whose slot just freed capacity go first. Otherwise, a rolling update would lose that capacity to
        tasks that were already pending.
        """
        vacated_slots = set()
        for task_id in changed:
            task = snapshot.tasks.get(task_id)
            if task is not None and task.state.is_terminal:
                vacated_slots.add(slot_of(task))
        for task_id, template in self._unschedulable.items():
            task = snapshot.tasks.get(task_id)
            if task is not None and slot_of(task) in vacated_slots:
                self.enqueue([(template, task_id)])
            else:
                self._retry_queue[task_id] = template
        self._unschedulable = {}

    def resync(self, snapshot: Snapshot) -> None:
        # Retry everything, in case a change that freed capacity was missed.
        self._release_claims(snapshot)
        self._unschedulable.clear()
        self.enqueue(filter_pending_tasks(snapshot, sorted(snapshot.tasks_by_state(TaskState.PENDING))))

    def enqueue(self, keys: Iterable[PendingTaskKey]) -> None:
        for template, task_id in keys:
            self._pending.setdefault(template, {})[task_id] = None

    def dequeue(self, limit: int) -> list[PendingTaskKey]:
        """Dequeue the next batch of tasks, grouped by template."""
        # Retries have the lowest priority.
        if not self._pending:
            retries, self._retry_queue = self._retry_queue, {}
            self.enqueue((template, task_id) for task_id, template in retries.items())
        batch: list[PendingTaskKey] = []
        for template in list(self._pending):
            if len(batch) >= limit:
                break
            tasks = self._pending[template]
            # Copy, because the loop deletes from `tasks`.
            for task_id in list(islice(tasks, limit - len(batch))):
                del tasks[task_id]
                batch.append((template, task_id))
            if not tasks:
                del self._pending[template]
        return batch

    def plan(self, snapshot: Snapshot, keys: Sequence[PendingTaskKey]) -> Proposal:
        self._feasibility_cache = FeasibilityCache.for_snapshot(snapshot, self._feasibility_cache)
        templates = {task_id: template for template, task_id in keys}
        failures = self._failures.count_recent(self._clock.monotonic())
        result = schedule_tasks(
            snapshot,
            templates,
            feasibility_cache=self._feasibility_cache,
            failures=failures,
            claims=self._claims.values(),
        )
        for task_id in result.unschedulable:
            self._unschedulable[task_id] = templates[task_id]
        self.enqueue((templates[task_id], task_id) for task_id in result.deferred)
        # Tasks that wait for a silent node hold its room only within a pass, so their reasons depend on
        # which of them share one. A resync that changes only those has missed nothing.
        is_rewording = self._feasibility_cache.silent and all(map(_leaves_pending, result.changes))
        return Proposal(result.changes, is_missed=False if is_rewording else None)


def _leaves_pending(change: Change) -> bool:
    status = change.status if isinstance(change, TaskChange) else None
    return isinstance(status, TaskStatus) and status.state is TaskState.PENDING


def filter_pending_tasks(snapshot: Snapshot, task_ids: Iterable[Id]) -> Iterable[PendingTaskKey]:
    """Yield the queue keys of the given tasks that are pending."""
    for task_id in task_ids:
        task = snapshot.tasks.get(task_id)
        if task is not None and task.state is TaskState.PENDING:
            yield (task.service_id, task.template_version), task_id


def may_affect_pending_tasks(snapshot: Snapshot, previous: Snapshot, changes: Changes) -> bool:
    """Return True if something changed that a pending task may be waiting for."""
    if (
        changes.nodes
        or changes.volumes
        or changes.copies
        or changes.claims
        or snapshot.cluster_restore != previous.cluster_restore
        or snapshot.settings != previous.settings
    ):
        return True
    # A service's current specification decides whether its older tasks are pinned too.
    for service_id in changes.services:
        before, service = previous.services.get(service_id), snapshot.services.get(service_id)
        if before is not None and (service is None or service.spec_version != before.spec_version):
            return True
    for task_id in changes.tasks:
        old, task = previous.tasks.get(task_id), snapshot.tasks.get(task_id)
        if old is None:
            continue
        # Even an unassigned task may have had room kept for it, on the node that has its data.
        if task is None or task.state.is_terminal or task.desired_state is not old.desired_state:
            return True
        if task.node_id != old.node_id:
            return True  # it frees nothing, but can change the reason that a pending task gives
        if old.node_id and settles_directory(snapshot, old, task):
            return True
    return False
