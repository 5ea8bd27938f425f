"""TCP requests to a task's port, for health and readiness checks.

Requests are sent from the task's network namespace, which bypasses the host's firewall rules. If the daemon
cannot enter namespaces, they are sent from the host.
"""

import asyncio
import socket
from collections.abc import Callable

from shoal_common.api.assignment import AssignedTask
from shoal_common.kernel.netns import enter_netns, get_netns_path
from worker.interfaces import ContainerState

MAX_LINE_LENGTH = 8 * 1024
MAX_RESPONSE_SIZE = 64 * 1024
LOOPBACK = "127.0.0.1"


def get_task_address(task: AssignedTask, container: ContainerState) -> str:
    """Return the task's IP address, or the loopback address if it uses host networking."""
    overlay_addresses = [attachment.address.partition("/")[0] for attachment in task.attachments]
    for address in (*overlay_addresses, *container.addresses.values()):
        if address:
            return address
    return LOOPBACK


async def probe_port(pid: int | None, address: str, port: int, request: bytes) -> bytes:
    """Send `request` and return the first line of the response. An empty request only tests the connection.

    `pid` selects the network namespace to connect from; None means the daemon's. Raises OSError.
    """
    if not request:
        connection = await _connect(pid, address, port)
        connection.close()
        return b""

    def has_line(response: bytes) -> bool:
        return b"\n" in response or len(response) >= MAX_LINE_LENGTH

    response = await _exchange(pid, address, port, request, has_line)
    return response.partition(b"\n")[0]


async def fetch_response(pid: int | None, address: str, port: int, request: bytes) -> bytes:
    """Send `request` and read the response until EOF or the size limit. Raises OSError."""
    return await _exchange(pid, address, port, request, lambda response: len(response) >= MAX_RESPONSE_SIZE)


async def _exchange(
    pid: int | None, address: str, port: int, request: bytes, is_complete: Callable[[bytes], bool]
) -> bytes:
    with await _connect(pid, address, port) as connection:
        loop = asyncio.get_running_loop()
        await loop.sock_sendall(connection, request)
        if not request:
            connection.shutdown(socket.SHUT_WR)  # the server closes the connection once it has accepted it
        response = b""
        while not is_complete(response):
            data = await loop.sock_recv(connection, MAX_LINE_LENGTH)
            if not data:
                break
            response += data
        return response


async def _connect(pid: int | None, address: str, port: int) -> socket.socket:
    connection = await asyncio.to_thread(_open_socket_in_namespace, pid)
    try:
        await asyncio.get_running_loop().sock_connect(connection, (address, port))
    # Includes cancellation by the check's timeout.
    except BaseException:
        connection.close()
        raise
    return connection


def _open_socket_in_namespace(pid: int | None) -> socket.socket:
    with enter_netns(None if pid is None else get_netns_path(pid)):
        connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    connection.setblocking(False)
    return connection
