"""What the orchestrator decides about some slots of a snapshot, for explanations and previews. Pure.

Any manager can ask, because the run has none of the leader's volatile state. It assumes that no start delay
has expired, and omits the short waits for heartbeats and elections. It judges no release and scales nothing.

`at` is the wall-clock time, or 0 if no drain's deadline may pass.
"""

from collections.abc import Iterable, Iterator
from itertools import groupby
from math import inf

from manager.data.volumes import may_be_pinned
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Create, Decision, Stop, Wait, WaitReason
from manager.orchestrator.encoding import encode
from manager.orchestrator.moves import lost_replicas
from manager.orchestrator.restarts import is_slot_occupied
from manager.orchestrator.roles import split_tasks
from manager.orchestrator.slot_plan import get_fallback_service, get_stable_service, plan_slot
from manager.orchestrator.stops import client_waits
from manager.orchestrator.stops.drain_turns import sort_for_stopping
from manager.orchestrator.stops.primary_order import sort_primary_last
from manager.orchestrator.updates import reserves, update
from manager.orchestrator.volatile_state import ClockReading, VolatileState
from manager.queries.availability.disruption import BudgetDecision, find_budget
from manager.queries.availability.reserves import list_reserves
from manager.queries.availability.update_order import should_start_first
from manager.queries.lifecycle.policies import is_updating
from manager.queries.nodes.silence import is_marked_away
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import TaskState


def plan_slots(
    snapshot: Snapshot, slots: Iterable[Slot], at: int, generate_id: IdGenerator
) -> tuple[list[Decision], list[Change]]:
    """Return one pass's decisions about the slots and their services' reserves, and its change set."""
    context, decisions = _make_context(snapshot, at, generate_id), list[Decision]()
    for service, own in _group_by_service(snapshot, slots):
        context.volatile.lost_reserves |= {
            task.id: (-inf, -inf) for task in list_reserves(snapshot, service.id)
        }
        decisions += (
            reserves.plan(service, context, lambda *_: False, needs_reserve=lambda _: True)
            or lost_replicas.plan(service, context)
            or _decide(service, own, context)
        )
    return decisions, encode(decisions, context)


def find_waits(snapshot: Snapshot, slots: Iterable[Slot], at: int = 0) -> dict[Id, Wait]:
    """Return what the tasks of the slots wait for, by task."""
    return {item.task.id: item for item in _iter_decisions(snapshot, slots, at) if isinstance(item, Wait)}


def find_changing_slots(snapshot: Snapshot, slots: Iterable[Slot]) -> set[Slot]:
    """Return the slots in which a task is about to be created or stopped."""
    return {
        slot_of(item.task) for item in _iter_decisions(snapshot, slots, 0) if isinstance(item, Create | Stop)
    }


def find_start_wait(snapshot: Snapshot, task: Task) -> Wait | None:
    """Return what keeps a prepared task from starting, or None."""
    if task.desired_state is not TaskState.READY or task.state.is_terminal:
        return None
    return find_waits(snapshot, [slot_of(task)]).get(task.id)


def explain_engine_wait(snapshot: Snapshot, task: Task) -> str:
    """Name the unresponsive engine or node that must stop the task's predecessor, or return ""."""
    wait = find_start_wait(snapshot, task)
    return wait.message if wait and wait.reason is WaitReason.ENGINE else ""


def find_client_wait(snapshot: Snapshot, service: Service) -> Wait | None:
    """Return the wait of an old task that the service's update keeps for clients, or None."""
    shared = snapshot.indexes.shared_slots.get(service.id)
    if not shared or not any(map(is_marked_away, snapshot.nodes.values())):
        return None
    return next(
        (wait for wait in find_waits(snapshot, shared).values() if wait.reason is WaitReason.CLIENTS), None
    )


def list_refusals(snapshot: Snapshot, service: Service, at: int = 0) -> list[Wait]:
    """Return the waits of the service's tasks for its disruption budget."""
    if find_budget(snapshot, service) is None:
        return []
    context = _make_context(snapshot, at)
    slots = sorted(set(map(slot_of, snapshot.tasks_of(service.id).values())))
    decisions = [*_decide(service, slots, context)]
    if is_updating(service) and service.canaries is None:
        by_slot = {slot: snapshot.tasks_of_slot(*slot) for slot in slots}
        active = {slot: tasks for slot, tasks in by_slot.items() if is_slot_occupied(tasks, context)}
        rollout = update.classify_slots(service, active, set(), context)
        # The slots that serve least come first, so the answer for the first one stands for the others.
        rollout.outdated = [*sort_primary_last(snapshot, service, rollout.outdated)][:1]
        decisions += update.update_slots(service, active, rollout, context)
    return [decision for decision in decisions if isinstance(decision, Wait) and decision.refusal]


def find_update_refusal(snapshot: Snapshot, service: Service) -> BudgetDecision | None:
    """Return the refusal that keeps the service's update from replacing another replica, or None."""
    if not is_updating(service) or find_budget(snapshot, service) is None:
        return None
    template = snapshot.templates[service.id, service.template_version]
    if not may_be_pinned(snapshot, template, service.id) and should_start_first(snapshot, service, 1):
        return None  # spares a visit to every slot
    waits = list_refusals(snapshot, service)
    return next((wait.refusal for wait in waits if wait.reason is WaitReason.UPDATE_BUDGET), None)


def _make_context(snapshot: Snapshot, at: int, generate_id: IdGenerator = str) -> ReconcileContext:
    volatile, timestamp = VolatileState(leader_since=-inf), ClockReading(monotonic=0, wall=at)
    return ReconcileContext(snapshot, timestamp=timestamp, volatile=volatile, generate_id=generate_id)


def _iter_decisions(snapshot: Snapshot, slots: Iterable[Slot], at: int) -> Iterator[Decision]:
    context = _make_context(snapshot, at)
    for service, own in _group_by_service(snapshot, slots):
        yield from _decide(service, own, context)


def _group_by_service(snapshot: Snapshot, slots: Iterable[Slot]) -> Iterator[tuple[Service, Iterable[Slot]]]:
    for service_id, own in groupby(sorted(slots), key=lambda slot: slot[0]):
        if service := snapshot.services.get(service_id):
            yield service, own


def _decide(service: Service, slots: Iterable[Slot], context: ReconcileContext) -> Iterator[Decision]:
    snapshot = context.snapshot
    client_waits.begin_service(service, context)
    stable = {slot: split_tasks(snapshot.tasks_of_slot(*slot), service)[0] for slot in slots}
    fallback = get_fallback_service(get_stable_service(snapshot, service) or service, stable, context)
    for slot in sort_for_stopping(snapshot, service, stable):
        yield from plan_slot(slot, service, context, fallback)
