"""Keeps a start-first update's old task while a client's node can't learn of the new one. Pure.

A node whose daemon is restarting or silent keeps its containers, which still call the backends that it
last received. The update waits until the node is back or down, but for at most `MAX_CLIENT_WAIT` in total.
That time doesn't count against the progress deadline. Drains and rollbacks don't wait.
"""

from collections.abc import Callable

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Wait, WaitReason
from manager.orchestrator.volatile_state import ClientWait
from manager.queries.availability.serving import Serving, get_serving
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.drift import is_node_down
from manager.queries.lifecycle.policies import is_paused, is_updating
from manager.queries.nodes.silence import is_marked_away
from manager.queries.stacks.revisions import was_restored
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.states import TaskState

MAX_CLIENT_WAIT = 60.0
"""Seconds in one rollout. Like other delays, it starts over with a new leader."""
RECHECK_INTERVAL = 0.25


def begin_service(service: Service, context: ReconcileContext) -> None:
    """Count the update's wait since the last pass. The wait ends unless a slot renews it."""
    waits, now = context.volatile.client_waits, context.timestamp.monotonic
    if not _may_wait(service):
        waits.pop(service.id, None)
        return
    wait = waits.get(service.id)
    if wait is None or wait.template_version != service.template_version:
        waits[service.id] = ClientWait(template_version=service.template_version, update_seen_at=now)
    elif wait.since is not None:
        wait.spent, wait.since = wait.spent + now - wait.since, None


def should_wait(old: Task, service: Service, context: ReconcileContext) -> bool:
    """Return True if the old task must stay, although its replacement serves."""
    wait, now = context.volatile.client_waits.get(service.id), context.timestamp.monotonic
    if wait is None or wait.template_version != service.template_version or wait.spent >= MAX_CLIENT_WAIT:
        return False
    if context.get_eviction_reason(old, service) is not None:
        return False

    def is_away(node: Node) -> bool:
        # A quick update would be over before a node that has just stopped is marked as silent.
        return is_marked_away(node) or not context.has_heartbeat(node.id, wait.update_seen_at)

    key = (service.id, old.template_version)
    if key not in context.absent_clients:
        context.absent_clients[key] = _list_client_nodes(context.snapshot, service, old, is_away)
    if not context.absent_clients[key] or get_serving(context.snapshot, old) is Serving.NONE:
        return False
    if wait.since is None:
        wait.since = now
    context.requeue_at(now + RECHECK_INTERVAL, service.id)
    return True


def describe_wait(old: Task, context: ReconcileContext) -> Wait:
    name = min(node.called for node in context.absent_clients[old.service_id, old.template_version])
    detail = f"keeping the previous task for clients on node {name}, which is not responding"
    return Wait(old, WaitReason.CLIENTS, detail)


def _may_wait(service: Service) -> bool:
    is_rolling_out = is_updating(service) or is_paused(service)
    return is_rolling_out and not is_rolling_back(service) and service.canaries is None


def _list_client_nodes(
    snapshot: Snapshot, service: Service, old: Task, is_away: Callable[[Node], bool]
) -> list[Node]:
    """Return the absent nodes that run another service or a container on one of the old task's networks."""
    attached = (snapshot.networks.get(attachment.network_id) for attachment in old.attachments)
    networks = {network.id: network for network in attached if network and not network.spec.ingress}
    if not networks or was_restored(snapshot, service):
        return []
    hosts = {
        item.node_id for network in networks.values() for item in network.attachments if not item.stopped
    }

    def has_client(node: Node) -> bool:
        return node.id in hosts or any(
            attachment.network_id in networks
            for task in snapshot.tasks_on(node.id).values()
            if task.service_id != service.id and task.state is TaskState.RUNNING
            for attachment in task.attachments
        )

    return [
        node
        for node in snapshot.nodes.values()
        if not is_node_down(node) and is_away(node) and has_client(node)
    ]
