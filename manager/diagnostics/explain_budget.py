"""Explanations of the operations that wait for a disruption budget, and how to override it. Pure."""

from collections.abc import Iterator, Sequence

from msgspec import Struct

from manager.data.volumes import is_awaiting_volume_move, list_carried_with, list_switching_tasks
from manager.orchestrator import dry_run
from manager.orchestrator.decisions import TURN_WAITS, WaitReason
from manager.queries.availability.disruption import BudgetDecision, describe_decision, find_budget
from manager.queries.availability.volume_stops import StopRequest, find_refusal
from manager.queries.lifecycle.dependencies import get_wait_reason
from manager.queries.lifecycle.drift import is_node_down, may_be_running
from manager.queries.lifecycle.evictions import should_move_start_first
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import Details
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task, Volume
from shoal_common.api.states import Availability, TaskState
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.text.humanize import format_rounded_size, join_names
from shoal_common.text.suggestion import Suggestion


class BudgetWait(Struct, frozen=True, kw_only=True, gc=False):
    operation: str
    """One of `update`, `drain`, `eviction`, `move` and `restore`."""
    subject: str
    """Names the operation and its object, as in `drain of node w1`."""
    decision: BudgetDecision
    override: str
    """A command that lets the operation proceed anyway."""

    @property
    def reason(self) -> str:
        return describe_decision(self.decision)

    @property
    def details(self) -> Details:
        name = self.decision.budget.main.spec.name
        return {
            "operation": self.operation,
            "max_unavailable": self.decision.budget.limit,
            "waits_for": [f"{name}.{replica.slot}" for replica in self.decision.waits_for],
        }


def iter_budget_waits(
    snapshot: Snapshot, service: Service, requests: Sequence[StopRequest], at: int = 0
) -> Iterator[BudgetWait]:
    """Yield the service's waiting operations. `requests` is the result of `find_stop_requests`."""
    # An update has one entry, and the evictions have one for each node.
    by_node: dict[Id, BudgetDecision] = {}
    for wait in dry_run.list_refusals(snapshot, service, at):
        assert wait.refusal is not None
        by_node.setdefault(
            wait.task.node_id if wait.reason is WaitReason.EVICTION_BUDGET else "", wait.refusal
        )
    if update := by_node.pop("", None):
        yield _make_wait("update", f"update of {service.spec.name}", update)
    for node_id, decision in by_node.items():
        node = snapshot.nodes[node_id]
        if node.spec.availability is Availability.DRAIN:
            override = str(Suggestion("node update --availability drain --force", node.called))
            yield _make_wait("drain", f"drain of node {node.called}", decision, override)
        else:
            yield _make_wait("eviction", f"eviction from node {node.called}", decision)
    for request in requests:
        own_tasks = [task for task in request.tasks if task.service_id == service.id]
        if refusal := find_refusal(snapshot, own_tasks, is_move=request.is_move):
            volume, override = request.volumes[0], ""
            if volume.move is not None:
                target = snapshot.nodes[volume.move.target].called
                override = str(Suggestion("volume move --force", volume.id, target))
            operation = "restore" if volume.move is None else "move"
            yield _make_wait(operation, f"{operation} of {describe_volume(volume.id)}", refusal, override)


def _make_wait(operation: str, subject: str, decision: BudgetDecision, override: str = "") -> BudgetWait:
    needed = len(decision.disrupted) + len(decision.waits_for)
    name = decision.budget.main.spec.name
    override = override or str(Suggestion("service update --max-unavailable", needed, name))
    return BudgetWait(operation=operation, subject=subject, decision=decision, override=override)


class PendingEviction(Struct, frozen=True, kw_only=True, gc=False):
    task: Task
    name: str
    reason: str
    is_held: bool
    """True if the budget forbids stopping the task."""


def list_stopping_tasks(snapshot: Snapshot, node: Node) -> list[PendingEviction]:
    """Return the tasks that are shutting down on a node, and those that the next pass stops or replaces.

    A client may ask before the orchestrator has seen the drain.
    """
    tasks = snapshot.tasks_on(node.id)
    leaving = dry_run.find_changing_slots(
        snapshot, {slot_of(task) for task in tasks.values() if task.is_desired}
    )
    return [
        PendingEviction(
            task=task, name=f"{service.spec.name}.{task.slot or node.id}", reason="stopping", is_held=False
        )
        for _, task in sorted(tasks.items())
        if (service := snapshot.services.get(task.service_id))
        and (not task.is_desired or slot_of(task) in leaving)
        and may_be_running(snapshot, task)
    ]


def list_pending_evictions(snapshot: Snapshot, node: Node, at: int) -> list[PendingEviction]:
    """Return the tasks on a drained node that wait for their turn or their data, or have a disruption budget.

    Omits tasks that leave because of `--move-volumes`, or only after their replacement is ready.
    """
    if node.spec.availability is not Availability.DRAIN or is_node_down(node):
        return []
    tasks = [task for task in snapshot.tasks_on(node.id).values() if task.service_id in snapshot.services]
    waits = dry_run.find_waits(snapshot, {slot_of(task) for task in tasks if not task.state.is_terminal}, at)
    pending, switching = [], {task.id for task in list_switching_tasks(snapshot, node)}
    for task in tasks:
        service, wait = snapshot.services[task.service_id], waits.get(task.main_task_id or task.id)
        carried = (
            list_carried_with(snapshot, task) if task.id in switching or not task.state.is_terminal else ()
        )
        if carried:
            reason = _describe_carrying(snapshot, carried)
        elif wait and (wait.refusal or wait.reason in TURN_WAITS):
            reason = wait.message
        elif task.state is not TaskState.RUNNING or find_budget(snapshot, service) is None:
            continue
        elif not task.is_desired:
            reason = "stopping"
        elif should_move_start_first(snapshot, task) or is_awaiting_volume_move(snapshot, task):
            continue
        else:
            reason = get_wait_reason(snapshot, service) or WaitReason.OTHER_REPLICAS.value
        name, is_held = f"{service.spec.name}.{task.slot or node.id}", bool(wait and wait.refusal)
        pending.append(PendingEviction(task=task, name=name, reason=reason, is_held=is_held))
    return sorted(pending, key=lambda eviction: (not eviction.is_held, eviction.name))


def _describe_carrying(snapshot: Snapshot, volumes: Sequence[Volume]) -> str:
    what = join_names([describe_volume(volume.id) for volume in volumes])
    if (move := volumes[0].move) is None:
        return f"waiting to move with {what}"
    text = f"moving with {what} to {snapshot.get_node_name(move.target)}"
    moves = [volume.move for volume in volumes if volume.move is not None]
    if move.wait_reason:
        return f"{text}: {move.wait_reason}"
    if volumes[0].is_blocked or move.passes or not (size := sum(one.size for one in moves)):
        return text
    return (
        f"{text}: copied {format_rounded_size(sum(one.done for one in moves))} of {format_rounded_size(size)}"
    )
