"""Pings the other nodes over the node link, which carries the traffic of tasks.

Firewall rules can be read on this host, but not on the path to others. The host is also pinged at its node
address. One that is off replies to neither, and then the managers list none of its tasks as ready.
"""

from collections.abc import Mapping

from cluster.api.ids import Id
from cluster.kernel.rtnetlink import Link
from data_plane.path_mtu import find_black_holes, link_addresses, ping_all
from data_plane.peer_monitor import addresses_with_tasks
from data_plane.plan.object_names import LINK_DEVICE
from data_plane.plan.view import Known

NOTHING, APART = "nothing", "nothing, nor beside the tunnel"


def find_silent_nodes(known: Known, me: Id) -> Mapping[str, str]:
    """Return the nodes that do not reply over the node link, and whether their host does.

    Hosts that do not reply at all are left out, unless the managers hear them.
    """
    peers, inner = known.view.peers, link_addresses(known, me)
    replied = ping_all(
        {(address, 0) for node_id in inner for address in (inner[node_id], peers[node_id].addr)}
    )
    with_tasks = addresses_with_tasks(known, me)
    silent = {}
    for node_id, address in inner.items():
        if (address, 0) in replied:
            continue
        if (peers[node_id].addr, 0) in replied:
            silent[_name(known, node_id)] = NOTHING
        elif node_id in with_tasks:
            silent[_name(known, node_id)] = APART
    return silent


def measure_black_holes(known: Known, me: Id, links: Mapping[str, Link]) -> Mapping[str, int]:
    """Return the nodes that full-size packets do not reach, with the MTU that works."""
    found = find_black_holes(link_addresses(known, me), links[LINK_DEVICE].mtu)
    return {_name(known, node_id): mtu for node_id, mtu in found.items()}


def _name(known: Known, node_id: Id) -> str:
    peer = known.view.peers[node_id]
    return f"{peer.hostname or node_id} ({peer.addr})"
