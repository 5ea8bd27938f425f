"""Selects the slots that a pass must visit, so that its cost doesn't depend on the size of the service.

A slot is classified by a dry run of the per-slot rules, so no rule is repeated here. The planners then get
the slots that they may change, and one more slot of each class, which stands for the rest of that class.
They can ask whether any or all slots meet a condition as if they had every slot, but must count with
`ReconcileContext.count_slots`. Whatever they read from a slot must be part of its `SlotClass`.

A table only chooses slots. Whether a disruption budget allows a stop is always decided from the snapshot.

A property test compares each pass with one that visits every slot.
"""

import heapq
from collections.abc import Hashable, Iterator
from itertools import islice
from math import inf

from msgspec.structs import replace

from manager.jobs.states import get_effective_mode
from manager.orchestrator import canaries, modes
from manager.orchestrator.context import MAX_VISITS_PER_PASS, ReconcileContext, filter_desired
from manager.orchestrator.decisions import drop_waits, is_reshaping
from manager.orchestrator.moves import rebalance
from manager.orchestrator.restarts import is_slot_occupied
from manager.orchestrator.roles import split_tasks
from manager.orchestrator.slot_plan import (
    JOB_MODES,
    filter_current_run,
    get_fallback_service,
    get_stable_service,
    plan_slot,
)
from manager.orchestrator.slot_table import SlotClass, SlotTable
from manager.orchestrator.stops.scale_down import get_replica_serving
from manager.orchestrator.updates import budget, update
from manager.queries.availability.disruption import get_main_service
from manager.queries.availability.serving import get_serving
from manager.queries.availability.update_order import get_update_config, should_start_first
from manager.queries.lifecycle.drift import is_node_schedulable, is_task_unreachable, is_task_unschedulable
from manager.queries.lifecycle.policies import is_paused, is_updating
from manager.queries.lifecycle.sidecar_slots import find_main_task, get_sidecar_template
from manager.queries.lifecycle.working_version import is_working
from manager.queries.nodes.isolation import is_isolated
from manager.queries.nodes.silence import is_on_silent_node
from manager.store.indexes import Slot, slot_of
from manager.store.sidecars import find_sidecars
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.canaries import count_canaries
from shoal_common.api.specs import Mode, ServiceMode, replica_count
from shoal_common.api.states import TaskState

MAX_LISTED_PER_PASS = 10_000
"""Tasks whose slots a new table collects in one pass."""
MAX_SLOTS_PER_STEP = 200
"""Slots that one pass repairs, or starts to update."""


def select_slots(service: Service, context: ReconcileContext) -> dict[Slot, tuple[Task, ...]] | None:
    """Return the slots to visit, in order, or None if the service's table needs another pass first."""
    snapshot, tables = context.snapshot, context.volatile.tables
    tasks = snapshot.tasks_of(service.id)
    if len(tasks) < tables.min_tasks or _has_coupled_slots(service, context):
        tables.by_service.pop(service.id, None)
        context.visits += len(tasks)
        return {slot: snapshot.tasks_of_slot(*slot) for slot in sorted(set(map(slot_of, tasks.values())))}
    if service.id not in tables.by_service:
        tables.by_service[service.id] = SlotTable(tasks.values())
    table, classifier = tables.by_service[service.id], _Classifier(service, context)
    _invalidate(table, service, context)
    while _refresh(table, classifier, context):
        slots = _select(table, service, context)
        # The fallback is derived from all slots, and decides in turn what the rules do with each.
        previous, table.fallback = table.fallback, classifier.find_fallback(slots, context)
        if (previous and previous.template_version) != (table.fallback and table.fallback.template_version):
            table.mark_dirty(table.classes)
            for slot in slots:
                context.omitted.pop(slot, None)
            continue
        if (expires_at := table.expire(context.timestamp.monotonic)) < inf:
            context.requeue_at(expires_at, service.id)
        if table.unverified:
            context.deferred.append(service.id)
        context.visits += sum(map(len, slots.values()))
        return slots
    context.deferred.append(service.id)
    return None


