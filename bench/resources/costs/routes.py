"""The CPU time to route and send a packet on a node with 1,000 peers, relative to a node with none.

An unconnected UDP socket looks up a route for every packet. The packets go to a neighbor that does not exist, over
a veth pair. A marked packet is routed like a reply to a connection that entered at another node; each peer's mark
is used equally often.
"""

import socket
import subprocess
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median

from bench.resources.costs import Row
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import enter_new_netns
from worker.data_plane.kernel.reconcile import ReturnPaths  # type: ignore[attr-defined]  # Both versions have it here.
from worker.data_plane.plan.marks import node_mark
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE, routing_mesh_address

ROWS = (
    Row(50, "route", "Cost of a route lookup with 1,000 nodes against none", "x", "<= 1.1"),
    Row(51, "route_marked", "The same for replies to other nodes, against one node", "x", "<= 1.2"),
)
ROUNDS = 1
_NODES, _MARK_BASE = 1000, 20
_SAMPLES, _PACKETS_PER_MARK = 41, 40
_MARKS = range(2, _NODES + 2, 7)
_SETUP = f"""link add {ROUTING_MESH_DEVICE} up type veth peer name sink
link set sink up
address add 10.96.0.1/20 dev {ROUTING_MESH_DEVICE}
neighbor add 10.96.0.2 lladdr 02:00:00:00:00:02 dev {ROUTING_MESH_DEVICE}
route add default via 10.96.0.2
"""


def _open_socket(peers: int) -> socket.socket:
    """Return a socket in a new namespace that has the return paths to `peers` nodes."""
    paths = {number: routing_mesh_address("10.96.0.0/20", number) for number in range(2, peers + 2)}
    neighbors = "".join(
        f"neighbor replace {address} lladdr 02:00:00:00:00:02 dev {ROUTING_MESH_DEVICE}\n"
        for address in paths.values()
    )
    with enter_new_netns(), closing(Netlink()) as netlink:
        subprocess.run(("ip", "-batch", "-"), input=_SETUP + neighbors, text=True, check=True)
        ReturnPaths(netlink).apply(paths, mark_base=_MARK_BASE, recheck=True)
        return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)


def _measure_sending(sock: socket.socket, numbers: list[int]) -> float:
    before = time.thread_time()
    for number in numbers:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, node_mark(_MARK_BASE, number))
        for _ in range(_PACKETS_PER_MARK):
            sock.sendto(b"", ("192.0.2.1", 9))
    return time.thread_time() - before


def measure(directory: Path) -> dict[str, float]:  # noqa: ARG001
    with ExitStack() as stack:
        alone, pair, large = (stack.enter_context(_open_socket(peers)) for peers in (0, 1, _NODES))
        unmarked, one_mark = [0] * len(_MARKS), [2] * len(_MARKS)
        return {
            "route": median(
                _measure_sending(large, unmarked) / _measure_sending(alone, unmarked) for _ in range(_SAMPLES)
            ),
            "route_marked": median(
                _measure_sending(large, list(_MARKS)) / _measure_sending(pair, one_mark)
                for _ in range(_SAMPLES)
            ),
        }
