"""Paths that drop large packets are measured, and random loss is not mistaken for one."""

import socket
import struct
import time
from random import Random

import pytest

from worker.data_plane.path_mtu import PEERS_PER_PROBE, collect_replies, find_black_holes, select_probe_peers

IDENTIFIER = 7
ECHO_REPLY = bytes((0x45,)) + bytes(19) + struct.pack("!BBHHH", 0, 0, 0, IDENTIFIER, 0)


def test_answers_that_came_in_time_count_however_late_they_are_read() -> None:
    questions, answered = {("127.0.0.1", 0), ("127.0.0.1", 100), ("127.0.0.2", 0)}, set[tuple[str, int]]()
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as node,
    ):
        asking.bind(("127.0.0.1", 0))
        for size in (0, 100):
            node.sendto(ECHO_REPLY + bytes(size), asking.getsockname())
        collect_replies(asking, IDENTIFIER, questions, answered, deadline=time.monotonic() - 1)
    assert answered == {("127.0.0.1", 0), ("127.0.0.1", 100)}


OVERHEAD = 78
"""VXLAN, IPv4 and ICMP."""


@pytest.mark.parametrize(
    ("interface", "path", "expected"),
    [
        (1500, 1500, None),
        (1500, 1499, 1490),
        (1500, 1380, 1380),
        (1330, 1216, 1210),
        (9000, 1500, 1500),
        (1500, 0, None),
    ],
)
def test_the_largest_working_mtu_is_found(interface: int, path: int, expected: int | None) -> None:
    def ping(pings):
        return {(address, size) for address, size in pings if address == "a" or size + OVERHEAD <= path}

    found = find_black_holes({"wide": "a", "narrow": "b"}, interface - 50, ping)
    assert found == ({} if expected is None else {"narrow": expected})


@pytest.mark.parametrize("loss", [0.3, 0.5, 0.8])
def test_random_loss_is_not_a_black_hole(loss: float) -> None:
    rng = Random(1)
    for _ in range(200):
        assert not find_black_holes(
            {"n": "a"}, 1450, lambda pings: {p for p in sorted(pings) if rng.random() > loss}
        )


def test_every_node_of_a_large_cluster_gets_its_turn() -> None:
    peers = {f"n{number}" for number in range(5 * PEERS_PER_PROBE - 3)}
    turns = [select_probe_peers(peers, {"n7", "removed"}, turn) for turn in range(5)]
    assert set().union(*turns) == peers
    assert all("n7" in turn and len(turn) <= PEERS_PER_PROBE + 1 for turn in turns)