def _has_coupled_slots(service: Service, context: ReconcileContext) -> bool:
    """Return True if the rules for one slot read other slots, so that no slot can stand for another."""
    snapshot = context.snapshot
    templates = (snapshot.templates[service.id, each] for each in snapshot.template_versions[service.id])
    main = get_main_service(snapshot, service).extensions
    # A table doesn't follow the tasks of a former main service.
    mains = ("", service.extensions.companion_of)
    return (
        main.primary is not None
        or main.stateful
        or any(template.stateful or template.companion_of not in mains for template in templates)
    )


# -- keeping the table current -------------------------------------------------------------------------------
def _invalidate(table: SlotTable, service: Service, context: ReconcileContext) -> None:
    """Mark the slots whose class may have changed although their tasks and nodes have not."""
    snapshot, status = context.snapshot, service.update_status
    main = get_main_service(snapshot, service)
    table.partners = tuple(sorted({main.id, *find_sidecars(snapshot, main.id)} - {service.id}))
    rules = (
        [(partner, snapshot.services[partner].template_version) for partner in table.partners],
        main.spec.update_config,
        context.get_budget(service) is not None,
        # Scaling and progress reports write these fields, and must not cause a visit to every slot.
        replace(
            service,
            version=0,
            updated_at=0,
            spec_version=0,
            changed_version=0,
            client_version=0,
            last_scale=None,
            spec=replace(service.spec, mode=ServiceMode()),
            previous_spec=None,
            previous_extensions=None,
            history=(),
            update_status=None,
            error_check=None,
            verdict=None,
            canaries=None,
            rebalance=None,
        ),
        get_effective_mode(service),
        service.canaries and service.canaries.base_version,
        (status.state, status.started_at)
        if status and (is_updating(service) or is_paused(service))
        else None,
        status.task_id if status else "",
        bool(context.get_wait_reason(service)),
        context.find_substitute(service) is None,
        context.should_release_resources(service),
    )
    if rules != table.rules:
        table.rules, table.fallback = rules, None
        table.mark_dirty(table.classes)
    if context.is_awaiting_release(service) != table.is_awaiting_release:
        table.is_awaiting_release = not table.is_awaiting_release
        for slot_class, members in table.members.items():
            table.mark_dirty(() if slot_class.is_steady and not slot_class.has_work else members)
    if table.failed:
        table.mark_dirty(
            sorted(table.failed.difference(context.volatile.get_update_progress(service).failed))
        )
    if (settings := (snapshot.cluster, context.locked_volumes)) != table.settings:
        table.settings = settings
        table.mark_unverified(table.classes)
    if (surroundings := (service.version, snapshot.nodes, snapshot.volumes)) != table.surroundings:
        table.surroundings = surroundings
        for slot_class, members in table.members.items():
            table.mark_unverified(() if slot_class.is_steady else members)
    table.expire(context.timestamp.monotonic)


def _refresh(table: SlotTable, classifier: _Classifier, context: ReconcileContext) -> bool:
    """Classify a bounded number of slots. Return True if no dirty slot is left."""
    if listed := [*islice(table.unlisted, MAX_LISTED_PER_PASS)]:
        table.mark_dirty(map(slot_of, listed))
        if len(listed) == MAX_LISTED_PER_PASS:
            context.visits += len(listed)
            return False
        table.dirty = dict.fromkeys(sorted(table.dirty))
    limit = context.visits + MAX_VISITS_PER_PASS * table.effort
    for queue in (table.dirty, table.unverified):
        for slot in [*islice(queue, MAX_VISITS_PER_PASS * table.effort)]:
            if context.visits >= limit:
                break
            table.dirty.pop(slot, None)
            table.unverified.pop(slot, None)
            tasks = context.snapshot.tasks_of_slot(*slot)
            context.visits += 2 + len(tasks)
            classifier.record(table, slot, tasks)
    if not table.dirty:
        table.dirty.clear()  # frees the memory, and the gaps that each iteration would have to skip
        table.backlog, table.effort = inf, 1
        if not table.unverified:
            table.unverified.clear()
        return True
    # Tasks that crash faster than they are classified must not put off their own rollback.
    is_losing = len(table.dirty) >= table.backlog
    table.effort = table.effort + is_losing
    table.backlog = len(table.dirty)
    return False


