"""The three rules for endpoints: a heard peer is left alone, one with endpoints is tried there, and no other
is tried.
"""

from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from shoal_common.api.network.endpoint import Peer
from shoal_common.kernel.wireguard import PeerChange, PeerState
from tests.unit.worker.data_plane.wireguard.swarms import at_home, key, node, state, with_key
from worker.data_plane.wireguard.endpoints import (
    MAX_MISSED_KEEPALIVES,
    PeerTracking,
    build_connectivity_report,
    compute_keepalive,
    count_reachable_peers,
    plan_immediate_keepalives,
    plan_peer_changes,
)
from worker.data_plane.wireguard.relay_selection import compute_next_hops

A = node(1, "203.0.113.1:51820", relays=True)
HOME = at_home(3)
QUIET = 10_300.0
"""A wall clock outside of the minutes in which nodes without endpoints try to meet."""


class Device:
    """Does what the plan says, and remembers what it was given. The test says who is heard."""

    def __init__(self, me: Peer, *peers: Peer, wall: float = QUIET) -> None:
        self.me, self.peers = me, (me, *peers)
        self.now, self.wall = 1000.0, wall
        self.watched: dict[int, PeerTracking] = {}
        self.there: dict[bytes, PeerState] = {}
        self.set: list[tuple[float, str]] = []
        """When an endpoint was set, and which."""

    def look(
        self, *heard: Peer, after: float = 1.0, names: dict[str, str] | None = None
    ) -> Sequence[PeerChange]:
        self.now += after
        self.wall += after
        for peer in heard:
            before = self.there[state(peer).key]
            self.there[before.key] = replace(before, rx_bytes=before.rx_bytes + 32)
        changes, watched = plan_peer_changes(
            self.me,
            self.peers,
            compute_next_hops(self.me, self.peers),
            self.there.values(),
            self.watched,
            resolved=names or {},
            now=self.now,
            wall_time=self.wall,
        )
        self.watched = dict(watched)
        for change in changes:
            self._apply(change)
        return changes

    def _apply(self, change: PeerChange) -> None:
        if change.remove:
            del self.there[change.key]
            return
        if change.endpoint:
            self.set.append((self.now - 1000, change.endpoint))
        before = self.there.get(change.key, PeerState(key=change.key))
        given = {
            "endpoint": change.endpoint,
            "allowed_ips": change.allowed_ips,
            "keepalive": change.keepalive,
        }
        given = {name: value for name, value in given.items() if value is not None}
        self.there[change.key] = replace(before, **given)


def test_a_silent_node_is_tried_at_one_endpoint_after_the_other_until_it_is_heard() -> None:
    other = node(2, "[2001:db8::2]:51820", "203.0.113.2:51820", "10.0.0.2:51820")
    device = Device(node(1, "[2001:db8::1]:51820", "203.0.113.1:51820"), other)
    for _ in range(5):
        device.look()
    assert device.set == [(1, "[2001:db8::2]:51820"), (3, "203.0.113.2:51820"), (5, "10.0.0.2:51820")]
    for _ in range(40):
        assert not device.look(other)
    # A gap of two keepalives does not count as silence yet.
    assert not device.look(after=MAX_MISSED_KEEPALIVES * 10 - 1)
    assert [change.endpoint for change in device.look(after=2) if change.endpoint]


def test_a_node_that_has_moved_is_followed_at_once_and_any_other_endpoint_is_left_alone() -> None:
    """A host may speak from an address that it does not know, as behind some load balancers."""
    for heard_at, is_followed in (("203.0.113.2:51820", True), ("198.51.100.9:7002", False)):
        device = Device(A, node(2, "203.0.113.2:51820"))
        device.look()
        there = device.peers[1]
        device.there[state(there).key] = replace(device.there[state(there).key], endpoint=heard_at)
        device.look(there)
        device.peers = (A, node(2, "203.0.113.52:51820"))
        device.look(there)
        assert (device.set[-1][1] == "203.0.113.52:51820") is is_followed


def test_nobody_tries_an_endpoint_whose_ip_version_this_host_lacks() -> None:
    device = Device(A, node(2, "[2001:db8::2]:51820", "203.0.113.2:51820"))
    for _ in range(9):
        device.look()
    assert {endpoint for _, endpoint in device.set} == {"203.0.113.2:51820"}


def test_a_node_at_home_is_never_given_an_endpoint_by_a_public_one() -> None:
    device = Device(A, HOME)
    for _ in range(100):
        device.look()
    assert device.set == []
    assert [peer.allowed_ips for peer in device.there.values()] == [{HOME.addr}]


def test_two_nodes_at_home_try_where_the_relay_sees_them_and_then_rest() -> None:
    """Their packets use the relay meanwhile."""
    other = at_home(4)
    relay = node(1, "203.0.113.1:1", relays=True, seen={"3": "198.51.100.3:7003", "4": "198.51.100.4:7004"})
    device = Device(HOME, relay, other)
    device.look()
    assert (1, "198.51.100.4:7004") in device.set
    assert device.there[state(relay).key].allowed_ips == {relay.addr, other.addr}
    assert device.there[state(other).key].allowed_ips == frozenset()
    for _ in range(130):
        device.look(relay)
    assert device.there[state(other).key].keepalive == 0
    # In the next minute that counts as one for trials, both try again.
    device.wall = 12_000
    device.look(relay)
    assert device.there[state(other).key].keepalive == 10


