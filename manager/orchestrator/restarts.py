"""Whether a task that has terminated is replaced, and how long its replacement waits. Pure."""

from manager.data.replicas import get_project_id
from manager.data.volumes import is_bound_to_primary
from manager.jobs.states import get_effective_mode
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.volatile_state import QUICK_FAILURE_WINDOW
from manager.queries.availability.retries import is_interrupted_for_good
from manager.queries.lifecycle.policies import (
    ANY,
    CRASH_LOOP_THRESHOLD,
    NONE,
    ON_FAILURE,
    PROJECT_RESTART_DELAY,
    UNSTARTED,
    compute_backoff_delay,
    get_restart_delay,
    get_restart_policy,
)
from manager.queries.lifecycle.working_version import has_crashed
from manager.store.indexes import Slot, slot_of
from manager.store.sidecars import is_orphaned_sidecar, is_started_one_off
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.exit_reasons import ENDED_BY_RESTART, ENDED_UNKNOWN
from shoal_common.api.services.sidecars import is_one_off
from shoal_common.api.specs import SECOND, Mode, RestartPolicy
from shoal_common.api.states import TaskState


def is_slot_occupied(tasks: tuple[Task, ...], context: ReconcileContext) -> bool:
    """Return True if the slot needs no new task, because it has a task that should be running or that has
    terminated and will not be restarted.
    """
    return any(task.is_desired or is_task_final(task, context) for task in tasks)


def is_task_final(task: Task, context: ReconcileContext) -> bool:
    """Return True if the task has terminated and will not be restarted. Only an update replaces it."""
    if not task.state.is_terminal or task.desired_state is TaskState.REMOVE:
        return False
    policy = get_restart_policy(
        context.snapshot.template_of(task).spec, context.snapshot.services.get(task.service_id)
    )
    return not should_restart(policy, task, context)


def should_restart(policy: RestartPolicy, task: Task, context: ReconcileContext) -> bool:
    """Return True if the restart policy allows replacing a terminated task."""
    if is_started_one_off(context.snapshot, task):
        return False
    service = context.snapshot.services.get(task.service_id)
    if task.end_cause == ENDED_BY_RESTART and service is not None and is_one_off(service.spec):
        return False  # a user's command is not repeated behind their back
    if is_interrupted_for_good(context.snapshot, task):
        return False
    if task.state not in (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED) or task.was_interrupted:
        return True  # stopped by the orchestrator, lost with its node, or restarted by an operator
    if task.end_cause == ENDED_UNKNOWN:
        return False  # it may have finished its work
    if task.is_successor and task.never_ran:
        return True  # the replica's process never exited, so the policy has nothing to count
    if is_orphaned_sidecar(context.snapshot, task):
        return True  # the main task may have caused the exit, so a sidecar always restarts with it
    condition = policy.condition or ANY
    if condition == NONE or (condition == ON_FAILURE and task.state is TaskState.COMPLETE):
        return False
    if condition == UNSTARTED and not task.was_rejected:
        return False
    if not policy.max_attempts:
        return True
    if not policy.window:
        return task.restarts < policy.max_attempts
    attempts = context.volatile.count_recent_restarts(slot_of(task), policy.window, context.timestamp)
    if service is not None and get_effective_mode(service) in (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB):
        attempts = _count_job_attempts(task, policy.window, attempts, context)
    return attempts < policy.max_attempts


def _count_job_attempts(task: Task, window: int, remembered: int, context: ReconcileContext) -> int:
    """Return the restarts that count against a job's failed task, given those that this leader remembers.

    The window is judged once, when the task fails. The store holds the result: the task is no longer desired,
    and has a replacement or not. Other services are judged again, because a later attempt can end an outage.
    """
    slot_tasks = context.snapshot.tasks_of_slot(*slot_of(task))
    run = [other for other in slot_tasks if other.job_iteration == task.job_iteration]
    if not task.is_desired:
        return 0 if any(other.restarts > task.restarts for other in run) else task.restarts
    # The history covers earlier leaders, and the memory covers pruned tasks, but also earlier runs.
    since = context.timestamp.wall - window
    # An evicted task's replacement has the same number, and is not another attempt.
    expired = {0, *(other.restarts for other in run if other.created_at <= since)}
    recorded = len({other.restarts for other in run} - expired)
    return min(task.restarts, max(recorded, remembered))


# -- delays --------------------------------------------------------------------------------------------------
def compute_restart_delay(
    slot: Slot, task: Task, service: Service, context: ReconcileContext, quick_failures: int
) -> int:
    """Return the start delay for a failed task's replacement, in nanoseconds."""
    # A rejection (missing image, path or port) may be node-specific. Allow one attempt per node before
    # backing off.
    other_nodes = 0
    if slot[1] and task.was_rejected and not is_bound_to_primary(context.snapshot, task):
        other_nodes = len(context.snapshot.nodes) - 1
    if other_nodes and task.status.rejected and quick_failures < CRASH_LOOP_THRESHOLD:
        return 0  # the container never started, so retry immediately
    policy = get_restart_policy(service.spec.task_template, service)
    is_late = (task.status.uptime or 0) >= QUICK_FAILURE_WINDOW * SECOND
    is_project = get_project_id(context.snapshot, context.snapshot.template_of(task))
    # A node can report `docker restart` as a stop, if it looks before the container has started again.
    is_unplanned = task.was_stopped_by_operator or has_crashed(context.snapshot, task)
    if policy.delay is None and is_project and is_late and is_unplanned:
        return PROJECT_RESTART_DELAY
    backoff = compute_backoff_delay(policy, service.extensions.restart_backoff, quick_failures - other_nodes)
    return max(get_restart_delay(policy), backoff)


def get_remaining_delay(task: Task, context: ReconcileContext) -> int:
    """Return the remainder of the task's start delay, in nanoseconds.

    Returns 0 for a started task, because an eviction is not a failure and adds no delay.
    """
    if task.desired_state > TaskState.READY:
        return 0
    waiting_since = context.volatile.get_delay_start(task)
    if waiting_since is None:
        return task.start_after
    elapsed = context.timestamp.monotonic - waiting_since
    return max(0, task.start_after - int(elapsed * SECOND))


def is_awaiting_retry(slot: Slot, task: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if the task failed during its start delay, and its replacement must wait out the rest."""
    if task.desired_state >= TaskState.RUNNING or not context.is_up_to_date(task, service):
        return False
    return is_delayed(slot, task, context)


def is_delayed(slot: Slot, task: Task, context: ReconcileContext) -> bool:
    """Return True, and set a timer for the slot, until the task's start delay has expired."""
    since = context.volatile.get_delay_start(task)
    deadline = (context.timestamp.monotonic if since is None else since) + task.start_after / SECOND
    return context.wait_until(deadline, slot)
