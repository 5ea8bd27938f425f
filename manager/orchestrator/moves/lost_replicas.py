"""Release of the stateful tasks and sole writers on down nodes that were never allowed to start. Pure.

Any other stateful task stays on its down node, because it may still be running there. An expired fencing
lease does not prove otherwise: the host may have lost its watchdog together with its daemon.
"""

from collections.abc import Callable, Iterable

from manager.orchestrator.context import ReconcileContext
from manager.queries.availability.identity import is_on_down_node
from manager.queries.availability.lost_tasks import is_sole_writer
from shoal_common.api.changes import TaskChange
from shoal_common.api.objects import Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState


def plan(service: Service, context: ReconcileContext) -> bool:
    """Terminate the tasks that cannot be running. Return True if so, and the service must wait a pass."""
    snapshot = context.snapshot
    if not any(
        snapshot.templates[service.id, version].stateful
        for version in snapshot.template_versions.get(service.id) or ()
    ):
        return False
    tasks = (task for _, task in sorted(snapshot.tasks_of(service.id).items()))
    return _release(tasks, lambda task: snapshot.template_of(task).stateful, context)


def plan_slot(tasks: Iterable[Task], context: ReconcileContext) -> bool:
    """Like `plan`, for sole writers. After an eviction, nothing would show that they could not start."""
    return _release(tasks, lambda task: is_sole_writer(context.snapshot, task), context)


def _release(tasks: Iterable[Task], would_block: Callable[[Task], bool], context: ReconcileContext) -> bool:
    prepared = [
        task
        for task in tasks
        if task.desired_state <= TaskState.READY
        and not task.state.is_terminal
        and is_on_down_node(context.snapshot, task)
        and would_block(task)
    ]
    for task in prepared:
        status = TaskStatus(
            state=TaskState.SHUTDOWN,
            timestamp=context.timestamp.wall,
            message="node went down before the task was started",
            container=task.status.container,
        )
        context.changes.append(TaskChange(id=task.id, desired_state=TaskState.SHUTDOWN, status=status))
    return bool(prepared)
