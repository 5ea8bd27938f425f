"""A port is asked for its first line or its whole answer, and no more is read than that."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from worker.data_plane.port_check import (
    LOOPBACK,
    MAX_LINE_LENGTH,
    MAX_RESPONSE_SIZE,
    fetch_response,
    probe_port,
)


@asynccontextmanager
async def answering(answer: bytes, *, then_ends: bool) -> AsyncIterator[int]:
    """A port of this test's own, that answers any request so."""
    over = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if await reader.read(100):
            writer.write(answer)
            if not then_ends:
                await over.wait()
        writer.close()

    async with await asyncio.start_server(serve, LOOPBACK, 0) as server:
        yield int(server.sockets[0].getsockname()[1])
        over.set()


async def test_the_first_line_is_enough_and_the_whole_ends_with_the_connection() -> None:
    async with answering(b"one\ntwo\n", then_ends=False) as port:
        assert await probe_port(None, LOOPBACK, port, b"?") == b"one"
        assert await probe_port(None, LOOPBACK, port, b"") == b""
    async with answering(b"one\ntwo\n", then_ends=True) as port:
        assert await fetch_response(None, LOOPBACK, port, b"?") == b"one\ntwo\n"


async def test_an_endless_answer_is_cut_off() -> None:
    async with answering(b"x" * 10 * MAX_RESPONSE_SIZE, then_ends=False) as port:
        assert (
            MAX_RESPONSE_SIZE
            <= len(await fetch_response(None, LOOPBACK, port, b"?"))
            < MAX_RESPONSE_SIZE + MAX_LINE_LENGTH
        )


async def test_a_closed_port_is_an_error() -> None:
    async with answering(b"", then_ends=True) as port:
        pass
    with pytest.raises(OSError):
        await fetch_response(None, LOOPBACK, port, b"?")
