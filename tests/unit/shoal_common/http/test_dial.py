"""A host with several addresses is reached as long as one of them works, and what is wrong with it is said of
the one that got furthest.
"""

import asyncio
import socket
import ssl
from collections.abc import Iterator

import pytest

from shoal_common.http.client import send_request
from shoal_common.http.dial import connect, resolve_host
from shoal_common.rpc.identity import MANAGER_NAME, Identity
from testkit.ports import free_port
from testkit.servers.https_rig import HOST, manager_identity, serve_responses, server_context

ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi"


@pytest.fixture(scope="module")
def identity() -> Identity:
    return manager_identity()


@pytest.fixture(scope="module")
def trusting(identity: Identity) -> ssl.SSLContext:
    return ssl.create_default_context(cadata=identity.roots)


@pytest.fixture
def silent() -> Iterator[int]:
    """The port of one that takes connections and says nothing."""
    with socket.create_server((HOST, 0)) as listening:
        yield int(listening.getsockname()[1])


@pytest.fixture
def closed() -> int:
    return free_port(HOST)


async def test_the_next_address_is_tried_when_one_fails_or_is_slow(
    identity: Identity, trusting: ssl.SSLContext, silent: int, closed: int
) -> None:
    async with (
        serve_responses(server_context(manager_identity())) as strange,
        serve_responses(server_context(identity), ANSWER) as good,
    ):
        addresses = [(HOST, port) for port in (closed, silent, strange.port, good.port)]
        wire = await connect(addresses, trusting, server_hostname=MANAGER_NAME, attempt_delay=0.01)
        assert (await send_request(wire, "GET", "/", headers=[("Host", "x")], max_bytes=9)).body == b"hi"
        wire.abort()


async def test_of_several_reasons_the_one_of_tls_is_told(trusting: ssl.SSLContext, closed: int) -> None:
    async with serve_responses(server_context(manager_identity())) as strange:
        for ports in ((closed, strange.port), (strange.port, closed)):
            with pytest.raises(ssl.SSLCertVerificationError):
                await connect([(HOST, port) for port in ports], trusting, server_hostname=MANAGER_NAME)
    with pytest.raises(ConnectionRefusedError):
        await connect([(HOST, closed)], trusting, server_hostname=MANAGER_NAME)


async def test_a_certificate_for_another_name_does_not_count(
    identity: Identity, trusting: ssl.SSLContext
) -> None:
    async with serve_responses(server_context(identity)) as good:
        with pytest.raises(ssl.SSLCertVerificationError, match="Hostname mismatch"):
            await connect([(HOST, good.port)], trusting, server_hostname="another")


async def test_nothing_goes_on_after_who_gave_up(trusting: ssl.SSLContext) -> None:
    left = asyncio.Event()

    async def wait(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while await reader.read(4096):
            pass
        left.set()
        writer.close()

    async with await asyncio.start_server(wait, HOST, 0) as server:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05):
                await connect(
                    [(HOST, server.sockets[0].getsockname()[1])], trusting, server_hostname=MANAGER_NAME
                )
        await left.wait()


async def test_a_name_stands_for_all_its_addresses() -> None:
    assert (HOST, 7) in await resolve_host("localhost", 7)
    assert await resolve_host("::1", 7) == [("::1", 7)]
