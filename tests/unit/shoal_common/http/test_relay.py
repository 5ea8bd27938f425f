"""What goes from one wire to another arrives whole and in order, at the pace of the slower side, and leaves
no descriptor open.
"""

import asyncio
import gc
import os
import resource
import socket
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import uvloop

from shoal_common.http.connection import AsyncConnection, HangupMonitor, PeerDisconnected
from shoal_common.http.protocol import FixedLength, IncompleteBody, UntilEof
from shoal_common.http.relay import MAX_PAUSE_NS, MIN_PAUSE_NS, TARGET_READ_SIZE, adjust_pause, relay_body
from testkit.waits import WAIT_TIMEOUT

SAID = bytes(range(256)) * 40_000
Play = Callable[["Line"], Awaitable[None]]


class Line:
    """A sender, the two wires between, and a receiver."""

    def __init__(self, hangups: HangupMonitor) -> None:
        self._hangups = hangups
        self.speaker, self.near = socket.socketpair()
        self.far, self.listener = socket.socketpair()
        for one in (self.speaker, self.near, self.far, self.listener):
            one.setblocking(False)

    async def wires(self) -> tuple[AsyncConnection, AsyncConnection]:
        made = []
        for end in (self.near, self.far):
            _, wire = await asyncio.get_running_loop().create_unix_connection(
                lambda: AsyncConnection(self._hangups), sock=end
            )
            made.append(wire)
        return made[0], made[1]

    async def say(self, content: bytes, *, ends: bool = True) -> None:
        await asyncio.get_running_loop().sock_sendall(self.speaker, content)
        if ends:
            self.speaker.shutdown(socket.SHUT_WR)

    async def hear(self, count: int) -> bytes:
        heard = bytearray()
        while len(heard) < count and (
            more := await asyncio.get_running_loop().sock_recv(self.listener, 100_000)
        ):
            heard += more
        return bytes(heard)


def on_both_loops(test: Callable[[Line], Awaitable[None]]) -> Callable[..., None]:
    """Each test also holds that nothing is left open."""

    def play(loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
        async def perform() -> None:
            hangups = HangupMonitor()
            line = Line(hangups)
            async with asyncio.timeout(WAIT_TIMEOUT):
                await test(line)
            hangups.close()
            line.speaker.close()
            line.listener.close()

        with asyncio.Runner(loop_factory=loop) as runner:
            runner.run(asyncio.sleep(0))  # uvloop keeps two descriptors from its first loop on
        gc.collect()  # sockets that earlier tests left would be closed meanwhile
        before = open_descriptors()
        with asyncio.Runner(loop_factory=loop) as runner:
            runner.run(perform())
        assert open_descriptors() == before

    play.__doc__ = test.__doc__
    return pytest.mark.parametrize(
        "loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
    )(play)


def open_descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


async def ended(*tasks: asyncio.Task[Any]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


@pytest.mark.slow
@on_both_loops
async def test_all_arrives_in_order_before_its_end(line: Line) -> None:
    source, sink = await line.wires()
    saying = asyncio.create_task(line.say(SAID))
    carrying = asyncio.create_task(relay_body(source, sink, UntilEof()))
    assert await line.hear(len(SAID)) == SAID
    await carrying
    await saying
    source.close()
    sink.close()


@pytest.mark.slow
@on_both_loops
async def test_little_after_much_does_not_wait(line: Line) -> None:
    source, sink = await line.wires()
    carrying = asyncio.create_task(relay_body(source, sink, UntilEof()))
    for said in (SAID, b"a", b"b" * 100, b"c"):
        saying = asyncio.create_task(line.say(said, ends=False))
        assert await line.hear(len(said)) == said
        await saying
    await ended(carrying)
    source.close()
    sink.close()


@pytest.mark.slow
@on_both_loops
async def test_a_body_of_a_stated_length_leaves_what_follows(line: Line) -> None:
    source, sink = await line.wires()
    saying = asyncio.create_task(line.say(SAID + b"next", ends=False))
    carrying = asyncio.create_task(relay_body(source, sink, FixedLength(len(SAID))))
    assert await line.hear(len(SAID)) == SAID
    await carrying
    await saying
    assert await source.read() == b"next"
    source.close()
    sink.close()


@pytest.mark.slow
@on_both_loops
async def test_a_body_that_ends_too_early_is_none(line: Line) -> None:
    source, sink = await line.wires()
    saying = asyncio.create_task(line.say(SAID))
    carrying = asyncio.create_task(relay_body(source, sink, FixedLength(len(SAID) + 1)))
    assert await line.hear(len(SAID)) == SAID
    with pytest.raises(IncompleteBody):
        await carrying
    await saying
    source.close()
    sink.close()


@pytest.mark.slow
@on_both_loops
async def test_who_does_not_read_holds_the_speaker_up_and_may_leave(line: Line) -> None:
    source, sink = await line.wires()
    saying = asyncio.create_task(line.say(SAID * 10))
    carrying = asyncio.create_task(relay_body(source, sink, UntilEof()))
    assert await line.hear(100_000) in SAID
    done, _ = await asyncio.wait([saying, carrying], timeout=0.2)
    assert not done
    line.listener.close()
    with pytest.raises(PeerDisconnected):
        await carrying
    await ended(saying)
    source.close()
    sink.close()


@pytest.mark.slow
@on_both_loops
async def test_without_descriptors_all_is_read_and_written(line: Line) -> None:
    source, sink = await line.wires()
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(map(int, os.listdir("/proc/self/fd"))), limits[1]))
    try:
        saying = asyncio.create_task(line.say(SAID))
        carrying = asyncio.create_task(relay_body(source, sink, UntilEof()))
        assert await line.hear(len(SAID)) == SAID
        await carrying
        await saying
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    source.close()
    sink.close()


@pytest.mark.slow
@on_both_loops
async def test_small_writes_are_spliced_unless_the_stream_is_interactive(line: Line) -> None:
    source, sink = await line.wires()
    before = open_descriptors()
    for is_interactive in (True, False):
        relay = asyncio.create_task(relay_body(source, sink, UntilEof(), is_interactive=is_interactive))
        for number in range(100):
            message = bytes([number]) * 1000
            await line.say(message, ends=False)
            assert await line.hear(len(message)) == message
        assert (open_descriptors() == before) is is_interactive
        await ended(relay)
    source.close()
    sink.close()


@pytest.mark.parametrize("pause_ns", [MIN_PAUSE_NS, MAX_PAUSE_NS])
@pytest.mark.parametrize("bytes_per_ns", [0.001, 0.5, 2, 10])
def test_pause_settles_where_the_writer_does_not_block(pause_ns: int, bytes_per_ns: float) -> None:
    socket_buffer = 208 * 1024
    for _ in range(20):
        pause_ns = adjust_pause(pause_ns, min(socket_buffer, int(pause_ns * bytes_per_ns)))
    assert pause_ns == pytest.approx(min(MAX_PAUSE_NS, TARGET_READ_SIZE / bytes_per_ns), rel=0.01)
