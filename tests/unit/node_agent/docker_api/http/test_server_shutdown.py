"""The end of the API's server: what it does to clients that come meanwhile, and to the sockets that it was
given.
"""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import uvloop

from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.listeners import ApiListener, bind_unix
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough
from node_agent.docker_api.http.server import ApiServer


class NoEngine:
    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        raise AssertionError("nobody asks for the engine")


async def test_a_client_that_comes_while_it_ends_is_turned_away_without_a_word(tmp_path: Path) -> None:
    loop, troubles = asyncio.get_running_loop(), list[Any]()
    loop.set_exception_handler(lambda _, context: troubles.append(context))
    path = str(tmp_path / "api.sock")
    running = loop.create_task(ApiServer([], NoEngine()).run([bind_unix(path)]))
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(b"GET /swarm HTTP/1.1\r\nHost: x\r\n\r\n")
    assert b"404" in await reader.readuntil(b"}}")
    late = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    late.connect(path)  # in the backlog: it is accepted in the turn in which the connections are being ended
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    with suppress(ConnectionError):
        assert not (await reader.read()).strip()
    assert troubles == []
    writer.close()
    late.close()


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_a_socket_can_be_served_again_after_its_server_ended(
    loop: Callable[[], asyncio.AbstractEventLoop], tmp_path: Path
) -> None:
    """systemd holds the socket while the daemon restarts, and clients go on finding it by its file."""
    path = str(tmp_path / "api.sock")
    with bind_unix(path).sock as held, asyncio.Runner(loop_factory=loop) as runner:
        for _ in range(2):
            assert runner.run(_ask_daemon(ApiListener(held.dup()), path)).startswith(b"HTTP/1.1 404")


async def _ask_daemon(listening: ApiListener, path: str) -> bytes:
    """Serve the API for as long as one question takes, and return the status line."""
    running = asyncio.create_task(ApiServer([], NoEngine()).run([listening]))
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(b"GET /swarm HTTP/1.1\r\nHost: x\r\n\r\n")
    status = await reader.readline()
    writer.close()
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    return status
