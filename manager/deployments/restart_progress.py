"""A service's progress while its tasks are moved or restarted without an update, as by a drain. Pure.

To a deployment, a replica is healthy while its old task serves. To the command that moves it, it is not done.
"""

from msgspec.structs import replace

from manager.deployments.progress import ServiceProgress, get_service_progress
from manager.orchestrator import dry_run
from manager.orchestrator.stops.handover import find_predecessor
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.drift import is_task_unschedulable
from manager.queries.lifecycle.policies import CRASH_LOOP_THRESHOLD
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.exit_reasons import format_task_error
from shoal_common.api.services.progress import ProgressCode, ProgressState
from shoal_common.api.states import Availability, TaskState
from shoal_common.api.update_codes import UpdateCode


def get_restart_progress(
    snapshot: Snapshot, service: Service, *, since: int, slot: int = 0
) -> ServiceProgress:
    """Like `get_service_progress`, but moves must finish, and only failures after index `since` count."""
    progress = get_service_progress(
        snapshot, service.spec.name, service.id, since=since, slot=slot, ignore_pause=True
    )
    cause = snapshot.tasks.get(progress.task_id)
    if progress.code == ProgressCode.CRASH_LOOP and cause is not None and cause.version <= since:
        # It may have crashed only while a service that it needs was away, so it gets another attempt.
        return replace(progress, state=ProgressState.PROGRESSING, code="")
    if progress.state not in (ProgressState.HEALTHY, ProgressState.PROGRESSING):
        return progress
    moves = _collect_moves(snapshot, service, slot)
    for old_id, attempts in moves.items():
        if failure := _find_final_failure(snapshot, service, snapshot.tasks[old_id], attempts, since):
            message = f"the replacement for replica {failure.slot} failed, so the old task keeps running"
            return replace(
                progress,
                state=ProgressState.FAILED,
                code=str(UpdateCode.TASK_FAILED),
                message=": ".join(filter(None, (message, format_task_error(failure.status.err)))),
                task_id=failure.id,
            )
    pending = [task for attempts in moves.values() for task in attempts if task.is_desired]
    moved = 0 if service.rebalance is None else progress.desired - service.rebalance.moves_left
    progress = replace(
        progress, healthy=max(0, progress.healthy - len(pending)), steps=progress.steps + moved - len(pending)
    )
    if progress.state is not ProgressState.HEALTHY or not (pending or service.rebalance):
        return progress
    if not pending:
        return replace(progress, state=ProgressState.PROGRESSING, message="rebalancing")
    task = max(pending, key=lambda task: bool(task.status.err))
    state = "running, not ready yet" if task.state is TaskState.RUNNING else task.state.api_name
    if task.state is TaskState.PREPARING:
        state = f"waiting for {snapshot.hostname_of(task.node_id)} to pull the image and create the container"
    state = dry_run.explain_engine_wait(snapshot, task) or state
    return replace(
        progress,
        state=ProgressState.PROGRESSING,
        code=str(ProgressCode.NO_ELIGIBLE_NODE) if is_task_unschedulable(task) else "",
        message=f"moving replica {task.slot}: {format_task_error(task.status.err) or state}",
        task_id=task.id,
    )


def _collect_moves(snapshot: Snapshot, service: Service, slot: int) -> dict[Id, list[Task]]:
    """Return the attempts to replace each task that keeps running until one of them is ready."""
    tasks, moves = snapshot.tasks_of(service.id), dict[Id, list[Task]]()
    for task in sorted(tasks.values(), key=creation_order):
        old = tasks.get(task.replaces) or find_predecessor(snapshot, task)
        if old is not None and old.is_desired and slot in (0, task.slot):
            moves.setdefault(old.id, []).append(task)
    return moves


def _find_final_failure(
    snapshot: Snapshot, service: Service, old: Task, attempts: list[Task], since: int
) -> Task | None:
    """Return the last failed replacement, unless the move is still worth waiting for."""
    failed = [
        task
        for task in attempts
        if task.version > since and task.state in (TaskState.FAILED, TaskState.REJECTED)
    ]
    node = snapshot.nodes.get(old.node_id)
    is_retried = service.rebalance is not None or (
        node is not None and node.spec.availability is Availability.DRAIN
    )
    if failed and not failed[-1].replaces:
        # A stop-first successor has no link to the earlier attempts, but counts them.
        return failed[-1] if failed[-1].quick_failures + 1 >= CRASH_LOOP_THRESHOLD else None
    return failed[-1] if len(failed) >= (CRASH_LOOP_THRESHOLD if is_retried else 1) else None
