"""The rollback of an update that has stalled until its progress deadline. Pure.

A stalled update is failed only if its failure action is `rollback`, as it is for all automatic updates. Any
other update may still finish.

The deadline resets whenever a new task starts or becomes ready, or a pre-start hook exits, so it does not
limit the total duration of a large update. It is suspended while no slot is in progress because a node or a
volume operation uses up the disruption budget, since a rollback would have to wait as well. The same applies
during `client_waits`, and while the update waits for another service's pre-start hooks.
"""

from manager.orchestrator import dry_run
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Step, Wait, WaitReason
from manager.orchestrator.releases.probation import MAX_CAUSE_LENGTH
from manager.orchestrator.releases.rollback import fail_update
from manager.orchestrator.updates.budget import is_blocked_externally
from manager.orchestrator.updates.update import get_failure_action, pause
from manager.queries.lifecycle.deadlines import format_timeout, get_progress_timeout, has_running_job
from manager.queries.lifecycle.dependencies import creation_order, get_pre_start_job, list_awaited_hook_owners
from manager.queries.lifecycle.drift import is_task_unreachable, is_task_unschedulable
from manager.queries.lifecycle.waiting_replicas import waits_for_node
from manager.queries.services.references import ROLLBACK
from manager.store.indexes import slot_of
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import UpdateState
from shoal_common.api.update_codes import UpdateCode, UpdateFailure


def plan(service: Service, context: ReconcileContext) -> Service | None:
    """Fail an update that is past its deadline. Return the modified service, or None."""
    status, snapshot = service.update_status, context.snapshot
    if status is None or status.state is not UpdateState.UPDATING or get_failure_action(service) != ROLLBACK:
        return None
    timeout = get_progress_timeout(snapshot, service)
    expires_at = _track_progress(service, context) + timeout
    if context.timestamp.monotonic < expires_at:
        # Round to whole seconds so that every pass sets the same timer.
        context.requeue_at(int(expires_at) + 1, service.id)
        return None

    job = get_pre_start_job(snapshot, service)
    if job is not None and has_running_job(snapshot, job):
        # A rollback would stop the hook, possibly in the middle of a database migration.
        reason = f"because {job.spec.name} is still running after {round(timeout / 60)} minutes"
        return pause(service, UpdateFailure(UpdateCode.PRE_START_TIMEOUT), reason)
    task = _find_stalled_task(service, context)
    cause = _explain_stall(service, task, context)
    return fail_update(
        service,
        UpdateFailure(UpdateCode.PROGRESS_DEADLINE_EXCEEDED, task.id if task else ""),
        f"because it made no progress for {format_timeout(timeout)}: {cause}",
        context,
        was_tried=bool(context.volatile.get_update_progress(service).started_at),
    )


def note_waits(service: Service, decisions: Step, context: ReconcileContext) -> None:
    """Suspend the deadline until the next pass if the update waits for clients, a node or a volume."""
    is_held = any(
        wait.reason is WaitReason.CLIENTS
        or (wait.reason is WaitReason.UPDATE_BUDGET and wait.refusal and wait.refusal.is_external)
        for wait in decisions
        if isinstance(wait, Wait)
    )
    (context.volatile.held_updates.add if is_held else context.volatile.held_updates.discard)(service.id)


def _track_progress(service: Service, context: ReconcileContext) -> float:
    """Record how far the update has come, and return the monotonic time at which it last advanced."""
    snapshot, progress = context.snapshot, context.volatile.get_update_progress(service)
    tasks = [task for task in context.list_desired_tasks(service) if not is_task_unreachable(snapshot, task)]
    waiting = {
        slot_of(task) for task in tasks if not task.is_ready and waits_for_node(snapshot, service, task.slot)
    }
    tasks = [task for task in tasks if slot_of(task) not in waiting]
    new = [task for task in tasks if context.is_up_to_date(task, service)]
    ready = context.count_tasks(task for task in new if task.is_ready and task.has_current_files)
    # Replicas that wait for their node, or did not fit before the update, are no reason to undo it.
    is_restored = ready + context.count_slots(waiting) >= progress.peak_ready
    surplus = context.count_tasks(filter(is_task_unschedulable, new)) if is_restored else 0
    is_rolled_out = ready > 0 and ready + surplus == context.count_tasks(tasks)
    job = get_pre_start_job(snapshot, service)
    return context.volatile.track_update(
        service,
        context.timestamp,
        phase=(
            service.canaries is None,
            0 if job is None else job.job_iteration,
            has_running_job(snapshot, service),
            context.get_wait_reason(service),
            len(progress.started_at),
            ready,
        ),
        is_suspended=is_rolled_out or bool(list_awaited_hook_owners(snapshot, service)),
    )


def _find_stalled_task(service: Service, context: ReconcileContext) -> Task | None:
    """Return the latest new task that is not ready, preferably one with an error of its own."""
    tasks = (
        task
        for task in context.snapshot.tasks_of(service.id).values()
        if context.is_up_to_date(task, service)
        and not task.is_ready
        and (task.is_desired or task.updated_at > service.update_started_at)
    )

    def rank(task: Task) -> tuple[object, ...]:
        return (
            not is_blocked_externally(slot_of(task), service, context),
            bool(task.status.err),
            creation_order(task),
        )

    return max(tasks, key=rank, default=None)


def _explain_stall(service: Service, task: Task | None, context: ReconcileContext) -> str:
    if reason := context.get_wait_reason(service) or service.pending_reason:
        return reason
    if task is None:
        return "no further task was updated"
    if reason := dry_run.explain_engine_wait(context.snapshot, task):
        return reason
    # A task's error can hold process output of any length.
    error = " ".join(task.status.err.split())[:MAX_CAUSE_LENGTH]
    return error or f"task {task.id} is {task.state.api_name}, and not ready"
