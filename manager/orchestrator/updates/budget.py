"""Enforcement of the disruption budget (`manager.queries.availability.disruption`). Pure.

The orchestrator is the only controller that stops tasks voluntarily, and it does so in two places:

- `limit` accepts or refuses a slot's decisions together. Updates, drains and evictions need no rules of their
  own.
- `grant_volume_stops` starts the phase of a volume move or restore that stops its tasks.

The change set is conditional on the tasks and nodes that were counted as available. If one of them fails
before the commit, the stop is decided again.
"""

import enum
from collections.abc import Collection, Iterator, Sequence

from msgspec.structs import replace

from manager.data.pins import is_draining_volumes
from manager.data.volumes import get_pinned_volumes_with_sidecars, list_carried_with, stays_with_data
from manager.orchestrator.context import ReconcileContext, Slots, filter_desired
from manager.orchestrator.decisions import (
    TURN_WAITS,
    Decision,
    Keep,
    Step,
    Stop,
    StopReason,
    StopVolumeUsers,
    Wait,
    WaitReason,
    stop,
)
from manager.orchestrator.stops.handover import is_within_budget
from manager.orchestrator.stops.primary_order import (
    find_primary_slots,
    is_electing,
    is_updated_too_early,
    observe_primary,
)
from manager.queries.availability.disruption import (
    Budget,
    BudgetDecision,
    Condition,
    assess_budget,
    decide_disruption,
    find_budgets,
    is_forced_drain,
    is_reported_ready,
    is_running,
)
from manager.queries.availability.volume_stops import find_stop_requests
from manager.queries.lifecycle.drift import (
    EvictionReason,
    get_placement_constraints,
    violates_constraints,
    with_template,
)
from manager.queries.lifecycle.policies import is_updating
from manager.store.indexes import Slot, slot_of
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import Availability, Kind, TaskState

CONFIRMATION_POLL_INTERVAL = 0.2
"""Seconds between checks for the heartbeats that a stop is waiting for."""


class _Answer(enum.Enum):
    """The answer to a request for stops. One that exceeds the budget gets the `BudgetDecision` instead."""

    ALLOWED = enum.auto()
    DELAYED = enum.auto()
    """Within the budget, but waiting briefly for heartbeats or for an election."""
    OUT_OF_ORDER = enum.auto()
    """The primary is updated last."""


def begin_service(service: Service, context: ReconcileContext) -> None:
    """Prepare for reconciling a whole service."""
    observe_primary(service, context)
    if context.get_budget(service) is not None:
        _resume_confirmation(service.id, context)


def _resume_confirmation(requester: Id, context: ReconcileContext) -> None:
    """Take over a wait for heartbeats from the previous pass. It ends unless this pass renews it."""
    since = context.volatile.confirming_since.pop(requester, None)
    if since is not None:
        context.disruptions.confirming_since[requester] = since


# -- slots ---------------------------------------------------------------------------------------------------
def limit(
    slot: Slot, tasks: tuple[Task, ...], wanted: Step, service: Service, context: ReconcileContext
) -> Step:
    """Return the slot's decisions, or waits in their place if the budget forbids a stop among them."""
    if (budget := context.get_budget(service)) is None:
        return wanted
    snapshot, ledger = context.snapshot, context.disruptions
    for wait in (decision for decision in wanted if isinstance(decision, Wait)):
        if wait.reason is WaitReason.HANDOVER or (
            wait.reason in TURN_WAITS and is_within_budget(wait.task, service, context)
        ):
            ledger.stops.append(wait.task)  # so that no other replica overtakes it
    stops = [
        task
        for task in (decision.task for decision in wanted if isinstance(decision, Stop))
        if task.is_ready
        or is_budgeted_eviction(task, service, context)
        or is_irreplaceable(task, service, context)
    ]
    if not stops:
        return wanted
    evicted = [task for task in stops if context.get_eviction_reason(task, service) is not None]
    if any(is_forced_drain(snapshot, task.node_id) for task in evicted):
        ledger.stops += stops
        return wanted

    prepared = [
        task for task in filter_desired(tasks) if task.desired_state <= TaskState.READY and not task.replaces
    ]
    answer: _Answer | BudgetDecision = _Answer.OUT_OF_ORDER
    if evicted or not prepared or not is_updated_too_early(slot, service, context):
        is_eviction = bool(evicted) or any(is_irreplaceable(task, service, context) for task in stops)
        answer = _request_stops(service.id, service, [budget], stops, context, is_eviction=is_eviction)
    if answer is _Answer.ALLOWED:
        return wanted

    ledger.held_slots.add(slot)
    reason, refusal = WaitReason.OTHER_REPLICAS, None
    if isinstance(answer, BudgetDecision):
        reason, refusal = WaitReason.EVICTION_BUDGET if evicted else WaitReason.UPDATE_BUDGET, answer
    decisions: Step = [Wait(task, reason, refusal=refusal) for task in stops]
    # The wait may be long. A prepared replacement would occupy the update's parallelism, which the fix for
    # another replica may need, and would go ahead even if the update were paused in the meantime.
    for task in () if answer is _Answer.DELAYED else prepared:
        decisions += stop([task], StopReason.OUT_OF_TURN, remove=not task.state.is_terminal)
    return decisions