class _Classifier:
    """Classifies one service's slots by their decisions, in a context whose timers are its own."""

    def __init__(self, service: Service, context: ReconcileContext) -> None:
        self._service = service
        self._stable = get_stable_service(context.snapshot, service) or service
        self._is_job = get_effective_mode(service) in JOB_MODES
        self._can_update = not (self._is_job or service.canaries or is_paused(service))
        self._progress = context.volatile.get_update_progress(service)
        self._context = context.fork()
        self._has_budget = context.get_budget(service) is not None
        self._sidecar = get_sidecar_template(context.snapshot, service)

    def find_fallback(self, slots: dict[Slot, tuple[Task, ...]], context: ReconcileContext) -> Service | None:
        if self._is_job:
            return None
        stable = {slot: split_tasks(tasks, self._service)[0] for slot, tasks in slots.items()}
        return get_fallback_service(self._stable, stable, context)

    def record(self, table: SlotTable, slot: Slot, tasks: tuple[Task, ...]) -> None:
        table.failed.discard(slot)
        if not tasks:
            table.remove(slot)
            return
        service, context = self._service, self._context
        stable, canary = split_tasks(tasks, service)
        stable, is_steady = (
            filter_current_run(stable, service) if self._is_job else stable,
            self._is_steady(tasks),
        )
        # A dry run must not ask for the budget, because the answer depends on the slots that asked before.
        is_contended = bool(context.list_turn_waits(tasks, service)) or (
            self._has_budget and not self._is_job and budget.is_contended(slot, tasks, service, context)
        )
        decisions = [] if is_contended else plan_slot(slot, service, context, table.fallback)
        is_replaced = is_reshaping(decisions)

        is_occupied = is_slot_occupied(stable, context)
        is_active = is_occupied and (
            bool(slot[1]) or modes.is_global_slot_active(slot, stable, self._stable, context)
        )
        is_excluded = is_active and canaries.is_excluded(slot, service, context)
        is_active &= not is_excluded
        has_canary = is_active and bool(canary) and is_slot_occupied(canary, context)
        is_outdated = has_canary and canaries.is_outdated(canary, service, context)
        stage: Hashable = None
        if is_active and self._can_update and not is_contended:
            rollout = update.classify_slots(service, {slot: tasks}, {slot} if is_replaced else set(), context)
            is_outdated, stage = bool(rollout.outdated), rollout.counts
            if rollout.next_deadline is not None:
                context.requeue_at(rollout.next_deadline, slot)
        if slot in self._progress.failed:
            table.failed.add(slot)
        desired = filter_desired(tasks)
        slot_class = SlotClass(
            has_work=bool(drop_waits(decisions)),
            is_contended=is_contended,
            is_steady=is_steady and not is_contended,
            is_occupied=is_occupied,
            is_active=is_active,
            is_vacant=not (is_occupied or self._is_job)
            and any(task.desired_state is not TaskState.REMOVE for task in stable),
            is_outdated=is_outdated,
            is_moving=len(desired) > 1 and rebalance.find_pending_replacement(tasks) is not None,
            has_canary=has_canary,
            serving=get_replica_serving(context.snapshot, desired),
            details=(
                is_replaced,
                is_excluded,
                stage,
                slot in table.failed,
                is_outdated and self._describe_update(slot),
                *sorted(map(self._describe, desired)),
            ),
        )
        expires_at = min(at for at, _ in context.timers) if context.timers else inf
        table.put(slot, slot_class, modes.get_running_node(stable, context), expires_at)
        context.timers.clear()

    def _is_steady(self, tasks: tuple[Task, ...]) -> bool:
        live = [task for task in tasks if not task.status.state.is_terminal]
        if len(live) != 1:
            # A slot that has used up its restarts gets new ones when their window has passed.
            policy = self._service.spec.task_template.restart_policy
            return not live and not (policy and policy.window)
        node = self._context.snapshot.nodes.get(live[0].node_id)
        return (
            live[0].is_desired
            and live[0].is_ready
            and node is not None
            and is_node_schedulable(node)
            and node.is_responsive
            and not is_isolated(node)
        )

    def _describe_update(self, slot: Slot) -> tuple[bool, bool]:
        """Return what can hold up the update of one outdated slot, but not of the next."""
        snapshot = self._context.snapshot
        return (
            self._has_budget and not should_start_first(snapshot, self._service, *slot[1:]),
            self._sidecar is not None and find_main_task(snapshot, self._sidecar, slot) is None,
        )

    def _describe(self, task: Task) -> tuple[int, ...]:
        snapshot = self._context.snapshot
        return (
            task.template_version,
            task.job_iteration,
            task.canary_of,
            task.desired_state,
            task.state,
            task.is_ready,
            task.may_start,
            task.quick_failures > 0,
            task.has_current_files,
            is_working(snapshot, task),
            get_serving(snapshot, task),
            is_task_unreachable(snapshot, task),
            is_on_silent_node(snapshot, task),
            is_task_unschedulable(task),
            self._context.is_up_to_date(task, self._service),
            self._context.is_up_to_date(task, self._stable),
        )


