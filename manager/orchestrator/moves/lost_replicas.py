"""Release of the stateful tasks and sole writers on down nodes that were never allowed to start. Pure.

Any other stateful task stays on its down node, because it may still be running there. An expired fencing
lease does not prove otherwise: the host may have lost its watchdog together with its daemon.
"""

from collections.abc import Callable, Iterable

from manager.data.writers import blocks_successor
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Step, StopReason, stop
from manager.queries.availability.identity import is_on_down_node
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import TaskState


def plan(service: Service, context: ReconcileContext) -> Step:
    """Terminate the tasks that cannot be running. The service then waits a pass."""
    snapshot = context.snapshot
    if not any(
        snapshot.templates[service.id, version].stateful
        for version in snapshot.template_versions.get(service.id) or ()
    ):
        return []
    tasks = (task for _, task in sorted(snapshot.tasks_of(service.id).items()))
    return _release(tasks, lambda task: snapshot.template_of(task).stateful, context)


def plan_slot(tasks: Iterable[Task], context: ReconcileContext) -> Step:
    """Like `plan`, for other writers. After an eviction, nothing would show that they could not start."""
    return _release(tasks, lambda task: blocks_successor(context.snapshot, task), context)


def _release(tasks: Iterable[Task], would_block: Callable[[Task], bool], context: ReconcileContext) -> Step:
    prepared = [
        task
        for task in tasks
        if task.desired_state <= TaskState.READY
        and not task.state.is_terminal
        and is_on_down_node(context.snapshot, task)
        and would_block(task)
    ]
    return stop(prepared, StopReason.NEVER_STARTED)
