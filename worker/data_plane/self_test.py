"""Sends real requests to this node's DNS server and HTTP ingress, before an upgrade is confirmed.

Each function returns the fault, or an empty string. The health of applications is not tested.
"""

import asyncio
import socket
import struct
from ipaddress import IPv4Address

from shoal_common.kernel.netns import enter_netns, get_netns_path, read_netns_inode
from worker.data_plane import port_check
from worker.data_plane.plan.node_state import NodeNetworkState

_TIMEOUT = 2.0
_MAX_TASKS = 3
_DNS_HEADER = struct.Struct("!6H")
_TYPE_PTR_CLASS_IN = struct.pack("!2H", 12, 1)
_HTTP_REQUEST = b"GET /.well-known/acme-challenge/self-test HTTP/1.0\r\nHost: shoal.invalid\r\n\r\n"


def find_dns_fault(state: NodeNetworkState) -> str:
    """Look up a task's own address from its namespace. One answer is enough. Blocking."""
    errors = []
    for task in state.tasks.values():
        key = next((key for key in task.addresses if key in state.networks), None)
        if key is None or not task.pid or read_netns_inode(get_netns_path(task.pid)) != task.namespace:
            continue
        try:
            if _has_name(task.pid, state.networks[key].gateway, task.addresses[key]):
                return ""
            errors.append(f"no record for {task.addresses[key]}")
        except PermissionError:  # the task has its own firewall, as VPN clients do
            continue
        except (OSError, struct.error) as error:
            errors.append(str(error))
        if len(errors) == _MAX_TASKS:
            break
    return f"DNS queries from tasks fail ({errors[0]})" if errors else ""


def _has_name(pid: int, server: str, address: str) -> bool:
    labels = f"{IPv4Address(address).reverse_pointer}.".encode().split(b".")
    name = b"".join(bytes((len(label),)) + label for label in labels)
    with enter_netns(get_netns_path(pid)), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(_TIMEOUT)
        sock.connect((server, 53))
        sock.send(_DNS_HEADER.pack(1, 0, 1, 0, 0, 0) + name + _TYPE_PTR_CLASS_IN)
        _, _, _, answers, _, _ = _DNS_HEADER.unpack_from(sock.recv(512))
    return bool(answers)


async def find_ingress_fault() -> str:
    try:
        async with asyncio.timeout(_TIMEOUT):
            status_line = await port_check.probe_port(None, port_check.LOOPBACK, 80, _HTTP_REQUEST)
    except OSError as error:
        return f"HTTP ingress does not respond ({str(error) or 'timed out'})"
    return "" if status_line.startswith(b"HTTP/") else "HTTP ingress closes connections without a response"
