"""Plans one slot: chooses the version that its tasks follow, decides, limits, and tidies up. Pure."""

from collections import Counter

from msgspec.structs import replace

from manager.jobs.states import get_effective_mode
from manager.orchestrator.context import ReconcileContext, Slots, filter_desired
from manager.orchestrator.decisions import CreateReason, Step, StopReason, stop
from manager.orchestrator.history import find_revert_source, tidy_slot
from manager.orchestrator.new_tasks import create
from manager.orchestrator.roles import split_tasks
from manager.orchestrator.slots import decide_slot
from manager.orchestrator.stops.handover import wait_for_stop
from manager.orchestrator.updates import budget
from manager.orchestrator.updates.kept_version import decide_versions
from manager.queries.lifecycle.dependencies import creation_order, was_started
from manager.queries.lifecycle.downgrades import has_newer_data
from manager.queries.lifecycle.drift import may_be_running, with_template
from manager.queries.lifecycle.policies import is_paused
from manager.queries.lifecycle.working_version import find_previous_version, is_working
from manager.queries.nodes.silence import is_on_silent_node
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import Mode, replica_count
from shoal_common.api.states import TaskState

JOB_MODES = (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB)


def plan_slot(slot: Slot, service: Service, context: ReconcileContext, fallback: Service | None) -> Step:
    """Plan a slot of any service, without the rules that compare slots. See `get_fallback_service`."""
    tasks = context.snapshot.tasks_of_slot(*slot)
    if get_effective_mode(service) in JOB_MODES:
        return plan_job_slot(slot, tasks, service, context)
    if service.canaries is None:
        return plan_replica(slot, tasks, service, context, fallback)
    (stable, canaries), version = split_tasks(tasks, service), get_stable_service(context.snapshot, service)
    decisions = plan_replica(slot, stable, version or service, context, fallback) if stable else []
    return decisions + plan_canaries(slot, canaries, service, context, is_dropped=not stable)


def plan_replica(
    slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext, fallback: Service | None
) -> Step:
    """A slot that a paused or blocked update has not reached follows `fallback`."""
    if is_paused(service) and (decisions := _revert_slot(slot, tasks, service, context)):
        return decisions
    if choose_version(slot, service, fallback, context) is not service and (
        stops := _stop_blocked_tasks(tasks, service, context)
    ):
        return stops
    version = service
    if fallback and not any(context.is_up_to_date(task, service) for task in filter_desired(tasks)):
        version = choose_version(slot, service, fallback, context)
    return _decide_within_budget(slot, tasks, version, context) + tidy_slot(tasks, service, context)


