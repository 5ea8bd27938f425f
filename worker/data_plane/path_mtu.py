"""Detects MTU black holes: paths between nodes that drop large packets without an ICMP error.

Small packets still get through, so nodes look healthy while uploads and sessions hang. Each node pings its
peers over the routing mesh, the path that tasks use, with a small and a full-size packet. If only the small
one returns, it measures the largest working size. `shoal doctor` runs the same probe.
"""

import asyncio
import socket
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress
from itertools import count
from threading import get_native_id

from shoal_common.aio.clock import Clock, SystemClock
from shoal_common.api.ids import Id
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.polling import wait_readable
from shoal_common.kernel.rtnetlink import list_links
from worker.data_plane.peer_monitor import build_echo_request, is_echo_reply
from worker.data_plane.plan.desired import VXLAN_OVERHEAD
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE, routing_mesh_address

PROBE_INTERVAL = 10.0
PEERS_PER_PROBE = 20
"""Larger clusters are probed round-robin."""
ATTEMPTS, ATTEMPT_TIMEOUT = 3, 0.4
_MIN_MTU = 580
_HEADER_SIZE = 28
"""IPv4 and ICMP headers, in bytes."""

Ping = tuple[str, int]
"""(address, payload size)."""
SendPings = Callable[[set[Ping]], set[Ping]]


def ping_all(pings: set[Ping]) -> set[Ping]:
    """Send the pings, retrying unanswered ones, and return those that got a reply. Blocking."""
    replied = set[Ping]()
    # A raw socket also receives other processes' replies.
    identifier = get_native_id() & 0xFFFF
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP) as sock:
        sock.setblocking(False)
        for attempt in range(ATTEMPTS):
            for address, size in sorted(pings - replied, reverse=True):
                with suppress(OSError):
                    sock.sendto(build_echo_request(identifier, attempt) + bytes(size), (address, 0))
            collect_replies(
                sock, identifier, pings, replied, deadline=SystemClock().monotonic() + ATTEMPT_TIMEOUT
            )
    return replied


def collect_replies(
    sock: socket.socket, identifier: int, pings: set[Ping], replied: set[Ping], *, deadline: float
) -> None:
    """Add the replies that arrive before the deadline to `replied`, even if a busy host reads them late."""
    while pings - replied:
        if not wait_readable(sock.fileno(), deadline - SystemClock().monotonic()):
            return
        packet, (address, _) = sock.recvfrom(1 << 16)
        if is_echo_reply(packet, identifier):
            replied.add((address, len(packet) - _HEADER_SIZE))


def get_mesh_addresses(state: NodeNetworkState, node_id: Id) -> dict[Id, str]:
    """Return the peers' routing mesh addresses; empty if this node is not attached to the mesh."""
    view = state.view
    local_peer = view.peers.get(node_id)
    if local_peer is None or not local_peer.in_routing_mesh or not view.ingress_subnet:
        return {}
    others = (peer for peer in view.peers.values() if peer.node_id != node_id and peer.in_routing_mesh)
    return {peer.node_id: routing_mesh_address(view.ingress_subnet, peer.number) for peer in others}


def find_black_holes(addresses: Mapping[Id, str], link_mtu: int, ping: SendPings = ping_all) -> dict[Id, int]:
    """Return the actual path MTU for each node that full-size packets do not reach. Blocking.

    The MTU applies to the interface under the routing mesh: the host's interface or the WireGuard device.
    """
    full_payload = link_mtu - _HEADER_SIZE
    underlay = link_mtu + VXLAN_OVERHEAD
    candidates = (*range(_MIN_MTU, min(underlay, 1501), 10), *range(2000, underlay, 500), underlay)
    payloads = {mtu: mtu - VXLAN_OVERHEAD - _HEADER_SIZE for mtu in candidates}
    replied = ping({(address, size) for address in addresses.values() for size in (0, full_payload)})
    black_holes = {}
    for node_id, address in addresses.items():
        if (address, full_payload) in replied or (address, 0) not in replied:
            continue
        passed = ping({(address, size) for size in payloads.values()})
        sizes = [mtu for mtu, size in payloads.items() if (address, size) in passed]
        # A black hole passes every size up to its limit, whereas random loss or a brief outage leaves gaps.
        is_limit = bool(sizes) and len(sizes) >= 0.9 * (candidates.index(sizes[-1]) + 1)
        # Retry the full size in case the path has just recovered.
        if is_limit and sizes[-1] < underlay and not ping({(address, full_payload)}):
            black_holes[node_id] = sizes[-1]
    return black_holes


def _probe(addresses: Mapping[Id, str]) -> dict[Id, int]:
    with suppress(OSError), closing(Netlink()) as kernel:
        link = list_links(kernel).get(ROUTING_MESH_DEVICE)
        if link is not None:
            return find_black_holes(addresses, link.mtu)
    return {}


def select_probe_peers(peers: Collection[Id], suspects: Collection[Id], iteration: int) -> set[Id]:
    """Return the next round-robin batch of peers, plus those with a known black hole."""
    ordered = sorted(peers)
    start = iteration * PEERS_PER_PROBE
    chosen = {
        ordered[(start + offset) % len(ordered)] for offset in range(min(PEERS_PER_PROBE, len(ordered)))
    }
    return chosen | {node_id for node_id in suspects if node_id in peers}


async def monitor_path_mtu(
    get_state: Callable[[], NodeNetworkState],
    node_id: Id,
    clock: Clock,
    report: Callable[[Mapping[Id, int]], None],
) -> None:
    """Probe the paths to other nodes until canceled, and call `report` whenever the result changes."""
    reported: Mapping[Id, int] = {}
    try:
        for iteration in count():
            await clock.sleep(PROBE_INTERVAL)
            addresses = get_mesh_addresses(get_state(), node_id)
            chosen = {peer: addresses[peer] for peer in select_probe_peers(addresses, reported, iteration)}
            black_holes = await asyncio.to_thread(_probe, chosen) if chosen else {}
            # A few nodes are enough to diagnose the problem.
            black_holes = dict(sorted(black_holes.items(), key=lambda item: (item[1], item[0]))[:5])
            if black_holes != reported:
                reported = black_holes
                report(black_holes)
    finally:
        if reported:
            report({})
