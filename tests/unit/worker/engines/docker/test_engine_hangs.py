"""A client of an engine that hangs is told so; one that waits for a slow answer gets it."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineDown

ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nOK"


class Call(asyncio.Protocol):
    """One that is answered if `answers` says so of its first line."""

    def __init__(self, answers: Callable[[bytes], bool]) -> None:
        self._answers = answers
        self._transport: asyncio.Transport | None = None
        self.make_closed_error = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        if self._transport is not None and self._answers(data.splitlines()[0]):
            self._transport.write(ANSWER)

    def connection_lost(self, _: Exception | None) -> None:
        self.make_closed_error.set()


@asynccontextmanager
async def engine(path: Path, answers: Callable[[bytes], bool]) -> AsyncIterator[EngineClient]:
    calls: list[Call] = []

    def call() -> Call:
        calls.append(Call(answers))
        return calls[-1]

    server = await asyncio.get_running_loop().create_unix_server(call, path)
    link = EngineClient(parse_engine_address(f"unix://{path}"), liveness_timeout=0.05)
    async with server:
        yield link
        link.close()
    for one in calls:
        await one.make_closed_error.wait()


async def test_an_engine_that_answers_nothing_is_said_to_hang(tmp_path: Path) -> None:
    async with engine(tmp_path / "s", lambda _: False) as link:
        with pytest.raises(EngineDown, match=r"\d s$"):
            async with link.open_request("GET", "/info"):
                pass
        with pytest.raises(EngineDown, match=r"0\.01 s"):  # the next one is told sooner
            async with link.open_request("GET", "/info"):
                pass


async def test_a_call_that_takes_long_is_waited_for_while_the_engine_answers_others(tmp_path: Path) -> None:
    pings = asyncio.Queue[bytes]()

    def answers(call: bytes) -> bool:
        if b"_ping" in call:
            pings.put_nowait(call)
        return b"_ping" in call

    async with engine(tmp_path / "s", answers) as link:
        waiting = asyncio.ensure_future(link.request("POST", "/containers/c/wait"))
        for _ in range(3):
            await pings.get()
        assert not waiting.done()
        waiting.cancel()


async def test_an_answer_that_comes_while_the_engine_is_asked_whether_it_lives_is_taken(
    tmp_path: Path,
) -> None:
    """So it is with one that starts slowly: it answers all that it was asked so far at once."""
    asked: list[asyncio.StreamWriter] = []

    async def answer_all_at_the_second(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.append(writer)
        for caller in asked if len(asked) == 2 else ():
            caller.write(ANSWER)
            await caller.drain()

    link = EngineClient(parse_engine_address(f"unix://{tmp_path}/s"), liveness_timeout=0.5)
    async with await asyncio.start_unix_server(answer_all_at_the_second, tmp_path / "s"), asyncio.timeout(10):
        await link.ping()
        link.close()
        for caller in asked:  # from Python 3.12 on, the server waits for them
            caller.close()
            with suppress(ConnectionError):  # the link hung up on an answer that it did not want any more
                await caller.wait_closed()
