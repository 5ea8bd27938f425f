"""Explanations of why a service waits for a down node on which its task may still be running. Pure."""

from collections.abc import Iterator
from typing import NamedTuple

from manager.data.pins import has_local_data
from manager.data.writers import find_previous_writer, is_sole_writer
from manager.diagnostics.node_removal import suggest_removal
from manager.diagnostics.problem import Remediation
from manager.queries.availability.identity import is_on_down_node
from manager.queries.availability.lost_tasks import awaits_lease, is_held, is_unrepeatable
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.states import TaskState
from shoal_common.text.suggestion import Suggestion


class NodeWait(NamedTuple):
    node: Node
    reason: str
    outlook: str
    """How the wait ends without the user."""
    remediation: Remediation


def find_node_waits(snapshot: Snapshot, service: Service) -> Iterator[NodeWait]:
    """Yield a wait for each down node. For stateful services, see `explain_identity`."""
    if service.extensions.stateful:
        return
    awaited = {}
    for task in snapshot.select_tasks(
        service.id, lambda task: task.is_desired and not task.state.is_terminal
    ):
        if task.desired_state is TaskState.READY:
            writer = find_previous_writer(snapshot, service, task.slot)
            if writer is not None and is_on_down_node(snapshot, writer):
                awaited[writer.node_id] = writer
        elif task.slot and not task.main_task_id and is_held(snapshot, task):
            awaited[task.node_id] = task
    for _, task in sorted(awaited.items()):
        yield _explain_wait(snapshot, service, task)


def _explain_wait(snapshot: Snapshot, service: Service, task: Task) -> NodeWait:
    name, node = service.spec.name, snapshot.nodes[task.node_id]
    outlook = f"it continues when {node.called} returns"
    if is_unrepeatable(snapshot, task):
        risk = "its restart policy allows no further attempt"
        remediation = Remediation(
            code="restart_service",
            text="If it is safe to repeat the work, start it again",
            command=Suggestion("service update --force", name),
            details={"service": name},
        )
        if service.runs is not None and service.runs.schedule is not None:
            outlook += ", unless the next scheduled run has started by then"
    elif not is_sole_writer(snapshot, task):
        risk = "a second task could corrupt its data"
        outlook += ", or elsewhere once that host stops answering"
        text = f"Start shoald on {node.called}, or power that host off"
        remediation = suggest_removal(
            snapshot, node, f"{text}. If the task's container has stopped, remove the node", fallback=text
        )
    elif has_local_data(snapshot, task):
        risk = "no other node has its data"
        text = f"If {node.called} is lost for good, remove it to start the task elsewhere without its data"
        remediation = suggest_removal(snapshot, node, text, fallback=f"Bring {node.called} back")
    else:
        risk = "a second task could corrupt its data"
        remediation = _suggest_removal(snapshot, node)
        if awaits_lease(snapshot, task):
            outlook += (
                ", or elsewhere if that host doesn't respond after the deadline of --on-disconnect stop"
            )
    reason = f"its task may still be running on {node.called}, which is down, and {risk}"
    return NodeWait(node, reason, outlook, remediation)


def _suggest_removal(snapshot: Snapshot, node: Node) -> Remediation:
    condition = f"If {node.called} is powered off and other nodes can mount the data"
    return suggest_removal(
        snapshot,
        node,
        f"{condition}, remove the node to start the task there",
        fallback=f"Bring {node.called} back",
    )


def format_node_wait(wait: NodeWait) -> str:
    command = f": `{wait.remediation.command}`" if wait.remediation.command else ""
    return f"{wait.reason}; {wait.outlook}. {wait.remediation.text}{command}"
