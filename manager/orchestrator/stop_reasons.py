"""What users read about a stop: the rule's reason, or the event that made the rule apply. Pure."""

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import StopReason
from manager.queries.lifecycle.drift import is_node_down
from manager.queries.lifecycle.evictions import is_drained
from shoal_common.api.objects import Task
from shoal_common.api.services import stop_reasons

_REQUESTS = {
    StopReason.SERVICE_REMOVED: stop_reasons.REMOVED,
    StopReason.SCALED_DOWN: stop_reasons.SCALED_DOWN,
    StopReason.EARLIER_RUN: stop_reasons.EARLIER_RUN,
    StopReason.OUTDATED: stop_reasons.UPDATED,
    StopReason.ABANDONED: stop_reasons.UPDATED,
}
_MOVES = (StopReason.REPLACED, StopReason.EVICTED, StopReason.NODE_LOST)


def describe_stop(task: Task, reason: StopReason, context: ReconcileContext) -> str:
    """Return the task's `stop_reason`."""
    if task.state.is_terminal:
        return ""
    return _REQUESTS.get(reason) or (reason in _MOVES and _find_cause(task, context)) or reason.value


def _find_cause(task: Task, context: ReconcileContext) -> str:
    snapshot = context.snapshot
    node, name = snapshot.nodes.get(task.node_id), snapshot.get_node_name(task.node_id)
    service = snapshot.services.get(task.service_id)
    if task.node_id and node is None:
        return "its node was removed"
    if node is not None and is_node_down(node):
        return f"node {name} was down"
    if is_drained(snapshot, task.node_id):
        return f"node {name} was drained"
    if context.must_release_volume(task):
        return "its volume was being moved or restored"
    if service is not None and not context.is_up_to_date(task, service):
        return stop_reasons.UPDATED
    if context.is_excluded(task):
        return f"node {name} no longer met its constraints"
    return "its service was rebalanced" if service is not None and service.rebalance else ""