def test_neighbours_behind_one_router_try_their_private_addresses_first() -> None:
    relay = node(1, "203.0.113.1:1", relays=True, seen={"3": "198.51.100.3:7003", "4": "198.51.100.3:7004"})
    other = node(4, local=("192.168.1.11:51820",))
    device = Device(HOME, relay, other)
    for _ in range(3):
        device.look(*(relay,) if device.there else ())
    tried = [endpoint for _, endpoint in device.set if endpoint != "203.0.113.1:1"]
    assert tried == ["192.168.1.11:51820", "198.51.100.3:7004"]


def test_a_new_device_tries_all_peers_at_once() -> None:
    """A user may have removed the interface in the middle of the traffic."""
    device = Device(A, node(2, "203.0.113.2:51820"))
    device.look()
    device.look(device.peers[1])
    device.there = {}
    device.look()
    assert [at for at, _ in device.set] == [1, 3]


def test_a_name_is_tried_at_its_present_address() -> None:
    device = Device(A, node(2, "home.example.org:51820"))
    device.look()
    for address in ("198.51.100.1:51820", "198.51.100.9:51820"):
        device.look(names={"home.example.org:51820": address}, after=2)
    assert [endpoint for _, endpoint in device.set] == ["198.51.100.1:51820", "198.51.100.9:51820"]


def test_who_was_removed_loses_its_tunnel_and_a_stolen_key_wins_nothing() -> None:
    device = Device(A, HOME, with_key(at_home(4), key(3)))
    device.look()
    assert [peer.allowed_ips for peer in device.there.values()] == [{HOME.addr}]
    device.peers = (A,)
    device.look()
    assert device.there == {}


def test_an_address_moves_to_its_new_way_before_the_old_one_lets_go() -> None:
    relay, other = node(1, "203.0.113.1:1", relays=True), at_home(4)
    device = Device(HOME, relay, other)
    device.look()
    device.me = at_home(3, met=(4,))
    device.peers = (device.me, relay, at_home(4, met=(3,)))
    changes = device.look(relay, other)
    assert [sorted(change.allowed_ips or ()) for change in changes] == [[other.addr], [relay.addr]]


def test_a_node_may_change_its_key_at_any_moment_once_the_next_one_is_known() -> None:
    """Packets go to the key that was heard last. Both wait at the same endpoint."""
    device = Device(A, HOME)
    device.look()
    old, new = state(HOME).key, bytes([9]) * 32
    device.there[old] = replace(device.there[old], endpoint="198.51.100.3:7003", last_handshake=100)
    assert HOME.wireguard is not None
    device.peers = (A, replace(HOME, wireguard=replace(HOME.wireguard, next_key=key(9))))
    device.look(HOME)
    assert device.there[new].endpoint == "198.51.100.3:7003"
    assert [device.there[one].allowed_ips for one in (old, new)] == [{HOME.addr}, frozenset()]
    device.there[new] = replace(device.there[new], last_handshake=100, rx_bytes=92)
    changes = device.look()
    assert [(change.key, change.allowed_ips) for change in changes] == [(new, {HOME.addr})]
    device.peers = (A, with_key(HOME, key(9)))
    device.look()
    assert list(device.there) == [new]


def test_a_host_that_has_moved_speaks_to_everybody_at_once() -> None:
    there = [state(HOME, endpoint="198.51.100.3:7003"), state(at_home(4))]
    assert [(change.keepalive, change.endpoint) for change in plan_immediate_keepalives(there)] == [
        (0, None),
        (10, "198.51.100.3:7003"),
    ]


@pytest.mark.parametrize(("nodes", "seconds"), [(3, 10), (100, 10), (500, 50), (4000, 100)])
def test_public_nodes_of_a_large_swarm_send_few_keepalives(nodes: int, seconds: int) -> None:
    assert A.wireguard is not None
    assert HOME.wireguard is not None
    assert compute_keepalive(A.wireguard, A.wireguard, node_count=nodes) == seconds
    assert compute_keepalive(A.wireguard, HOME.wireguard, node_count=nodes) == 10


def test_the_managers_hear_who_was_met_and_who_was_lost() -> None:
    """Only of nodes that are up, as a whole swarm would otherwise report each one that is not."""
    lost, down, other = node(5, "203.0.113.5:1"), node(6, "203.0.113.6:1"), at_home(4)
    relay = node(1, "203.0.113.1:1", relays=True, seen={"3": "198.51.100.3:7003", "4": "198.51.100.4:7004"})
    device = Device(HOME, relay, lost, down, other)
    device.look()
    for _ in range(40):
        device.look(relay, other)
    up = frozenset({1, 5})
    report = build_connectivity_report(
        HOME, device.peers, device.there.values(), device.watched, expected_up=up, now=device.now
    )
    assert (report.direct_peers, report.unreachable_peers, report.observed_endpoints) == ((4,), (5,), {})

    device = Device(relay, HOME)
    device.look()
    device.there[state(HOME).key] = state(HOME, received=9, endpoint="198.51.100.3:7003")
    device.look(HOME)
    report = build_connectivity_report(
        relay, device.peers, device.there.values(), device.watched, expected_up=up, now=device.now
    )
    assert report.observed_endpoints == {"3": "198.51.100.3:7003"}


def test_two_homes_hear_each_other_by_a_relay_that_hears_both() -> None:
    """Otherwise a swarm with two of them would never get into its tunnel."""
    relay, other = node(1, "203.0.113.1:51820", relays=True, seen={"4": "203.0.113.22:9"}), at_home(4)
    off = at_home(5)
    peers = (HOME, relay, other, off)
    watched = {1: PeerTracking(is_reachable=True), 4: PeerTracking(), 5: PeerTracking()}
    assert count_reachable_peers(peers, compute_next_hops(HOME, peers), watched) == 2
    assert count_reachable_peers(peers, compute_next_hops(HOME, peers), {**watched, 1: PeerTracking()}) == 0
