"""Bookkeeping: which stopped tasks are deleted or retained, and which restarts have succeeded. Pure."""

from manager.data.pins import find_unrecorded_writer
from manager.jobs.states import get_effective_mode, is_iteration_expired
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Step, Tidy
from manager.orchestrator.restarts import is_task_final
from manager.orchestrator.volatile_state import QUICK_FAILURE_WINDOW
from manager.queries.lifecycle.downgrades import find_converting_task, find_upgrading_task, has_newer_data
from manager.queries.lifecycle.drift import has_equivalent_template, with_template
from manager.queries.lifecycle.evictions import is_drained
from manager.queries.lifecycle.working_version import find_previous_version, is_working
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import Mode
from shoal_common.api.states import TaskState


def tidy_slot(tasks: tuple[Task, ...], service: Service | None, context: ReconcileContext) -> Step:
    """Delete a slot's obsolete tasks, and terminate stopping tasks that have no node to report on them.

    The newest tasks are retained up to the cluster's task history limit, which includes the current task. For
    jobs with tracked runs, the limit applies to each retained run. `service` is None if the service was
    removed.
    """
    iteration = 0 if service is None else service.job_iteration
    decisions: Step = []
    history = []
    active_count = 0
    for task in tasks:
        is_nodeless = task.state < TaskState.ASSIGNED or task.node_id not in context.snapshot.nodes
        if task.desired_state is TaskState.REMOVE:
            if task.state.is_terminal or is_nodeless:
                decisions.append(Tidy(task, Tidy.Action.DELETE))
            continue
        is_of_earlier_run = task.state.is_terminal and task.job_iteration != iteration
        if task.assigned_state is not TaskState.SHUTDOWN and not is_of_earlier_run:
            active_count += 1
            if task.quick_failures and _has_just_recovered(task, context):
                decisions.append(Tidy(task, Tidy.Action.MARK_RECOVERED))
        elif task.state.is_terminal:
            history.append(task)
        else:
            active_count += 1  # until it reaches a terminal state
            if is_nodeless:
                decisions.append(Tidy(task, Tidy.Action.TERMINATE))
    if service is None or not history:
        return decisions
    if any(
        is_drained(context.snapshot, task.node_id) and context.must_release_volume(task) for task in history
    ):
        return decisions  # `node ps` shows the stopped task until its data has left the node
    can_revert = get_effective_mode(service) in (Mode.REPLICATED, Mode.GLOBAL)
    if can_revert and not any(is_working(context.snapshot, task) for task in tasks):
        # Attempts to start a new version must not displace the task that the slot may revert to.
        source = find_revert_source(context.snapshot, tasks, service)
        if source is None and service.previous_spec is not None:
            # Nor may they erase the reason why it must not revert.
            source = find_upgrading_task(context.snapshot, slot_of(tasks[0]), service.previous_spec)
        # Its logs say why a database's new image exited.
        newer = find_converting_task(context.snapshot, service, slot_of(tasks[0]))
        # It may be the only record of where the replica's data is.
        last = find_unrecorded_writer(context.snapshot, service, tasks[0].slot)
        history = [task for task in history if task is not source and task is not newer and task is not last]
    return decisions + [
        Tidy(task, Tidy.Action.DELETE) for task in _list_expired(history, active_count, service, context)
    ]


def _has_just_recovered(task: Task, context: ReconcileContext) -> bool:
    """Return True if a restarted task has outlived a quick failure, and the snapshot has yet to show it."""
    since = context.volatile.get_running_since(task)
    if since is None or task.has_recovered or task.state is not TaskState.RUNNING or not task.is_desired:
        return False
    return not context.wait_until(since + QUICK_FAILURE_WINDOW, slot_of(task))


def _list_expired(
    history: list[Task], active_count: int, service: Service, context: ReconcileContext
) -> list[Task]:
    iteration = service.job_iteration
    if service.runs is None:
        # The task that failed an update has the error and the logs that explain it.
        cause = "" if service.update_status is None else service.update_status.task_id
        return _list_oldest([task for task in history if task.id != cause], active_count, iteration, context)
    expired = []
    for run in dict.fromkeys(task.job_iteration for task in history):
        tasks = [task for task in history if task.job_iteration == run]
        if not is_iteration_expired(service, run):
            tasks = _list_oldest(tasks, active_count if run == iteration else 0, iteration, context)
        expired += tasks
    return expired


def _list_oldest(
    history: list[Task], active_count: int, iteration: int, context: ReconcileContext
) -> list[Task]:
    """Return the oldest tasks in excess of the history limit, which also counts active tasks."""
    cluster = context.snapshot.cluster
    limit = 5 if cluster is None else cluster.spec.orchestration.task_history_retention_limit
    surplus = active_count + len(history) - max(limit, 1)
    # As in Docker, a negative limit means unlimited.
    if limit < 0 or surplus <= 0:
        return []

    def retention_order(task: Task) -> tuple[bool, int, int, int, str]:
        """Sort final tasks last, because deleting one would cause its slot to be refilled."""
        explains_empty_slot = task.job_iteration == iteration and is_task_final(task, context)
        return explains_empty_slot, task.created_at, task.restarts, task.version, task.id

    return sorted(history, key=retention_order)[:surplus]


def find_revert_source(snapshot: Snapshot, tasks: tuple[Task, ...], service: Service) -> Task | None:
    """Return the task whose version the slot reverts to if the current version cannot start.

    This is the last task of the previous spec, or else of any other version, provided that it was shut down
    and did not fail. Tasks of interrupted updates are newer, but may never have run.
    """
    previous = find_previous_version(snapshot, service)

    def rank(task: Task) -> tuple[bool, int, Id]:
        return (
            previous is not None and has_equivalent_template(snapshot, task, previous),
            task.updated_at,
            task.id,
        )

    candidates = (
        task
        for task in tasks
        if task.template_version != service.template_version
        and task.status.container is not None
        and not task.never_ran
    )
    last = max(candidates, key=rank, default=None)
    if last is None or last.state is not TaskState.SHUTDOWN:
        return None
    if any(task.is_desired and task.state is TaskState.STARTING for task in tasks):
        return last  # that start may still fail, and the slot doesn't revert until then
    # Without a source, the history drops the old task before the newer one that is the evidence against it.
    version = with_template(snapshot, service, last.template_version)
    return None if version is None or has_newer_data(snapshot, slot_of(last), version) else last
