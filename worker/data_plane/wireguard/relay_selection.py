"""Chooses a direct path or a relay for each pair of nodes. No I/O.

Both nodes must agree, because WireGuard accepts an address only from the peer to which it routes that
address. The choice therefore depends only on the peer list, which the managers send to every node.

- A pair is direct if either node has an endpoint that the other can use.
- Either node can report that this path fails (`unreachable_peers`). A pair without endpoints is direct if
  both report that hole punching succeeded (`direct_peers`).
- Other pairs choose a relay by rendezvous hashing, so that losing a relay moves only its own pairs.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import ip_address

from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import WireGuardStatus

ALL_FAMILIES = frozenset({4, 6})


def endpoint_families(endpoint: str) -> frozenset[int]:
    """Return the IP versions of an endpoint. A hostname may resolve to either."""
    host = endpoint.rpartition(":")[0].strip("[]")
    try:
        return frozenset({ip_address(host).version})
    except ValueError:
        return ALL_FAMILIES


def _families(endpoints: Iterable[str]) -> frozenset[int]:
    return frozenset().union(*map(endpoint_families, endpoints))


def filter_usable_endpoints(endpoints: Iterable[str], sender: WireGuardStatus) -> tuple[str, ...]:
    """Return the endpoints in an address family for which `sender` has an address."""
    sender_families = _families((*sender.endpoints, *sender.private_endpoints))
    return tuple(endpoint for endpoint in endpoints if endpoint_families(endpoint) & sender_families)


def has_usable_endpoint(node: Peer, peer: Peer) -> bool:
    """Return True if either node has an endpoint that the other can use."""
    if node.wireguard is None or peer.wireguard is None:
        return False
    return bool(
        filter_usable_endpoints(node.wireguard.endpoints, peer.wireguard)
        or filter_usable_endpoints(peer.wireguard.endpoints, node.wireguard)
    )


def is_direct(node: Peer, peer: Peer) -> bool:
    """Return True if the two nodes communicate without a relay."""
    if node.wireguard is None or peer.wireguard is None:
        return False
    if has_usable_endpoint(node, peer):
        return (
            peer.number not in node.wireguard.unreachable_peers
            and node.number not in peer.wireguard.unreachable_peers
        )
    return peer.number in node.wireguard.direct_peers and node.number in peer.wireguard.direct_peers


def select_relay(node: Peer, peer: Peer, relays: Iterable[Peer]) -> Peer | None:
    """Return the relay between two nodes, or None if no relay reaches both."""
    first, second = sorted((node.number, peer.number))
    best, best_score = None, b""
    for relay in relays:
        if relay.number in (first, second) or not (is_direct(relay, node) and is_direct(relay, peer)):
            continue
        # Hash the relay's node ID, because node numbers are reused after a removal.
        score = hashlib.sha256(f"{first} {second} {relay.node_id}".encode()).digest()
        if score > best_score:
            best, best_score = relay, score
    return best


def compute_next_hops(local: Peer, peers: Sequence[Peer]) -> Mapping[int, int]:
    """Return the next hop for each peer, by node number: the peer itself or a relay.

    If no relay is available, the direct path is tried.
    """
    relays = [peer for peer in peers if peer.is_relay]
    next_hops = {}
    for peer in peers:
        if peer.number == local.number or peer.wireguard is None:
            continue
        relay = None if is_direct(local, peer) else select_relay(local, peer, relays)
        next_hops[peer.number] = peer.number if relay is None else relay.number
    return next_hops
