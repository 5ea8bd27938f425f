"""Both nodes of a pair come to the same way, as a device only takes packets from the peer that it would answer."""

import itertools
import random

import pytest

from shoal_common.api.network.endpoint import Peer
from tests.unit.worker.data_plane.wireguard.swarms import at_home, node
from worker.data_plane.wireguard.relay_selection import compute_next_hops

A = node(1, "203.0.113.1:51820", relays=True)
B = node(2, "203.0.113.2:51820", relays=True)
SIX = node(6, "[2001:db8::6]:51820")
BOTH = node(7, "[2001:db8::7]:51820", "203.0.113.7:51820", relays=True)
NAMED = node(8, "home.example.org:51820", local=("192.168.1.10:51820",))


@pytest.mark.parametrize(
    ("one", "other", "via"),
    [
        (A, at_home(3), 3),
        (at_home(3), A, 1),
        (A, B, 2),
        (at_home(3), at_home(4), 7),
        (at_home(3, met=(4,)), at_home(4, met=(3,)), 4),
        (at_home(3, met=(4,)), at_home(4), 7),
        (SIX, at_home(4), 7),
        (SIX, A, 7),
        (NAMED, at_home(4), 4),
        (node(1, "203.0.113.1:51820", lost=(5,)), node(5, "203.0.113.5:51820"), 7),
    ],
    ids=[
        "a public node and one at home",
        "and back",
        "two public ones",
        "two at home",
        "two at home that have met",
        "only one of them says so",
        "no common IP version, one at home",
        "no common IP version",
        "a router that forwards a port",
        "a way that is blocked",
    ],
)
def test_a_pair_speaks_directly_where_it_can(one: Peer, other: Peer, via: int) -> None:
    assert compute_next_hops(one, (one, other, BOTH))[other.number] == via


def test_without_a_relay_the_direct_way_is_tried() -> None:
    assert compute_next_hops(at_home(3), (at_home(3), at_home(4))) == {4: 4}


def test_all_pairs_of_any_swarm_agree() -> None:
    rng = random.Random(42)
    for _ in range(100):
        peers = []
        for number in range(1, 9):
            endpoints = rng.sample((f"203.0.113.{number}:1", f"[2001:db8::{number}]:1"), rng.randrange(3))
            local = ("192.168.1.10:1",) if rng.random() < 0.5 else ()
            met, lost = (tuple(rng.sample(range(1, 9), rng.randrange(4))) for _ in range(2))
            relays = bool(endpoints) and rng.random() < 0.5
            peers.append(node(number, *endpoints, local=local, met=met, lost=lost, relays=relays))
        found = {peer.number: compute_next_hops(peer, peers) for peer in peers}
        for one, other in itertools.combinations(range(1, 9), 2):
            there, back = found[one][other], found[other][one]
            assert (there, back) == (other, one) or there == back
            if there != other:  # the relay reaches both of them
                assert found[there][one] == one
                assert found[there][other] == other


def test_a_relay_that_goes_moves_only_its_own_pairs() -> None:
    relays = [node(number, f"203.0.113.{number}:1", relays=True) for number in range(1, 6)]
    homes = [at_home(number) for number in range(10, 40)]
    before = compute_next_hops(homes[0], (*relays, *homes))
    after = compute_next_hops(homes[0], (*relays[1:], *homes))
    moved = {number for number, via in before.items() if via == 1 and number != 1}
    assert moved
    assert {number for number in after if after[number] != before[number]} == moved