def is_contended(slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> bool:
    """Return False if the slot neither uses the budget nor asks for it, until an update reaches the slot."""
    budget, desired = context.get_budget(service), filter_desired(tasks)
    if budget is None or not desired:
        return False
    task, snapshot = desired[0], context.snapshot
    # A canary phase or a paused update applies the constraints of an older version.
    versions = (with_template(snapshot, service, each) for each in snapshot.template_versions[service.id])
    return (
        len(desired) > 1
        or task.desired_state is not TaskState.RUNNING
        or not is_reported_ready(snapshot, task)
        or any(context.get_eviction_reason(task, version) is not None for version in versions if version)
        or is_irreplaceable(task, service, context)
        or bool(assess_budget(snapshot, budget, [slot[1]]).unavailable)
    )


def is_budgeted_eviction(task: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if the task runs on a drained or ineligible node, and the budget decides when it stops.

    An unready task that an update or rollback is due to repair is exempt, so that a fix can roll out.
    """
    if not is_running(context.snapshot, task):
        return False
    if context.get_eviction_reason(task, service) is not EvictionReason.NODE_INELIGIBLE:
        return False
    is_rolling_out = is_updating(service) and service.canaries is None
    is_repair = is_rolling_out and not task.is_ready and not context.is_up_to_date(task, service)
    return not is_repair or is_irreplaceable(task, service, context)


def is_irreplaceable(task: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if the task runs, but its data keeps any replacement on a node that would not accept it.

    An update that stops such a task repairs nothing, so it needs budget like an eviction.
    """
    snapshot = context.snapshot
    if not is_running(snapshot, task) or not stays_with_data(snapshot, service, task.slot):
        return False
    node = snapshot.nodes[task.node_id]
    constraints = get_placement_constraints(service.spec.task_template.placement)
    is_excluded = node.spec.availability is not Availability.ACTIVE or violates_constraints(
        snapshot, constraints, node
    )
    return is_excluded and not is_draining_volumes(node) and not list_carried_with(snapshot, task)


def _request_stops(
    requester: Id,
    service: Service,
    budgets: Sequence[Budget],
    stops: Collection[Task],
    context: ReconcileContext,
    *,
    is_eviction: bool,
) -> _Answer | BudgetDecision:
    """Decide on stopping tasks now, and reserve their share of the budgets unless it is refused.

    A node that has just died still looks ready in the store. Its replica therefore counts only once the node
    has sent a heartbeat after the stop became due. `requester` identifies that wait across passes, and
    `service` is requeued until it ends.
    """
    ledger = context.disruptions
    affected = []
    for budget in budgets:
        if not is_eviction:
            own = assess_budget(context.snapshot, budget, {task.slot for task in stops})
            if not decide_disruption(own, stops, planned=ledger.stops).disrupted:
                continue  # the other replicas don't matter, as in a start-first update
        state = context.get_budget_state(budget)
        decision = decide_disruption(state, stops, planned=ledger.stops, is_eviction=is_eviction)
        if not decision.is_allowed:
            return decision
        if decision.disrupted:
            affected.append(state)
    # A delayed stop keeps its reservation, so that the primary cannot overtake it.
    ledger.stops += stops
    if any(is_electing(state.budget.main, context) for state in affected):
        context.requeue_at(context.timestamp.monotonic + CONFIRMATION_POLL_INTERVAL, service.id)
        return _Answer.DELAYED

    since = ledger.confirming_since.get(requester, context.timestamp.monotonic)
    for state in affected:
        nodes = {task.node_id for tasks in state.serving.values() for task in tasks}
        silent = {node_id for node_id in nodes if not context.has_heartbeat(node_id, since)}
        decision = decide_disruption(
            state, stops, planned=ledger.stops, silent_nodes=silent, is_eviction=is_eviction
        )
        if not decision.is_allowed:
            context.volatile.confirming_since[requester] = since
            context.requeue_at(context.timestamp.monotonic + CONFIRMATION_POLL_INTERVAL, service.id)
            return _Answer.DELAYED
    ledger.spent.update(state.budget.main.id for state in affected)
    return _Answer.ALLOWED


# -- updates -------------------------------------------------------------------------------------------------
def is_blocked_externally(slot: Slot, service: Service, context: ReconcileContext) -> bool:
    """Return True if the service has a budget, and a node or volume operation keeps the replica down."""
    budget = context.get_budget(service)
    if budget is None:
        return False
    replica = assess_budget(context.snapshot, budget, [slot[1]]).unavailable.get(slot[1])
    return replica is not None and replica.is_external and replica.condition is Condition.DOWN


class UpdateGate:
    """Admits outdated slots to an update, so that no replacement is prepared that could not take over.

    This is only a forecast. `limit` decides again when the old task is due to stop.
    """

    def __init__(
        self,
        service: Service,
        slots: Slots,
        outdated: Sequence[Slot],
        context: ReconcileContext,
        *,
        busy: bool,
    ) -> None:
        """`busy` is True if the update has slots in progress."""
        self._service = service
        self._slots = slots
        self._is_busy = busy
        self._context = context
        self._budget = context.get_budget(service)
        self._primaries = find_primary_slots(context.snapshot, service)
        self._has_other_work = busy or any(slot not in self._primaries for slot in outdated)
        self._is_electing = is_electing(service, context)
        self._reserved = [*context.disruptions.stops]
        for tasks in slots.values() if self._budget is not None else ():
            if any(
                task.desired_state <= TaskState.READY and context.is_up_to_date(task, service)
                for task in tasks
            ):
                self._reserved += tasks

    def admit(self, slot: Slot, *, start_first: bool) -> list[Wait] | None:
        """Return None if the slot is admitted, or else the waits of its tasks."""
        context, tasks = self._context, self._slots[slot]
        if budget := None if start_first else self._budget:
            is_eviction = any(is_irreplaceable(task, self._service, context) for task in tasks)
            state = context.get_budget_state(budget)
            decision = decide_disruption(state, tasks, planned=self._reserved, is_eviction=is_eviction)
            if not decision.is_allowed:
                if self._is_busy:
                    # The slots in progress are the update's own work, so its deadline must keep running.
                    own = tuple(replace(replica, is_external=False) for replica in decision.waits_for)
                    decision = replace(decision, waits_for=own)
                return [
                    Wait(task, WaitReason.UPDATE_BUDGET, refusal=decision) for task in filter_desired(tasks)
                ]
        if (
            slot in context.disruptions.held_slots
            or (slot in self._primaries and self._has_other_work)
            or (self._is_electing and any(is_reported_ready(context.snapshot, task) for task in tasks))
        ):
            return [Wait(task, WaitReason.OTHER_REPLICAS) for task in filter_desired(tasks)]
        self._reserved += tasks if budget else ()
        self._is_busy = True
        return None


# -- end of a pass -------------------------------------------------------------------------------------------
def grant_volume_stops(context: ReconcileContext) -> Iterator[StopVolumeUsers]:
    """Stop the tasks of the moves and restores that have asked for it, as far as the budgets allow."""
    snapshot = context.snapshot
    if not any(context.disruptions.budgets.values()):
        return  # a change that concerns a request always requeues a service with a budget

    def has_primary(tasks: Collection[Task]) -> bool:
        return any(
            slot_of(task) in find_primary_slots(snapshot, snapshot.services[task.service_id])
            for task in tasks
        )

    for request in sorted(find_stop_requests(snapshot), key=lambda request: has_primary(request.tasks)):
        budgets = find_budgets(snapshot, request.tasks)
        if not budgets:
            continue  # the job's controller stops the tasks itself
        _resume_confirmation(request.job_id, context)
        answer = _request_stops(
            request.job_id, budgets[0].main, budgets, request.tasks, context, is_eviction=request.is_move
        )
        if answer is _Answer.ALLOWED:
            yield StopVolumeUsers(request)


def list_preconditions(
    decisions: Sequence[Decision], context: ReconcileContext
) -> dict[tuple[Kind, Id], int]:
    """Return the versions of the objects that this pass's budget decisions relied on."""
    snapshot, ledger = context.snapshot, context.disruptions
    if not any(ledger.budgets.values()):
        return {}
    stopped = [each.task for each in decisions if isinstance(each, Stop | Keep)]
    stopped += (
        task for each in decisions if isinstance(each, StopVolumeUsers) for task in each.request.tasks
    )
    stopped = [
        task
        for task in stopped
        if task.desired_state is TaskState.RUNNING
        and not task.state.is_terminal
        and ledger.budgets.get(task.service_id)
    ]
    counted = [
        task
        for main_id in ledger.spent
        for tasks in ledger.states[main_id].serving.values()
        for task in tasks
    ]
    versions = {(Kind.SERVICE, main_id): snapshot.services[main_id].version for main_id in ledger.spent}
    for task in (*stopped, *counted):
        versions[Kind.TASK, task.id] = task.version
        if node := snapshot.nodes.get(task.node_id):
            versions[Kind.NODE, node.id] = node.version
        for name in get_pinned_volumes_with_sidecars(snapshot, task):
            if volume := snapshot.volumes.get(name):
                versions[Kind.VOLUME, name] = volume.version
    return versions
