"""The API's server before clients that mean no good, or no harm and do some all the same."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest

from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.fairness import LARGE_REQUEST_BYTES, FairQueue
from node_agent.docker_api.http.listeners import bind_tcp
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, EnginePassthrough
from node_agent.docker_api.http.origin_guard import OriginGuard
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.server import ApiServer
from shoal_common.api.errors import InvalidArgument

PING = b"GET /_ping HTTP/1.1\r\nHost: localhost\r\n%b\r\n"


class Engine:
    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        exchange.respond(200, b"of the engine", content_type="text/plain")


class Resource:
    """Counts what it was asked."""

    def __init__(self) -> None:
        self.large = 0

    async def ping(self, _: ApiRequest) -> ApiResponse:
        return ApiResponse(body=b"%d" % self.large)

    async def create(self, request: ApiRequest) -> ApiResponse:
        name = (await request.json(dict[str, str]))["Name"]
        self.large += 1
        raise InvalidArgument(f"name {name} is too long: use 63 characters")


@asynccontextmanager
async def serving(*, tls: ssl.SSLContext | None = None, idle: float | None = None) -> AsyncIterator[int]:
    resource, listening = Resource(), bind_tcp("127.0.0.1", 0, tls=tls)
    routes = [Route("GET", "/_ping", resource.ping), Route("POST", "/services/create", resource.create)]
    running = asyncio.ensure_future(
        ApiServer(routes, Engine(), origin_guard=OriginGuard(), idle_timeout=idle).run([listening])
    )
    try:
        yield listening.sock.getsockname()[1]
    finally:
        running.cancel()
        await asyncio.wait([running])


async def answer(port: int, sent: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(sent)
    head = await reader.readuntil(b"\r\n\r\n")
    length = next(
        int(line.split(b":")[1]) for line in head.splitlines() if line.lower().startswith(b"content-length")
    )
    body = await reader.readexactly(length)
    writer.close()
    return head.split(b" ", 2)[1] + b" " + body


def create(name: str) -> bytes:
    body = json.dumps({"Name": name}).encode()
    return (
        b"POST /services/create HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(body) + body
    )


async def test_an_error_about_a_name_of_a_megabyte_is_short() -> None:
    async with serving() as port:
        said = await answer(port, create("x" * 1_000_000))
    assert said.startswith(b"400")
    assert b"...(1000000 characters)..." in said
    assert len(said) < 500


async def test_pages_are_kept_from_reading_hijacking_and_websockets() -> None:
    origin = b"Origin: http://evil.example\r\nSec-Fetch-Site: cross-site\r\n"
    attach = (
        b"%b /containers/x/attach%b HTTP/1.1\r\nHost: localhost\r\n%bConnection: Upgrade\r\nUpgrade: "
        b"%b\r\n\r\n"
    )
    async with serving() as port:
        for sent in (
            PING % origin,
            attach % (b"POST", b"", origin, b"tcp"),
            attach % (b"GET", b"/ws", origin, b"websocket"),
        ):
            assert (await answer(port, sent)).startswith(b"403")
        assert await answer(port, PING % b"") == b"200 0"
        assert (await answer(port, attach % (b"POST", b"", b"", b"tcp"))).startswith(b"200")


async def test_nobody_waits_for_clients_that_send_much_and_read_nothing() -> None:
    async with serving() as port:
        greedy = [await asyncio.open_connection("127.0.0.1", port) for _ in range(30)]
        for _, writer in greedy:
            writer.write(create("x" * 2 * LARGE_REQUEST_BYTES) * 5)
        while int((before := await answer(port, PING % b"")).split()[1]) < 5:
            pass
        after = await answer(port, PING % b"")
        assert int(after.split()[1]) - int(before.split()[1]) <= 10, "of 150 that were sent long ago"
        for _, writer in greedy:
            writer.transport.abort()


async def test_who_sends_too_many_fields_is_told_so() -> None:
    async with serving() as port:
        assert (await answer(port, PING % (b"A: b\r\n" * 2_000))).startswith(b"431")
        assert (
            await answer(port, b"GET /_ping?" + b"a=b&" * 20_000 + b" HTTP/1.1\r\nHost: localhost\r\n\r\n")
        ).startswith(b"400")


async def test_where_everybody_may_connect_nobody_stays_without_a_word() -> None:
    async with serving(idle=0.05) as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        assert await reader.read() == b""
        writer.close()


async def test_who_does_not_speak_tls_is_in_the_log_once_with_the_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with serving(tls=ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)) as port:
        for _ in range(3):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(PING % b"")
            with suppress(ConnectionError):
                await reader.read()
            writer.close()
    (line,) = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert "127.0.0.1: http request" in line


class Client:
    def __init__(self, had: int = 0) -> None:
        self.bytes_processed = had


async def test_large_requests_take_turns_and_who_had_least_is_next() -> None:
    turns, served = FairQueue(), list[int]()

    async def ask(had: int, size: int = LARGE_REQUEST_BYTES) -> None:
        await turns.wait(size, Client(had))
        served.append(had)

    async with asyncio.TaskGroup() as group:
        for had in (0, 30, 20, 10):
            group.create_task(ask(had))
        group.create_task(ask(99, size=100))
        left = group.create_task(ask(5))
        await asyncio.sleep(0)
        left.cancel()
    assert served == [0, 99, 10, 20, 30], "a small one waits for nobody"
