"""Decides when the connections to a task on a lost node are reset. No I/O.

A dead node closes nothing, so its clients would wait for a reply until TCP gives up, or forever. Each node
therefore tracks the remote tasks whose node it has seen down, and resets their connections exactly once:

- After a grace period, if the managers have replaced the task or given it up, or if it is stateless and
  its service has a ready task.
- At once if the task is no longer listed, because another task may get its address. This includes a task
  that is found to have ended when its node comes back.

Any other task keeps its connections, however long its node is down.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.network.endpoint import Backend, EndpointUpdate, ServiceEndpoint
from worker.data_plane.plan.flows import TCP, LostDestinations
from worker.data_plane.plan.node_state import EndpointView, LostStage, LostTask, NodeNetworkState
from worker.data_plane.plan.object_names import routing_mesh_address
from worker.data_plane.plan.service_changes import diff_services

RESET_GRACE_PERIOD = 3.0
"""Minimum seconds between a task's replacement and the reset. A node that has only lost its daemon or its
managers can still finish the requests that are in progress.
"""


def may_report_loss(update: EndpointUpdate) -> bool:
    """Return False if the update can't add a lost task. The cost is proportional to the update."""
    if update.complete or update.peers is not None or update.peer_changes is not None:
        return True
    changed = (
        *(service.backends for service in update.services),
        *(delta.backends for delta in update.backend_changes),
    )
    return any(backend.node_lost for backends in changed for backend in backends)


def track_lost_tasks(
    state: NodeNetworkState, view: EndpointView, node_id: Id, *, is_resync: bool
) -> Mapping[Id, LostTask]:
    """Return `state.lost_tasks`, updated for a new view.

    `is_resync` means that this node may have missed updates. Any task that has ended since the previous view
    may then have been lost with its node.
    """
    before, tasks = state.view, dict(state.lost_tasks)
    removed_nodes = () if before.peers is view.peers else before.peers.keys() - view.peers.keys()
    by_node: Mapping[Id, list[Backend]] = {}
    for change in diff_services(before.services, view.services).values():
        old, new = change.before, change.after
        if old is not None and (tasks or is_resync or removed_nodes):
            listed = set[Id]()
            for backend in change.removed:
                known = tasks.get(backend.task_id)
                if known is not None and known.stage is LostStage.RESET:
                    del tasks[backend.task_id]
                elif backend.node_id != node_id and (known or is_resync or backend.node_id in removed_nodes):
                    task = _build_lost_task(backend, old, before, known, LostStage.ENDED)
                    by_node = by_node or _group_by_node(view)
                    listed = listed or {sibling.task_id for sibling in (new.backends if new else ())}
                    neighbors = by_node.get(backend.node_id, ())
                    tasks[backend.task_id] = _spare_successors(task, neighbors, listed, is_resync=is_resync)
        if new is None:
            continue
        # A change to one task can give the clients of a lost one somewhere else to go.
        watched = (backend for backend in map(new.find_backend, tasks) if backend and backend.stateless)
        backends = new.backends if is_resync else (*change.backends, *watched)
        has_ready_task = any(backend.ready for backend in new.backends)
        for backend in backends:
            if (backend.node_lost or backend.task_id in tasks) and backend.node_id != node_id:
                known = tasks.get(backend.task_id)
                stage = _get_stage(backend, known, has_ready_task=has_ready_task)
                peers_view = view if backend.node_id in view.peers else before
                tasks[backend.task_id] = _build_lost_task(backend, new, peers_view, known, stage)
    return tasks


def _group_by_node(view: EndpointView) -> dict[Id, list[Backend]]:
    by_node: dict[Id, list[Backend]] = {}
    for service in view.services.values():
        for backend in service.backends:
            by_node.setdefault(backend.node_id, []).append(backend)
    return by_node


