"""Liveness probe for the host of a node whose daemon is unresponsive."""

from manager.dispatcher.peers import data_plane_settings
from manager.queries.nodes.peers import build_peer
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from worker.data_plane.peer_monitor import probe_node
from worker.data_plane.plan.object_names import routing_mesh_address


async def probe_host(snapshot: Snapshot, node_id: Id) -> bool:
    """Probe a node's kernel over the routing mesh. Returns True if it responds or cannot be probed.

    The mesh and its rules live in the kernel, so like containers they outlive the daemon.
    """
    peer = build_peer(snapshot.nodes.get(node_id), snapshot.cluster)
    subnet = data_plane_settings(snapshot).ingress_subnet
    if peer is None or not peer.in_routing_mesh or not subnet:
        return True
    return await probe_node(routing_mesh_address(subnet, peer.number))
