"""Lanes: the loopback addresses through which the HTTP ingress proxy chooses a task for each request. No I/O.

The proxy reuses a connection only for the same destination address. Each task in a port's pool therefore has
a lane, which is its index plus one, and the proxy picks a lane for each request. It needs to know only their
number, so the kernel's pool remains the only list of backends. A lane without a task, such as 0, is balanced
like the port itself.

The higher bits of the address hold a generation, which the kernel ignores. It advances whenever the port's
tasks change, so that the proxy never reuses a connection that predates the change.
"""

import socket
import zlib
from ipaddress import IPv4Address

from shoal_common.api.network.endpoint import Backend

LANE_SUBNET, LANE_MASK = "127.128.0.0/9", "0.0.31.255"
LANE_LIMIT = int(IPv4Address(LANE_MASK)) + 1
GENERATIONS = 1023
"""One more would include the broadcast address."""
_FIRST_ADDRESS = int(IPv4Address(LANE_SUBNET.partition("/")[0]))


def get_lane_address(generation: int, lane: int) -> int:
    return _FIRST_ADDRESS + generation % GENERATIONS * LANE_LIMIT + lane


def parse_lane(address: str) -> int:
    """Return the lane of an address that the proxy has connected to, or 0 if it has none."""
    number = int(IPv4Address(address)) if address.startswith("127.") else 0
    return number % LANE_LIMIT if number >= _FIRST_ADDRESS else 0


def format_lane_key(lane: int) -> str:
    """Return what remains of a lane's address after `LANE_MASK`."""
    return f"0.0.{lane >> 8}.{lane & 255}"


def format_task_key(backend: Backend) -> str:
    """Return a task's name in a pool. It starts with a tag, by which the task's node tells its tasks apart.

    Nodes learn of changes at different times, so the tag depends on no other task. Only its low bits reach
    the other node, and those of addresses collide less often than those of a hash.
    """
    address = max(backend.addresses.values(), default="")
    tag = int.from_bytes(socket.inet_aton(address)) if address else zlib.crc32(backend.task_id.encode())
    return f"{tag}/{backend.task_id}"


def parse_tag(task_key: str) -> int:
    return int(task_key.partition("/")[0])