# -- selection -----------------------------------------------------------------------------------------------
def _select(table: SlotTable, service: Service, context: ReconcileContext) -> dict[Slot, tuple[Task, ...]]:
    selected: set[Slot] = set()
    for classes, wanted in _list_demands(table, service):
        first = [
            *islice(
                heapq.merge(*map(table.members.__getitem__, classes)), min(wanted, MAX_SLOTS_PER_STEP + 1)
            )
        ]
        selected.update(first)
        if len(first) > MAX_SLOTS_PER_STEP:
            context.truncated.add(service.id)
    # Which canaries and moves are canceled depends on all of them.
    is_shrinking = service.canaries is not None and _has_surplus_canaries(table, service, context)
    for slot_class, members in table.members.items():
        if (
            slot_class.is_contended
            or (slot_class.has_canary and is_shrinking)
            or (slot_class.is_moving and service.rebalance is not None)
        ):
            selected.update(members)
    for members in table.members.values():
        # Each class has had its lowest slots selected. The next one stands for the rest.
        taken = next((index for index, slot in enumerate(members) if slot not in selected), len(members))
        selected.update(members[taken : taken + 1])
        if len(members) > taken + 1:
            context.omitted[members[taken]] = len(members) - taken - 1
    return {slot: context.snapshot.tasks_of_slot(*slot) for slot in sorted(selected)}


def _list_demands(table: SlotTable, service: Service) -> Iterator[tuple[list[SlotClass], int]]:
    """Yield groups of classes, each with the number of its lowest slots that the planners may change."""
    classes, everything = table.members, len(table.classes)
    yield [each for each in classes if each.has_work], everything
    if get_effective_mode(service) is Mode.REPLICATED:
        yield [each for each in classes if each.is_vacant], everything
    width = get_update_config(service).parallelism or everything
    missing = 0
    if service.canaries is not None:
        width, missing = everything, _count_missing_canaries(table, service)
    for each in () if is_paused(service) else classes:
        if each.is_outdated:
            yield [each], width
        elif missing > 0 and each.is_active and not each.has_canary:
            yield [each], missing


def _count_missing_canaries(table: SlotTable, service: Service) -> int:
    active = sum(len(members) for each, members in table.members.items() if each.is_active)
    existing = sum(len(members) for each, members in table.members.items() if each.has_canary)
    return count_canaries(service.extensions.update_canary, active) - existing


def _has_surplus_canaries(table: SlotTable, service: Service, context: ReconcileContext) -> bool:
    """Return True if this pass stops canaries. A scale-down comes first."""
    stable = get_stable_service(context.snapshot, service) or service
    if get_effective_mode(service) is Mode.REPLICATED and len(table.occupied) > replica_count(stable.spec):
        return False
    return _count_missing_canaries(table, service) < 0
