"""What goes wrong between the console and the daemon, or a program in a container, costs neither memory nor
connections, and is told.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from shoal.client.connection.endpoint import TlsConfig, parse_endpoint
from shoal.console.api_client import DaemonClient
from shoal.console.auth.local import ConsoleSettings
from shoal.console.channels import MAX_LINE_BYTES, stream_logs
from shoal.console.guards import AccessGuard
from shoal.console.live import StreamMultiplexer
from shoal.console.server import create_local_console
from shoal.console.terminal import Terminal
from shoal_common.http.protocol import RemoteProtocolError
from testkit.certificates import Authority

OWN = b"com.docker.swarm.node.id=n1,com.docker.swarm.service.id=s1,com.docker.swarm.task.id=t1"


class Streaming:
    """A daemon whose answer is the log of a terminal, in these pieces."""

    def __init__(self, pieces: Iterable[bytes]) -> None:
        self._pieces = pieces
        self.head = SimpleNamespace(headers={"content-type": "application/vnd.docker.raw-stream"})

    async def stream(self, *_: object) -> Streaming:
        return self

    async def iter_chunks(self) -> AsyncGenerator[bytes]:
        for piece in self._pieces:
            yield piece

    def close(self) -> None:
        pass


async def test_of_a_line_that_does_not_end_only_the_beginning_is_kept() -> None:
    """A program that draws on its terminal may write for days without a line end."""
    said = [
        b"2026-01-01T00:00:00Z " + OWN + b" 1%",
        *([b"\r2%" * 1000] * (MAX_LINE_BYTES // 1000)),
        b"\r100%\nnext\n",
    ]
    found = [
        line
        async for lines in stream_logs(cast("DaemonClient", Streaming(said)), {"task": "t1"})
        for line in lines
    ]
    assert [line["text"][-4:] for line in found] == ["100%", "next"]
    assert MAX_LINE_BYTES < len(found[0]["text"]) < MAX_LINE_BYTES + 4000


async def test_only_the_first_words_of_a_shell_say_which_process_it_is() -> None:
    """Later output may have such a sequence, too, and that process would be sent a signal."""
    pieces = iter([b"sh: printf: not found\r\n", b"x" * 5000, b"\x1b]7380;1\x07", b""])
    shown = list[bytes]()

    async def read() -> bytes:
        return next(pieces)

    async def send_bytes(piece: bytes) -> None:
        shown.append(piece)

    terminal = Terminal(cast("Any", None), cast("Any", SimpleNamespace(send_bytes=send_bytes)))
    await terminal._forward_output(cast("Any", SimpleNamespace(connection=SimpleNamespace(read=read))))
    assert (terminal._pid, len(shown)) == ("", 3)


async def test_an_answer_that_breaks_off_is_told_in_words(tmp_path: Path) -> None:
    async def break_off(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n[")
        writer.close()

    server = await asyncio.start_unix_server(break_off, tmp_path / "s")
    guards = AccessGuard(lambda: "x")
    async with (
        server,
        TestClient(
            TestServer(
                create_local_console(
                    DaemonClient(parse_endpoint(str(tmp_path / "s"))), guards, ConsoleSettings()
                ).create_application()
            )
        ) as client,
    ):
        cookie = f"{guards.get_cookie_name(f'127.0.0.1:{client.port}')}={guards.sign_in('', '', now=0)}"
        answer = await client.get("/api/services", headers={"Cookie": cookie})
        assert answer.status == web.HTTPBadGateway.status_code
        assert (await answer.json())["message"]


async def test_who_leaves_during_a_handshake_leaves_no_connection(tmp_path: Path) -> None:
    met, ended = asyncio.Event(), asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        met.set()
        await reader.read()
        ended.set()
        writer.close()

    authority = Authority(tmp_path)
    authority.issue("cert")
    tls = TlsConfig(
        str(tmp_path / "ca.pem"), str(tmp_path / "cert.pem"), str(tmp_path / "key.pem"), verify=True
    )
    async with await asyncio.start_server(say_nothing, "127.0.0.1") as server:
        daemon = DaemonClient(
            parse_endpoint(f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}", tls=tls)
        )
        asking = asyncio.ensure_future(daemon.request_json("GET", "/info"))
        await met.wait()
        asking.cancel()
        with pytest.raises(asyncio.CancelledError):
            await asking
        await ended.wait()


async def test_a_stream_that_is_none_ends_alone() -> None:
    """A page has one connection for all of its streams."""
    said = list[str]()

    async def refuse(*_: object) -> None:
        raise RemoteProtocolError("this is no HTTP")

    async def send_str(text: str) -> None:
        said.append(text)

    live = StreamMultiplexer(
        cast("Any", SimpleNamespace(stream=refuse)), cast("Any", SimpleNamespace(send_str=send_str))
    )
    await live._stream(3, "logs", {"task": "t1"})
    assert said == ['{"of": 3, "ended": "this is no HTTP", "status": 502}']