def _get_stage(backend: Backend, known: LostTask | None, *, has_ready_task: bool) -> LostStage:
    """Return the stage of a listed task. If its node is back, a replaced task drains as usual."""
    if not backend.abandoned and not (backend.stateless and has_ready_task):
        return LostStage.WATCHED
    return LostStage.ABANDONED if known is None or known.stage is LostStage.WATCHED else known.stage


def _build_lost_task(
    backend: Backend, service: ServiceEndpoint, view: EndpointView, known: LostTask | None, stage: LostStage
) -> LostTask:
    nodes = []
    if (peer := view.peers.get(backend.node_id)) is not None:
        nodes.append(peer.addr)
        if view.ingress_subnet:
            nodes.append(routing_mesh_address(view.ingress_subnet, peer.number))
    numbers = [port.published_port for port in service.all_ports if (port.protocol or TCP) == TCP]
    ports = frozenset((node, number) for node in nodes for number in numbers)
    # The view no longer describes the ports of a removed service, or a removed node.
    return LostTask(
        stage=stage, addresses=backend.addresses, ports=ports or (known.ports if known else ports)
    )


def _spare_successors(
    task: LostTask, neighbors: Collection[Backend], siblings: Collection[Id], *, is_resync: bool
) -> LostTask:
    """Remove the destinations of an ended task at which another task on its node may have clients.

    `neighbors` are the tasks on that node, and `siblings` those of its service. A successor on another node
    has no clients here yet, because this node has been routing the address to the old one.
    """
    reused = {
        address
        for backend in neighbors
        if backend.ready or is_resync
        for address in backend.addresses.items()
    }
    shares_ports = any(
        backend.task_id in siblings and not backend.node_lost and (backend.ready or backend.container_id)
        for backend in neighbors
    )
    return replace(
        task,
        addresses=dict(task.addresses.items() - reused),
        ports=frozenset() if shares_ports else task.ports,
    )


def find_abandoned(state: NodeNetworkState) -> frozenset[Id]:
    """Return the tasks that are waiting for their grace period to end."""
    return frozenset(key for key, task in state.lost_tasks.items() if task.stage is LostStage.ABANDONED)


def with_grace_expired(state: NodeNetworkState, task_ids: Collection[Id]) -> NodeNetworkState:
    """Make the resets of these tasks due, if they are still abandoned."""
    due = {
        key: replace(state.lost_tasks[key], stage=LostStage.DUE)
        for key in find_abandoned(state).intersection(task_ids)
    }
    return replace(state, lost_tasks={**state.lost_tasks, **due}) if due else state


def with_resets_done(state: NodeNetworkState, applied: NodeNetworkState) -> NodeNetworkState:
    """Record the resets of the pass that applied `applied`. Returns `state` itself if there were none."""
    done = [
        key
        for key, task in applied.lost_tasks.items()
        if task.needs_reset and state.lost_tasks.get(key) == task
    ]
    if not done:
        return state
    tasks = dict(state.lost_tasks)
    for key in done:
        task = tasks.pop(key)
        if task.stage is LostStage.DUE:
            tasks[key] = replace(task, stage=LostStage.RESET)
    return replace(state, lost_tasks=tasks)


def find_lost_destinations(state: NodeNetworkState) -> LostDestinations:
    """Return the destinations whose connections the next pass must reset."""
    due = [task for task in state.lost_tasks.values() if task.needs_reset]
    if not due:
        return LostDestinations()
    by_network: dict[Id, set[str]] = {}
    networks = state.networks
    for task in due:
        for network_id in task.addresses.keys() & networks.keys():
            address = task.addresses[network_id]
            ipv6 = derive_ipv6(networks[network_id].ipv6_subnet, address)
            by_network.setdefault(network_id, set()).update(filter(None, (address, ipv6)))
    return LostDestinations(
        addresses={
            key: frozenset(address for network in shared for address in by_network[network])
            for key, client in state.tasks.items()
            if (shared := client.addresses.keys() & by_network.keys())
        },
        ports=frozenset(port for task in due for port in task.ports),
    )