def _stop_blocked_tasks(tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> Step:
    """Remove the prepared tasks that wait for a failed hook, so that their slots are filled again."""
    if context.find_substitute(service) is None:
        return []
    prepared = (task for task in filter_desired(tasks) if not was_started(task))
    blocked = (task for task in prepared if context.is_up_to_date(task, service))
    return stop(blocked, StopReason.HOOK_FAILED, remove=True)


def plan_canaries(
    slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext, *, is_dropped: bool
) -> Step:
    """`is_dropped` is True if the stable set no longer has the slot, for example after a scale-down."""
    if is_dropped:
        return stop(tasks, StopReason.SCALED_DOWN, remove=True) + tidy_slot(tasks, service, context)
    return _decide_within_budget(slot, tasks, service, context) + tidy_slot(tasks, service, context)


def _decide_within_budget(
    slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext
) -> Step:
    if _is_settled(tasks, service, context):
        return []
    wanted = context.list_turn_waits(tasks, service) + decide_versions(slot, tasks, service, context)
    return budget.limit(slot, tasks, wanted, service, context)


def _is_settled(tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> bool:
    """Fast path for the usual slot: one running task of the current version, which stays where it is."""
    return (
        len(tasks) == 1
        and (task := tasks[0]).state is task.desired_state is TaskState.RUNNING
        and task.template_version == service.template_version
        and not is_on_silent_node(context.snapshot, task)
        and not (context.get_eviction_reason(task, service) or context.get_node_drift(task, service))
    )


# -- jobs ----------------------------------------------------------------------------------------------------
def plan_job_slot(slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> Step:
    current = filter_current_run(tasks, service)
    unfinished = [task for task in tasks if not task.state.is_terminal]
    decisions = stop((task for task in unfinished if task not in current), StopReason.EARLIER_RUN)
    decisions += context.list_turn_waits(current, service)
    if is_slot_completed(current):
        decisions += stop((task for task in unfinished if task in current), StopReason.WORK_DONE)
    elif (
        current
        and current[0].desired_state is TaskState.READY
        and (earlier := find_earlier_run(tasks, service, context))
    ):
        decisions.append(wait_for_stop(context.snapshot, current[0], earlier))
    elif current:
        version = choose_job_version(service, context)
        stops = [] if version is service else _stop_blocked_tasks(current, service, context)
        decisions += stops or decide_slot(slot, current, version, context, target_state=TaskState.COMPLETE)
    return decisions + tidy_slot(tasks, service, context)


def choose_job_version(service: Service, context: ReconcileContext) -> Service:
    """A scheduled job keeps running behind a failed hook. Any other run is meant for the new version."""
    is_scheduled = service.runs is not None and service.runs.schedule is not None
    return (context.find_substitute(service) if is_scheduled else None) or service


def filter_current_run(tasks: tuple[Task, ...], service: Service) -> tuple[Task, ...]:
    return tuple(task for task in tasks if task.job_iteration == service.job_iteration)


def is_slot_completed(tasks: tuple[Task, ...]) -> bool:
    """Return True if a desired task in the slot has completed."""
    return any(task.state is TaskState.COMPLETE for task in filter_desired(tasks))


def find_earlier_run(tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> Task | None:
    """Return a task of an earlier iteration that must stop before the slot starts a new one.

    Applies to jobs with tracked runs and to pre-start hooks. Other jobs may overlap, as in Docker.
    """
    if service.runs is None and service.hook_run is None:
        return None
    earlier = (task for task in tasks if task.job_iteration != service.job_iteration)
    return next((task for task in earlier if may_be_running(context.snapshot, task)), None)


# -- versions ------------------------------------------------------------------------------------------------
def get_stable_service(snapshot: Snapshot, service: Service) -> Service | None:
    """Return the service with the template of its stable tasks, or None if that is no longer stored."""
    if service.canaries is None:
        return service
    stable = with_template(snapshot, service, service.canaries.stable_version)
    if stable is None:
        return None
    # A lower count may suit only the new version, so it waits for the promotion. Scaling sets both counts.
    previous = service.previous_spec or service.spec
    if service.extensions.autoscale is None and 0 < replica_count(service.spec) < replica_count(previous):
        stable = replace(stable, spec=replace(stable.spec, mode=previous.mode))
    return replace(stable, canaries=None)


def get_fallback_service(service: Service, by_slot: Slots, context: ReconcileContext) -> Service | None:
    """Return the service with the old template if outdated tasks must be restarted from it, or None.

    This applies while an update is paused, since the new template may be broken, and while the new template
    is blocked on a job.
    """
    if not is_paused(service) and not context.get_wait_reason(service):
        return None
    outdated = [
        task
        for tasks in by_slot.values()
        for task in filter_desired(tasks)
        if not context.is_up_to_date(task, service)
    ]
    if not outdated:
        return context.find_substitute(service)
    # Overlapping updates can leave several outdated versions, some of which never worked.
    working = [task for task in outdated if is_working(context.snapshot, task)]
    fallback = None if working else find_previous_version(context.snapshot, service)
    if fallback is None:
        counts = Counter[int]()
        for task in working or outdated:
            counts[task.template_version] += context.get_weight(slot_of(task))
        most_frequent = max(counts, key=lambda version: (counts[version], version))
        fallback = with_template(context.snapshot, service, most_frequent)
    if fallback is None or is_paused(service):
        return fallback
    return None if context.get_wait_reason(fallback) else fallback


def choose_version(
    slot: Slot, service: Service, fallback: Service | None, context: ReconcileContext
) -> Service:
    """Return the fallback, unless it would start old code on the slot's newer data."""
    return service if fallback is None or has_newer_data(context.snapshot, slot, fallback) else fallback


def _revert_slot(slot: Slot, tasks: tuple[Task, ...], service: Service, context: ReconcileContext) -> Step:
    """Revert a slot to its previous version if the new task of a paused update cannot start.

    Some errors, such as a missing device, only surface at container start, after the old task has stopped.
    """
    new_tasks = [task for task in tasks if task.template_version == service.template_version]
    last_exited = max(
        (task for task in new_tasks if task.state.is_terminal), key=creation_order, default=None
    )
    may_start = any(task.desired_state > TaskState.READY and not task.state.is_terminal for task in new_tasks)
    if (
        last_exited is None
        or not last_exited.never_ran
        or may_start
        or max(tasks, key=creation_order) not in new_tasks
    ):
        return []
    old_tasks = [task for task in tasks if task not in new_tasks and not task.never_ran]
    if not old_tasks or (filter_desired(old_tasks) and not filter_desired(new_tasks)):
        return []

    stops = stop(filter_desired(new_tasks), StopReason.REVERTED)
    if filter_desired(old_tasks):
        return stops
    source = find_revert_source(context.snapshot, tasks, service)
    previous = source and with_template(context.snapshot, service, source.template_version)
    return create(previous, slot, TaskState.RUNNING, CreateReason.REVERT, context) + stops if previous else []
