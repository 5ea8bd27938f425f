"""Liveness probes for the host of a node whose daemon is unresponsive."""

import asyncio

from manager.dispatcher.peers import data_plane_settings
from manager.queries.nodes.peers import build_peer
from manager.store.snapshot import Snapshot
from node_agent.host.addresses import DEFAULT_PORT
from shoal_common.api.ids import Id
from worker.data_plane.peer_monitor import PROBE_TIMEOUT, probe_node
from worker.data_plane.plan.object_names import routing_mesh_address


async def probe_host(snapshot: Snapshot, node_id: Id) -> bool:
    """Probe a node's kernel over the routing mesh. Returns True if it responds or cannot be probed.

    The mesh and its rules live in the kernel, so like containers they outlive the daemon.
    """
    address = _find_mesh_address(snapshot, node_id)
    return not address or await probe_node(address)


async def ping_host(snapshot: Snapshot, node_id: Id) -> bool:
    """Return True only if the node's host answers: over the routing mesh, or else at its own address."""
    managers = (node for node in snapshot.nodes.values() if node.member is not None)
    address = _find_mesh_address(snapshot, node_id)
    if address and all(manager.description.in_routing_mesh for manager in managers):
        return await probe_node(address)
    node = snapshot.nodes.get(node_id)
    return node is not None and bool(node.status.addr) and await _answers(node.status.addr)


async def _answers(host: str) -> bool:
    """A refused connection is an answer too. A firewall is most likely to pass the cluster's own port."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            _, writer = await asyncio.open_connection(host, DEFAULT_PORT)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    writer.close()
    return True


def _find_mesh_address(snapshot: Snapshot, node_id: Id) -> str:
    peer = build_peer(snapshot.nodes.get(node_id), snapshot.cluster)
    subnet = data_plane_settings(snapshot).ingress_subnet
    if peer is None or not peer.in_routing_mesh or not subnet:
        return ""
    return routing_mesh_address(subnet, peer.number)
