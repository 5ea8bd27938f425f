"""Docker answers one request after the other on a connection.

None is sent twice, and none waits behind another.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from shoal_common.aio.supervise import background
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import MAX_IDLE_CONNECTIONS, EngineClient

VERSION = b'{"ApiVersion":"1.51","MinAPIVersion":"1.24","Version":"28.5.2"}'


class Engine:
    """Notes each request with the number of its connection."""

    def __init__(self, path: Path, name: str = "Docker/28.5.2 (linux)") -> None:
        self.path, self._name = path, name
        self.heard: list[tuple[int, str]] = []
        self._connections = 0

    @asynccontextmanager
    async def runs(self) -> AsyncIterator[None]:
        """Listen inside the block. Its end closes all connections, as that of a process does."""
        open_ones: list[asyncio.StreamWriter] = []

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            open_ones.append(writer)
            await self._serve(reader, writer)

        self.path.unlink(missing_ok=True)
        async with await asyncio.start_unix_server(serve, self.path):
            yield
            for writer in open_ones:
                writer.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections += 1
        number, ends = self._connections, False
        while not ends:
            try:
                head = (await reader.readuntil(b"\r\n\r\n")).decode()
            except asyncio.IncompleteReadError:
                break
            await reader.readexactly(int(head.partition("Content-Length: ")[2].partition("\r\n")[0] or 0))
            line, ends = head.partition(" HTTP/1.1")[0], "Connection: close" in head
            self.heard.append((number, line))
            body = VERSION if line.endswith("/version") else b"[]"
            framing = f"Content-Type: application/json\r\nContent-Length: {len(body)}"
            if line.endswith("/logs"):
                framing, body = (
                    "Content-Type: text/plain\r\nTransfer-Encoding: chunked",
                    b"2\r\nhi\r\n0\r\n\r\n",
                )
            writer.write(f"HTTP/1.1 200 OK\r\nServer: {self._name}\r\n{framing}\r\n\r\n".encode() + body)
        writer.close()

    def connections(self, word: str) -> Sequence[int]:
        """Return the connections of the requests for a path with this word."""
        return [number for number, line in self.heard if word in line]


@asynccontextmanager
async def linked(engine: Engine) -> AsyncIterator[EngineClient]:
    link = EngineClient(parse_engine_address(f"unix://{engine.path}"))
    try:
        yield link
    finally:
        link.close()


async def test_requests_follow_one_another_on_one_connection(tmp_path: Path) -> None:
    engine = Engine(tmp_path / "s")
    async with engine.runs(), linked(engine) as link:
        for name in ("a", "b", "c"):
            assert (await link.request("POST", f"/volumes/{name}", json={})).ok
        assert len(set(engine.connections(""))) == 1


async def test_requests_at_once_have_a_connection_each(tmp_path: Path) -> None:
    engine = Engine(tmp_path / "s")
    async with engine.runs(), linked(engine) as link, AsyncExitStack() as open_ones:
        for _ in range(MAX_IDLE_CONNECTIONS + 1):
            await open_ones.enter_async_context(link.open_request("GET", "/volumes"))
        assert len(set(engine.connections("/volumes"))) == MAX_IDLE_CONNECTIONS + 1


async def test_a_connection_whose_answer_was_not_read_to_its_end_is_closed(tmp_path: Path) -> None:
    engine = Engine(tmp_path / "s")
    async with engine.runs(), linked(engine) as link:
        async with link.open_request("GET", "/containers/left"):
            pass
        assert (await link.request("GET", "/volumes")).body == b"[]"
        assert engine.connections("/volumes") != engine.connections("/left")


async def test_a_request_after_a_restart_of_the_engine_is_sent_once(tmp_path: Path) -> None:
    engine = Engine(tmp_path / "s")
    async with linked(engine) as link:
        for name in ("a", "b", "c"):
            async with engine.runs():
                assert (await link.request("POST", f"/volumes/{name}", json={})).ok
    assert [line.rpartition("/")[2] for _, line in engine.heard if "/volumes" in line] == ["a", "b", "c"]


async def test_podman_may_end_while_nobody_asks_so_its_connections_are_not_kept(tmp_path: Path) -> None:
    engine = Engine(tmp_path / "s", "Libpod/4.3.1 (linux)")
    async with engine.runs(), linked(engine) as link:
        await link.request("GET", "/volumes")
        await link.request("GET", "/volumes")
        assert len(set(engine.connections("/volumes"))) == 2


async def test_clients_of_the_api_share_connections_except_for_what_is_passed_on_unread(
    tmp_path: Path,
) -> None:
    engine = Engine(tmp_path / "s")
    async with engine.runs(), linked(engine) as link:
        ours = tmp_path / "ours"
        sockets = [bind_unix(str(ours))]
        async with background(lambda: ApiServer((), EngineProxy(link)).run(sockets)):
            for path, said in (
                ("volumes", b"[]"),
                ("containers/c/logs", b"hi"),
                ("volumes", b"[]"),
                ("volumes", b"[]"),
            ):
                reader, writer = await asyncio.open_unix_connection(ours)
                writer.write(
                    (
                        f"POST /{path} HTTP/1.1\r\nHost: d\r\nConnection: close\r\nContent-Length: "
                        f"2\r\n\r\n{{}}"
                    ).encode()
                )
                assert said in await reader.read()
                writer.close()
        first, second, third = engine.connections("/volumes")
        assert engine.connections("/logs") == [first], "it may use a kept connection, but ends it"
        assert second == third != first
