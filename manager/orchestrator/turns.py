"""The order in which tasks leave a node that is drained or no longer satisfies their constraints. Pure.

The last serving replica of several waits for another. A drain also lets running jobs finish, and stops
dependents before their dependencies. A reserve that clients rely on waits for a task that can take its place.

A task that waits for its turn is not evicted yet, so no other rule needs to know about it. It waits only for
tasks that can make progress without it, which rules out a deadlock.
"""

from collections.abc import Collection

from manager.data.volumes import is_awaiting_volume_move
from manager.orchestrator.decisions import Wait, WaitReason
from manager.queries.availability.disruption import find_budget, is_forced_drain
from manager.queries.availability.reserves import is_relied_on
from manager.queries.availability.serving import is_serving
from manager.queries.lifecycle.deadlines import is_job
from manager.queries.lifecycle.drift import is_task_unreachable, is_task_unschedulable, may_be_running
from manager.queries.lifecycle.evictions import (
    find_dependent_services,
    get_owner,
    get_time_left,
    is_drained,
    is_staying,
    must_leave,
    should_move_start_first,
)
from manager.queries.nodes.maintenance import get_node_reboot
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.specs import replica_count
from shoal_common.api.states import TaskState


class Turns:
    """Answers whether a task waits for others before it leaves. Remembers the answers that tasks share."""

    def __init__(self, snapshot: Snapshot, at: int) -> None:
        self._snapshot = snapshot
        self._at = at
        self._last_replicas: dict[Id, Task | None] = {}
        self._dependent_services: dict[Id, set[Id]] = {}
        self._dependent_tasks: dict[tuple[Id, Id], list[Task]] = {}

    def find_wait(self, task: Task) -> Wait | None:
        """Return what a task that must leave its node is waiting for, or None if it is its turn."""
        snapshot = self._snapshot
        main = snapshot.tasks.get(task.main_task_id, task) if task.main_task_id else task
        if not self._may_wait(main):
            return None
        if main.is_reserve:
            return (
                Wait(task, WaitReason.RESERVE)
                if main.slot and should_move_start_first(snapshot, main)
                else None
            )
        if self._follows_drain_order(main) and is_job(snapshot, snapshot.services[main.service_id]):
            return Wait(task, WaitReason.JOB)
        if dependents := self._list_dependents(main):
            name = snapshot.template_of(dependents[0]).service_name
            return Wait(task, WaitReason.DEPENDENT, f"waiting for {name} to stop")
        return Wait(task, WaitReason.REPLICA) if self._is_last_replica(main) else None

    def _may_wait(self, task: Task) -> bool:
        return (
            TaskState.STARTING <= task.state <= TaskState.RUNNING
            and must_leave(self._snapshot, task)
            and (task.is_desired or is_relied_on(self._snapshot, task))
            and get_time_left(self._snapshot, task, self._at) > 0
        )

    def _follows_drain_order(self, task: Task) -> bool:
        """A hung engine stops no task and reports no exit, and a reboot is the way out of that."""
        is_hung = self._snapshot.nodes[task.node_id].description.engine_unavailable
        return is_drained(self._snapshot, task.node_id) and not (
            is_hung and get_node_reboot(self._snapshot, task.node_id)
        )

    def _is_last_replica(self, task: Task) -> bool:
        """Return True if the task keeps its service available until another replica is ready."""
        snapshot, service_id = self._snapshot, task.service_id
        if service_id not in self._last_replicas:
            last = find_last_replica(snapshot, service_id)
            is_awaited = last is not None and _expects_other_replica(snapshot, last)
            self._last_replicas[service_id] = last if is_awaited else None
        return (
            self._last_replicas[service_id] == task
            and self._may_wait(task)
            and not (should_move_start_first(snapshot, task) or is_awaiting_volume_move(snapshot, task))
        )

    def _list_dependents(self, task: Task) -> list[Task]:
        """Return the tasks on a drained node that must stop before this one.

        A dependency that doesn't serve is of no use to them, and their replacements may be waiting for it.
        """
        snapshot, key = self._snapshot, (task.service_id, task.node_id)
        if not (task.is_ready and self._may_wait(task) and self._follows_drain_order(task)):
            return []
        if key not in self._dependent_tasks:
            owner = get_owner(snapshot, task.service_id)
            dependents = self._find_dependent_services(owner)
            self._dependent_tasks[key] = [
                other
                for _, other in (sorted(snapshot.tasks_on(task.node_id).items()) if dependents else ())
                if may_be_running(snapshot, other)
                and (other_owner := get_owner(snapshot, other.service_id)) in dependents
                and owner not in self._find_dependent_services(other_owner)  # a cycle has no order
                and not is_staying(snapshot, snapshot.tasks.get(other.main_task_id, other))
            ]
        return self._dependent_tasks[key]

    def has_waiting_task(self, group: Collection[Task]) -> bool:
        """Return True if tasks that stop together, because they share volumes, must wait for a dependent.

        A dependent that waits in turn doesn't count, because it may be waiting for a task of the group.
        """
        return any(
            dependent not in group and not (dependent.main_task_id or self._list_dependents(dependent))
            for task in group
            for dependent in self._list_dependents(task)
        )

    def _find_dependent_services(self, owner: Id) -> set[Id]:
        if owner not in self._dependent_services:
            self._dependent_services[owner] = find_dependent_services(self._snapshot, owner)
        return self._dependent_services[owner]


def find_last_replica(snapshot: Snapshot, service_id: Id) -> Task | None:
    """If all serving tasks of a service with several replicas must leave, return the one that goes last.

    Stateful services, and those whose disruption budget keeps a replica available, have their own order.
    """
    service = snapshot.services.get(service_id)
    if service is None or service.spec.mode.replicated is None or replica_count(service.spec) < 2:
        return None
    serving = []
    for task in snapshot.select_tasks(service_id, lambda task: task.is_desired and task.is_ready):
        if is_serving(snapshot, task):
            if not must_leave(snapshot, task):
                return None
            serving.append(task)
    budget = find_budget(snapshot, service)
    if service.extensions.stateful or (budget is not None and budget.limit < replica_count(service.spec)):
        return None

    def rank(task: Task) -> tuple[bool, bool, int]:
        """A move that has begun continues, and a forced drain waits for nothing."""
        is_alone = sum(other.is_desired for other in snapshot.tasks_of_slot(*slot_of(task))) == 1
        return not is_forced_drain(snapshot, task.node_id), is_alone, task.slot

    return max(serving, key=rank, default=None)


def _expects_other_replica(snapshot: Snapshot, last: Task) -> bool:
    """Return True if another replica is starting, or has yet to move."""
    return any(
        task.slot != last.slot and not is_task_unschedulable(task) and not is_task_unreachable(snapshot, task)
        for task in snapshot.select_tasks(last.service_id, lambda task: task.is_desired)
    )


def list_awaiting_services(snapshot: Snapshot, node_id: Id) -> set[Id]:
    """Return the services whose tasks on a drained node may be waiting for their dependents."""
    services = {task.service_id for task in snapshot.tasks_on(node_id).values() if task.is_desired}
    return {
        service_id
        for service_id in services
        if (service := snapshot.services.get(service_id)) and snapshot.dependents_of(service.spec.name)
    }
