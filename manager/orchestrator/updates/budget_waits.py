"""The updates and evictions that are waiting for a disruption budget, for explanations and deadlines. Pure.

Waits are derived from a snapshot, so any manager can report them. They omit the short delays for heartbeats
and elections, which only the leader knows about.
"""

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.evictions import should_move_start_first
from manager.orchestrator.policies import is_updating
from manager.orchestrator.stops.primary_order import find_primary_slots
from manager.orchestrator.updates.budget import is_budgeted_eviction, is_irreplaceable
from manager.orchestrator.volatile_state import ClockReading, VolatileState
from manager.queries.availability.disruption import (
    BudgetDecision,
    assess_budget,
    decide_disruption,
    find_budget,
    is_forced_drain,
    is_reported_ready,
)
from manager.queries.availability.update_order import should_start_first
from manager.queries.storage.volumes import may_be_pinned
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import TaskState


def find_update_wait(snapshot: Snapshot, service: Service) -> BudgetDecision | None:
    """Return the refusal that keeps the service's update from replacing another replica, or None."""
    if not is_updating(service) or service.canaries is not None:
        return None
    budget = find_budget(snapshot, service)
    if budget is None:
        return None
    template = snapshot.templates[service.id, service.template_version]
    if not may_be_pinned(snapshot, template, service.id) and should_start_first(snapshot, service, 1):
        return None  # every slot starts first
    context = _make_context(snapshot)
    outdated = [
        task
        for task in _list_running_tasks(snapshot, service)
        if (is_reported_ready(snapshot, task) or is_irreplaceable(task, service, context))
        and not context.is_up_to_date(task, service)
        and not should_start_first(snapshot, service, task.slot)
    ]
    if not outdated:
        return None
    state = assess_budget(snapshot, budget)
    primaries = find_primary_slots(snapshot, service)
    candidates = [task for task in outdated if slot_of(task) not in primaries] or outdated
    refusal = None
    for task in candidates:
        refusal = decide_disruption(state, [task], is_eviction=not task.is_ready)
        if refusal.is_allowed:
            return None
    return refusal


def find_eviction_waits(snapshot: Snapshot, service: Service) -> list[tuple[Task, BudgetDecision]]:
    """Return the tasks that keep running on a drained or ineligible node because of the budget."""
    budget = find_budget(snapshot, service)
    if budget is None:
        return []
    context = _make_context(snapshot)
    evicted = [
        task
        for task in _list_running_tasks(snapshot, service)
        if is_budgeted_eviction(task, service, context)
        and not should_move_start_first(snapshot, task)
        and not is_forced_drain(snapshot, task.node_id)
    ]
    if not evicted:
        return []
    state = assess_budget(snapshot, budget)
    decisions = ((task, decide_disruption(state, [task], is_eviction=True)) for task in evicted)
    return [(task, decision) for task, decision in decisions if not decision.is_allowed]


def _list_running_tasks(snapshot: Snapshot, service: Service) -> list[Task]:
    running = snapshot.select_tasks(service.id, lambda task: task.state is TaskState.RUNNING)
    return sorted(running, key=lambda task: (task.slot, task.id))


def _make_context(snapshot: Snapshot) -> ReconcileContext:
    """Return a context for the orchestrator's queries, which depend on neither time nor volatile state."""
    volatile = VolatileState(leader_since=0)
    volatile.is_dry_run = True
    return ReconcileContext(snapshot, timestamp=ClockReading(monotonic=0), volatile=volatile, generate_id=str)
