"""What a node's tasks need before it is drained, before it is rebooted, and afterward. Pure.

The orchestrator evicts the tasks and enforces the disruption budgets. These functions only read its results.
Each `find_*_blocker` returns what to wait for, or an empty string.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from manager.orchestrator.turns import Turns
from manager.queries.availability.disruption import (
    Budget,
    assess_budget,
    decide_disruption,
    describe_decision,
    find_budget,
    find_budgets,
    is_reported_ready,
)
from manager.queries.availability.reserves import can_answer, is_relied_on
from manager.queries.lifecycle.dependencies import get_wait_reason
from manager.queries.lifecycle.drift import (
    get_placement_constraints,
    has_exclusive_storage,
    is_task_unschedulable,
    may_be_running,
)
from manager.queries.lifecycle.policies import get_rebalance_parallelism
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.constraints import matches_constraints
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Rebalance, Service, Task
from shoal_common.api.operations.maintenance import NodeReboot
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Availability
from shoal_common.api.storage.sticky_paths import describe_volume


def _list_serving(snapshot: Snapshot, tasks: Mapping[Id, Task]) -> list[Task]:
    """Return the ready tasks, except those of jobs."""
    return [
        task
        for _, task in sorted(tasks.items())
        if (service := snapshot.services.get(task.service_id))
        and service.job_status is None
        and is_reported_ready(snapshot, task)
    ]


def _filter_covered(budget: Budget, tasks: Iterable[Task]) -> list[Task]:
    return [task for task in tasks if any(task.service_id == member.id for member in budget.members)]


def _format_slot(service: Service, slot: int) -> str:
    return f"{service.spec.name}.{slot}" if slot else service.spec.name


# -- before the drain ----------------------------------------------------------------------------------------
def find_drain_blocker(snapshot: Snapshot, node: Node) -> str:
    """A drain that has to wait halfway would keep the node's pinned tasks down for no reason."""
    for _, volume in sorted(snapshot.volumes.items()):
        for verb, job in (("moved", volume.move), ("restored", volume.restore)):
            if job is not None and node.id in (volume.primary_node, job.target):
                return f"waiting for {describe_volume(volume.id)} to be {verb}"
    serving = _list_serving(snapshot, snapshot.tasks_on(node.id))
    for budget in find_budgets(snapshot, serving):
        decision = decide_disruption(assess_budget(snapshot, budget), _filter_covered(budget, serving)[:1])
        if not decision.is_allowed:
            return describe_decision(decision)
    return ""


def list_displaced_slots(snapshot: Snapshot, node: Node) -> dict[Id, tuple[int, ...]]:
    slots: dict[Id, set[int]] = {}
    tasks = snapshot.tasks_on(node.id)
    reserves = [task for task in tasks.values() if task.slot and is_relied_on(snapshot, task)]
    for task in (*_list_serving(snapshot, tasks), *reserves):
        slots.setdefault(task.service_id, set()).add(task.slot)
    return {service_id: tuple(sorted(numbers)) for service_id, numbers in slots.items()}


# -- before the reboot ---------------------------------------------------------------------------------------
def find_shutdown_blocker(
    snapshot: Snapshot, node: Node, current: NodeReboot, at: int, *, force: bool
) -> str:
    """Wait for the drain, except for tasks that can leave only after this node is back.

    These are tasks whose dependency is pinned to the node and, with `force`, tasks whose budget is used up by
    replicas that are pinned to it. The daemon stops them gracefully when the host shuts down.
    """
    remaining, turns = [], Turns(snapshot, at)
    for _, task in sorted(snapshot.tasks_on(node.id).items()):
        if not may_be_running(snapshot, task):
            continue
        service = snapshot.services.get(task.service_id)
        if service is not None and (wait := turns.find_wait(task)):
            return f"{_format_slot(service, task.slot)} is {wait.message}"
        if service is None or not task.is_desired:
            # A hung engine stops nothing, and is a good reason to reboot.
            if not node.description.engine_unavailable:
                return "waiting for tasks to stop"
        elif task.main_task_id or get_wait_reason(snapshot, service) or find_budget(snapshot, service):
            remaining.append(task)
        elif service.hook_run is not None:
            return "waiting for a pre-start hook to finish"
        else:
            return f"waiting for {_format_slot(service, task.slot)} to be replaced"

    for budget in find_budgets(snapshot, remaining):
        decision = decide_disruption(assess_budget(snapshot, budget), _filter_covered(budget, remaining))
        is_evictable = not get_wait_reason(snapshot, budget.main)
        if is_evictable and (len(decision.waits_for) < budget.limit or not decision.disrupted):
            return f"waiting for {budget.main.spec.name} to leave the node"
        is_deadlocked = all(
            _is_pinned(snapshot, current, budget.main, one.slot) for one in decision.waits_for
        )
        if not decision.is_allowed and not (force and is_deadlocked):
            return describe_decision(decision)
    # The remaining tasks may be waiting for one of these, and then move after all.
    for service, slot, tasks in _iter_displaced(snapshot, current) if remaining else ():
        if not get_wait_reason(snapshot, service) and any(map(_is_starting, tasks)):
            return f"waiting for {_format_slot(service, slot)} to be ready"
    return ""


