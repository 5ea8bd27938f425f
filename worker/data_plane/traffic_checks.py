"""Runs the leader's checks of a deployment's traffic. See `manager.deployments.evidence`.

A visit takes the way of any visitor through this node's proxy. It has its own source address, by which the
proxy keeps it out of the counters, the request log and the rate limits.
"""

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import cache
from urllib.parse import quote

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.json_lines import encode_json_line
from shoal_common.aio.memory_stream import memory_stream_pair
from shoal_common.api.ids import Id
from shoal_common.api.network.traffic_checks import CheckResult, ProbePeers, TrafficCheck, VisitRoute
from shoal_common.version import VERSION
from worker.data_plane.peer_monitor import probe_node
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.object_names import routing_mesh_address
from worker.data_plane.plan.published_ports import LOOPBACK, PROXY_PORTS
from worker.data_plane.web.request_log import VISITOR_ADDRESS

USER_AGENT = f"Shoal/{VERSION} (deployment check)"
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] (\d{3})")


@asynccontextmanager
async def open_check(
    get_state: Callable[[], NodeNetworkState], node_id: Id, check: TrafficCheck
) -> AsyncIterator[ByteStream]:
    """Yield a stream that gets the result. Leaving the block cancels the check."""
    own_end, other_end = memory_stream_pair()

    async def respond() -> None:
        result = await (visit(check) if isinstance(check, VisitRoute) else probe(get_state(), node_id, check))
        await own_end.send(encode_json_line(result))
        own_end.write_eof()

    async with asyncio.TaskGroup() as group:
        task = group.create_task(respond())
        try:
            yield other_end
        finally:
            task.cancel()


async def probe(state: NodeNetworkState, node_id: Id, check: ProbePeers) -> CheckResult:
    """Return as soon as one of the nodes responds."""
    peers, subnet = state.view.peers, state.view.ingress_subnet
    if not subnet or not all(
        key in peers and peers[key].in_routing_mesh for key in (node_id, *check.node_ids)
    ):
        return CheckResult(error="not all of the nodes are attached to the routing mesh")
    async with asyncio.TaskGroup() as group:
        addresses = (routing_mesh_address(subnet, peers[key].number) for key in check.node_ids)
        probes = [group.create_task(probe_node(address)) for address in addresses]
        async for finished in asyncio.as_completed(probes):
            if finished.result():
                for task in probes:
                    task.cancel()
                return CheckResult(has_answered=True)
    return CheckResult()


async def visit(check: VisitRoute) -> CheckResult:
    """Send one GET request, and close the connection after the headers. No redirect is followed."""
    try:
        async with asyncio.timeout(check.timeout):
            reader, writer = await _connect(check.host)
    except OSError as error:
        return CheckResult(error=f"the proxy does not accept connections: {error.strerror or 'timed out'}")
    request = (
        f"GET {quote(check.path, safe="/%!$&'()*+,;=:@")} HTTP/1.1\r\nHost: {check.host}\r\n"
        f"User-Agent: {USER_AGENT}\r\nAccept: */*\r\nAccept-Encoding: identity\r\n\r\n"
    )
    try:
        with suppress(OSError, EOFError, asyncio.LimitOverrunError):
            async with asyncio.timeout(check.timeout):
                writer.write(request.encode())
                while match := _STATUS_LINE.match(await reader.readuntil(b"\r\n\r\n")):
                    if (status := int(match[1])) >= 200:  # such as after Early Hints
                        return CheckResult(has_answered=True, status=status)
    finally:
        writer.transport.abort()
    return CheckResult()


async def _connect(host: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Use TLS if the proxy has a certificate for the hostname, because it would otherwise only redirect."""
    (plain, secure), source = PROXY_PORTS, (VISITOR_ADDRESS, 0)
    with suppress(ssl.SSLError, ConnectionResetError):
        return await asyncio.open_connection(
            LOOPBACK, secure, local_addr=source, ssl=_create_tls_context(), server_hostname=host
        )
    return await asyncio.open_connection(LOOPBACK, plain, local_addr=source)


@cache
def _create_tls_context() -> ssl.SSLContext:
    """The peer is this node's own proxy, and the URL checks judge its certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
