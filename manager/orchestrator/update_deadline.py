"""Progress deadline for automatic updates. Pure.

Automatic updates are unattended, so they are rolled back if they stall, for example on an unschedulable task,
a hung image pull or an unmet dependency. The deadline resets whenever a new task starts or a pre-start hook
exits, so it does not limit the total duration of a large update. It also resets while the disruption budget
is used up by a node or a volume operation, because a rollback would have to wait as well.
"""

from msgspec.structs import replace

from cluster.api.objects import Service
from cluster.api.specs import SECOND
from cluster.api.states import TaskState, UpdateState
from cluster.api.update_codes import UpdateCode, UpdateFailure
from manager.orchestrator.budget_waits import find_update_wait
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.dependencies import get_pre_start_job
from manager.orchestrator.policies import get_canary_period
from manager.orchestrator.update import fail_update, with_update_failure
from manager.store.image_versions import is_automatic_update
from manager.store.update_order import get_update_config

PROGRESS_DEADLINE = 30 * 60.0
"""Seconds allowed without progress, in addition to the service's configured delays."""
HOOK_DEADLINE = 6 * 3600.0
"""Maximum run time of a pre-start hook, in seconds."""


def plan(service: Service, context: ReconcileContext) -> bool:
    """Fail an automatic update that is past its deadline. Return True if the service was modified."""
    status = service.update_status
    if status is None or status.state is not UpdateState.UPDATING or not is_automatic_update(service):
        return False
    job, timestamp = get_pre_start_job(context.snapshot, service), context.timestamp
    hook_tasks = () if job is None else context.snapshot.tasks_of(job.id).values()
    is_hook_running = any(task.state is TaskState.RUNNING for task in hook_tasks)
    # Stored timestamps may come from a previous leader's clock, so a leader change resets the deadline.
    started_at = max(status.started_at, 0 if job is None else job.updated_at)
    if (wait := find_update_wait(context.snapshot, service)) and wait.is_external:
        context.volatile.record_budget_wait(service, timestamp)
    progress = context.volatile.get_update_progress(service)
    settled = progress.started_at
    last_progress_at = max(
        timestamp.monotonic - (timestamp.wall - started_at) / SECOND,
        progress.budget_wait_at or context.volatile.leader_since,
        *settled.values(),
    )
    timeout = HOOK_DEADLINE if is_hook_running else PROGRESS_DEADLINE + _sum_configured_delays(service)
    if timestamp.monotonic < last_progress_at + timeout:
        # Round to whole seconds so that every pass sets the same timer.
        context.requeue_at(int(last_progress_at + timeout) + 1, service.id)
        return False

    minutes = round(timeout / 60)
    if job is not None and is_hook_running:
        # A rollback would stop the hook, possibly in the middle of a database migration.
        message = f"update paused because {job.spec.name} is still running after {minutes} minutes"
        updated = replace(service, update_status=replace(status, state=UpdateState.PAUSED, message=message))
        updated = with_update_failure(updated, UpdateFailure(UpdateCode.PRE_START_TIMEOUT), context.snapshot)
    else:
        reason = f"because it made no progress for {minutes} minutes"
        updated = fail_update(
            service,
            UpdateFailure(UpdateCode.PROGRESS_DEADLINE_EXCEEDED),
            reason,
            context,
            was_tried=bool(settled),
        )
    context.put_service(updated)
    return True


def _sum_configured_delays(service: Service) -> float:
    """Return the total configured delay between two new tasks, in seconds."""
    container = service.spec.task_template.container
    total = get_update_config(service).delay + get_canary_period(service) + (container.stop_grace_period or 0)
    return total / SECOND
