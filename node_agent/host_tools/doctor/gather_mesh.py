"""Reachability probes over the routing mesh, which carries task traffic.

Firewalls on the path to other nodes cannot be inspected, so each node is pinged at both its mesh address and
its node address. A host that is down responds on neither, and the managers list none of its tasks as ready.
"""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress

from shoal_common.api.ids import Id
from shoal_common.kernel.rtnetlink import Link
from worker.data_plane.path_mtu import find_black_holes, get_mesh_addresses, ping_all
from worker.data_plane.peer_monitor import get_backend_node_addresses, probe_node
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE

MESH_UNREACHABLE, HOST_UNREACHABLE = "nothing", "nothing, nor beside the tunnel"
_CONNECT_TIMEOUT = 1.5


def probe_unreachable_nodes(
    network_state: NodeNetworkState, local_node_id: Id, required: Collection[Id] = ()
) -> Mapping[str, str]:
    """Map each node that does not respond over the routing mesh to MESH_UNREACHABLE, or to HOST_UNREACHABLE
    if its host does not respond either.

    Hosts that do not respond at all are omitted, unless they are `required` or have ready tasks.
    """
    peers, mesh_addresses = network_state.view.peers, get_mesh_addresses(network_state, local_node_id)
    replied = ping_all(
        {
            (address, 0)
            for node_id in mesh_addresses
            for address in (mesh_addresses[node_id], peers[node_id].addr)
        }
    )
    # Fall back to TCP, in case a firewall drops only ICMP.
    connected = asyncio.run(
        _try_connections(
            {key: target for key, target in mesh_addresses.items() if (target, 0) not in replied}
        )
    )
    with_tasks = get_backend_node_addresses(network_state, local_node_id)
    unreachable = {}
    for node_id, address in mesh_addresses.items():
        if (address, 0) in replied or node_id in connected:
            continue
        if (peers[node_id].addr, 0) in replied:
            unreachable[_format_node(network_state, node_id)] = MESH_UNREACHABLE
        elif node_id in with_tasks or node_id in required:
            unreachable[_format_node(network_state, node_id)] = HOST_UNREACHABLE
    return unreachable


async def _try_connections(addresses: Mapping[Id, str]) -> set[Id]:
    """Return the nodes that respond to a TCP connection attempt before the timeout."""
    connected = set[Id]()

    async def attempt(node_id: Id) -> None:
        with suppress(TimeoutError):
            if await asyncio.wait_for(probe_node(addresses[node_id]), _CONNECT_TIMEOUT):
                connected.add(node_id)

    await asyncio.gather(*map(attempt, addresses))
    return connected


def measure_black_holes(
    network_state: NodeNetworkState, local_node_id: Id, links: Mapping[str, Link]
) -> Mapping[str, int]:
    """Return the working MTU of each node that full-size packets do not reach."""
    black_holes = find_black_holes(
        get_mesh_addresses(network_state, local_node_id), links[ROUTING_MESH_DEVICE].mtu
    )
    return {_format_node(network_state, node_id): mtu for node_id, mtu in black_holes.items()}


def _format_node(network_state: NodeNetworkState, node_id: Id) -> str:
    peer = network_state.view.peers[node_id]
    return f"{peer.hostname or node_id} ({peer.addr})"
