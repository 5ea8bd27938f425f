"""HTTPS client and server with byte-level control, built on asyncio's TLS.

Also runs a manager's bootstrap (join) server without a swarm.
"""

import asyncio
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from manager.ca.authority import create_root_ca, issue_node_certificate
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.contracts import IssuedCertificate, JoinedNode, NodeJoinRequest
from shoal_common.api.states import Role
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.pending_connections import REQUEST_TIMEOUT
from shoal_common.rpc.tls import load_identity

HOST = "127.0.0.1"
CLUSTER = "c"


def manager_identity() -> Identity:
    """Return the identity of the first manager of a new swarm."""
    root, key = (
        create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=time.time(), serial=1),
        generate_private_key(),
    )
    certificate = issue_node_certificate(
        root,
        create_csr(key),
        node_id="m",
        role=Role.MANAGER,
        cluster_id=CLUSTER,
        now=time.time(),
        lifetime=3600,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=root.certificate)


def server_context(identity: Identity) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_identity(context, identity)
    return context


async def _accept_join(request: NodeJoinRequest) -> JoinedNode:
    return JoinedNode(node_id=request.node_id, role=Role.WORKER, cluster_id=CLUSTER, certificate="", roots="")


async def _renew_certificate(_: object) -> IssuedCertificate:
    return IssuedCertificate(certificate="next", roots="")


@asynccontextmanager
async def serve_bootstrap(
    identity: Identity,
    port: int = 0,
    *,
    join: Callable[[NodeJoinRequest], Awaitable[JoinedNode]] = _accept_join,
    timeout: float = REQUEST_TIMEOUT,
) -> AsyncIterator[int]:
    """Run a bootstrap server and yield its port."""
    server = BootstrapServer(
        identity=lambda: identity,
        join=join,
        renew=_renew_certificate,
        clock=SystemClock(),
        request_timeout=timeout,
    )
    port = await server.start(HOST, port)
    try:
        async with background(server.run):
            yield port
    finally:
        await server.stop()


def manager_address(port: int) -> str:
    """Return the manager address to pass to a join, given the bootstrap server's port."""
    return f"{HOST}:{port - BOOTSTRAP_PORT_OFFSET}"


class ScriptedServer:
    """Server that reads a full request, sends the next canned response and closes the connection.

    Received requests are recorded in `requests`.
    """

    def __init__(self, *responses: bytes) -> None:
        self._responses = list(responses)
        self.requests: list[bytes] = []
        self.port = 0

    async def handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            head = await reader.readuntil(b"\r\n\r\n")
            length = next(
                (int(line[15:]) for line in head.splitlines() if line.lower().startswith(b"content-length:")),
                0,
            )
            self.requests.append(head + await reader.readexactly(length))
            writer.write(self._responses.pop(0))
            await writer.drain()
        except OSError, asyncio.IncompleteReadError:
            pass  # the client disconnected
        finally:
            writer.close()


@asynccontextmanager
async def serve_responses(context: ssl.SSLContext, *responses: bytes) -> AsyncIterator[ScriptedServer]:
    scripted = ScriptedServer(*responses)
    server = await asyncio.start_server(scripted.handle_connection, HOST, 0, ssl=context)
    scripted.port = server.sockets[0].getsockname()[1]
    async with server:
        yield scripted


@asynccontextmanager
async def connect_tls(port: int) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Connect without verifying the server's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(HOST, port, ssl=context)
    try:
        yield reader, writer
    finally:
        writer.close()


async def exchange_raw(port: int, data: bytes) -> bytes:
    """Send raw bytes and return everything received until the server closes the connection."""
    async with connect_tls(port) as (reader, writer):
        writer.write(data)
        return await reader.read()
