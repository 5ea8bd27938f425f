"""Raft transport: two streams per peer, one of them for bulk data, opened on demand through `dial`.

The transport never retransmits, because Raft tolerates message loss. Frames are dropped and reported if the
queue overflows or the connection fails, and the core then probes the peer again. A connection that closes
while idle is reopened for the next frame.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from random import Random

from manager.raft.core.configuration import MemberId
from shoal_common.aio.backoff import Backoff

log = logging.getLogger(__name__)

SendFrame = Callable[[bytes], Awaitable[None]]
Dial = Callable[[str, Callable[[], None]], AbstractAsyncContextManager[SendFrame]]
"""Opens a connection to an address for the duration of the context.

The context yields a function that sends one frame and blocks under backpressure. Connecting and sending raise
on failure. The second argument is called when the connection closes, which an idle sender would otherwise
miss.
"""

MAX_QUEUED_BYTES = 16 * 1024 * 1024
IDLE_SECONDS = 60.0
STABLE_CONNECTION_SECONDS = 1.0
"""Connection age at which a peer is logged as recovered.

A peer that rejects the connection still accepts one or two frames first.
"""


class PeerQueue:
    """Outgoing frames for one peer at one address."""

    def __init__(self, to: MemberId, address: str, *, is_bulk: bool = False) -> None:
        self.is_bulk = is_bulk
        self.to = to
        self.address = address
        self._frames: deque[bytes] = deque()
        self._queued_bytes = 0
        self.sent = 0
        self._wakeup = asyncio.Event()
        self.is_disconnected = False

    def put(self, frame: bytes, *, limit: int) -> bool:
        """Queue a frame. Return False if the queue is full."""
        if self._frames and self._queued_bytes + len(frame) > limit:
            return False
        self._frames.append(frame)
        self._queued_bytes += len(frame)
        self._wakeup.set()
        return True

    def pop(self) -> bytes:
        frame = self._frames.popleft()
        self.sent += 1
        self._queued_bytes -= len(frame)
        return frame

    async def wait_for_frame(self) -> None:
        while not self._frames:
            self._wakeup.clear()
            await self._wakeup.wait()

    async def wait_for_frame_or_disconnect(self, timeout: float) -> bool:
        """Wait for a frame. Return False on timeout or if the connection has closed."""
        if not self._frames and not self.is_disconnected:  # avoid creating a timer if a frame is ready
            try:
                async with asyncio.timeout(timeout):
                    await self._wait_for_activity()
            except TimeoutError:
                return False
        return not self.is_disconnected

    async def _wait_for_activity(self) -> None:
        while not self._frames and not self.is_disconnected:
            self._wakeup.clear()
            await self._wakeup.wait()

    def mark_connecting(self) -> None:
        self.is_disconnected = False

    def mark_disconnected(self) -> None:
        """Record that the connection closed. Queued frames are sent on the next connection."""
        self.is_disconnected = True
        self._wakeup.set()

    def clear(self) -> None:
        self._frames.clear()
        self._queued_bytes = 0


class PeerStreams:
    """The production `Transport` implementation. `run` maintains the streams."""

    def __init__(
        self,
        dial: Dial,
        *,
        rng: Random,
        dial_bulk: Dial | None = None,
        max_queued_bytes: int = MAX_QUEUED_BYTES,
        idle_seconds: float = IDLE_SECONDS,
    ) -> None:
        self._dial, self._dial_bulk = dial, dial_bulk or dial
        self._rng = rng
        self._max_queued_bytes = max_queued_bytes
        self._idle_seconds = idle_seconds
        self._queues: dict[tuple[MemberId, bool], PeerQueue] = {}
        self._tasks: dict[tuple[MemberId, bool], asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None
        self._on_dropped: Callable[[MemberId], None] = lambda _: None

    def set_drop_handler(self, on_dropped: Callable[[MemberId], None]) -> None:
        """Set the callback for frames dropped on the way to a peer, normally `Raft.report_unreachable`."""
        self._on_dropped = on_dropped

    async def run(self) -> None:
        """Run the per-peer senders until canceled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            for queue in self._queues.values():
                self._start_sender(queue)
            try:
                await asyncio.get_running_loop().create_future()
            finally:
                self._group = None

    def send(self, to: MemberId, address: str, frames: Sequence[bytes]) -> None:
        self._enqueue(to, address, frames, is_bulk=False)

    def send_bulk(self, to: MemberId, address: str, frames: Sequence[bytes]) -> None:
        self._enqueue(to, address, frames, is_bulk=True)

    def _enqueue(self, to: MemberId, address: str, frames: Sequence[bytes], *, is_bulk: bool) -> None:
        queue = self._queues.get((to, is_bulk))
        if queue is None or queue.address != address:
            # Frames queued for the old address are dropped. The core retransmits as needed.
            queue = self._queues[to, is_bulk] = PeerQueue(to, address, is_bulk=is_bulk)
            self._start_sender(queue)
        for frame in frames:
            if not queue.put(frame, limit=self._max_queued_bytes):
                log.warning("send queue for manager %s (%s) is full, dropped a frame", to, address)
                self._on_dropped(to)

    def _start_sender(self, queue: PeerQueue) -> None:
        previous = self._tasks.pop((queue.to, queue.is_bulk), None)
        if previous is not None:
            previous.cancel()
        if self._group is not None:
            self._tasks[queue.to, queue.is_bulk] = self._group.create_task(
                self._run_sender(queue), name=f"raft-to-{queue.to}"
            )

    async def _wait_for_work(self, queue: PeerQueue) -> bool:
        """Wait for a frame. Return False if the connection has closed or is no longer needed.

        An idle bulk connection stays open while the other one is in use, because older members take any
        closed stream for the loss of their leader.
        """
        main = self._queues.get((queue.to, False), queue)
        while True:
            sent = main.sent
            if await queue.wait_for_frame_or_disconnect(self._idle_seconds):
                return True
            if queue.is_disconnected or main.sent == sent:
                return False

    async def _run_sender(self, queue: PeerQueue) -> None:
        """Send a peer's frames, connecting on demand and reconnecting with backoff after a failure."""
        backoff = Backoff(first=0.05, cap=1.0, rng=self._rng)
        dial, is_down = self._dial_bulk if queue.is_bulk else self._dial, False
        while True:
            await queue.wait_for_frame()
            try:
                queue.mark_connecting()
                async with dial(queue.address, queue.mark_disconnected) as send_frame:
                    connected_at = asyncio.get_running_loop().time()
                    while await self._wait_for_work(queue):
                        await send_frame(queue.pop())
                        backoff.reset()
                        if (
                            is_down
                            and asyncio.get_running_loop().time() - connected_at > STABLE_CONNECTION_SECONDS
                        ):
                            log.info("manager %s (%s) is reachable again", queue.to, queue.address)
                            is_down = False
            except Exception as error:  # noqa: BLE001 - reconnect after any error
                if not is_down:
                    log.warning(
                        "manager %s (%s) is unreachable: %s",
                        queue.to,
                        queue.address,
                        str(error) or repr(error),
                    )
                is_down = True
                queue.clear()
                self._on_dropped(queue.to)
                await asyncio.sleep(backoff.next())