def _is_pinned(snapshot: Snapshot, current: NodeReboot, service: Service, slot: int) -> bool:
    """Return True if the drain stopped the replica, and no other node can run it."""
    tasks = [task for task in snapshot.tasks_of_slot(service.id, slot) if task.is_desired]
    return slot in current.displaced.get(service.id, ()) and all(map(is_task_unschedulable, tasks))


def _is_starting(task: Task) -> bool:
    return not (task.is_ready or task.restarts or task.main_task_id or is_task_unschedulable(task))


def _iter_displaced(snapshot: Snapshot, current: NodeReboot) -> Iterator[tuple[Service, int, Sequence[Task]]]:
    """Yield each displaced slot with its desired tasks."""
    for service_id, slots in sorted(current.displaced.items()):
        if (service := snapshot.services.get(service_id)) is not None:
            for slot in slots:
                tasks = snapshot.tasks_of_slot(service_id, slot, current.node_id)
                yield service, slot, [task for task in tasks if task.is_desired]


# -- after the reboot ----------------------------------------------------------------------------------------
def find_recovery_blocker(snapshot: Snapshot, node: Node, current: NodeReboot) -> str:
    """Wait until each replica that was ready on the node is ready again, wherever it runs."""
    is_active = node.spec.availability is Availability.ACTIVE
    for service, slot, tasks in _iter_displaced(snapshot, current):
        if any(is_reported_ready(snapshot, task) for task in tasks) or any(
            can_answer(snapshot, task) for task in snapshot.tasks_of_slot(service.id, slot, node.id)
        ):
            continue
        # A paused or drained node does not get its pinned tasks back.
        if not is_active and (all(map(is_task_unschedulable, tasks)) or get_wait_reason(snapshot, service)):
            continue
        if tasks or _expects_task(service, slot, node):
            error = next((f": {task.status.err}" for task in tasks if task.status.err), "")
            return f"waiting for {_format_slot(service, slot)} to be ready{error}"
    return ""


def _expects_task(service: Service, slot: int, node: Node) -> bool:
    """Return True if a slot without a desired task is going to get one."""
    if slot:
        return service.extensions.stateful and slot <= replica_count(service.spec)
    return matches_constraints(get_placement_constraints(service.spec.task_template.placement), node)


def plan_rebalances(snapshot: Snapshot, service_ids: Iterable[Id]) -> Iterator[Put]:
    """Spread the replicas that the drains moved together, if two tasks of a slot may overlap."""
    for service_id in service_ids:
        service = snapshot.services.get(service_id)
        if service is None or service.spec.mode.replicated is None or service.rebalance is not None:
            continue
        tasks = _list_serving(snapshot, snapshot.tasks_of(service_id))
        if service.extensions.stateful or len({task.node_id for task in tasks}) == len(tasks):
            continue
        if not any(task.main_task_id or has_exclusive_storage(snapshot, service, task) for task in tasks):
            parallelism = max(1, get_rebalance_parallelism(snapshot, service))
            request = Rebalance(parallelism=parallelism, moves_left=len(tasks))
            yield Put(object=replace(service, rebalance=request, history=()), base=service.version)
