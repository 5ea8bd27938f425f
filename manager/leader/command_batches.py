"""Batches concurrent commands to the leader into one RPC, and therefore one log entry.

An RPC costs both managers more than ten commands do. Only one RPC to the leader is in flight at a time, and
new commands queue up for the next. That batch waits briefly for as many commands as just completed (see
`BatchWindow`). There is no background task: one of the waiting callers sends each batch.
"""

import asyncio
import re
from collections import deque
from collections.abc import Awaitable, Callable

import msgspec

from shoal_common.aio.batch_window import BatchWindow
from shoal_common.api.commands import Command, Outcome
from shoal_common.api.contracts import CommandBatch, CommandResult
from shoal_common.api.errors import FailedPrecondition, ShoalError, error_from_wire
from shoal_common.rpc.client import RpcError

MAX_BATCH_COMMANDS, MAX_BATCH_BYTES = 64, 1024 * 1024
"""Limits per RPC. A larger command is sent in its own batch."""
BATCH_POLL_INTERVAL = 0.001
"""Seconds between polls for more commands."""

_UNKNOWN_COMMAND_ERROR = re.compile(r"Invalid value \d+ - at `\$\.k`")
"""Matches the decode error from an older leader that does not support a command."""

SendBatch = Callable[[str, CommandBatch], Awaitable[tuple[CommandResult, ...]]]
"""Sends a batch to the leader at an address, and returns one result per command, in order."""

_encoder = msgspec.msgpack.Encoder()


# -- pending command -----------------------------------------------------------------------------------------
class _PendingCommand:
    """A queued command whose caller is waiting for the result."""

    def __init__(self, encoded: bytes) -> None:
        self.encoded = encoded
        self.is_batched = False
        self.is_sender = False
        """True if this command's caller is responsible for sending the next batch."""
        self.wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolved when the command is batched or its caller becomes the sender."""
        self.result: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()

    def mark_batched(self) -> bytes:
        self.is_batched = True
        self.wake()
        return self.encoded

    def wake(self) -> None:
        if not self.wakeup.done():
            self.wakeup.set_result(None)

    def resolve(self, result: Outcome | ShoalError) -> None:
        if self.result.done():
            return
        if isinstance(result, ShoalError):
            self.result.set_exception(result)
            self.result.exception()  # mark as retrieved, in case the caller was canceled
        else:
            self.result.set_result(result)


# -- queue ---------------------------------------------------------------------------------------------------
class _CommandQueue:
    """Commands waiting to be sent to one leader."""

    def __init__(self, poll_interval: float) -> None:
        self._poll_interval = poll_interval
        self.waiting: deque[_PendingCommand] = deque()
        self.has_sender = False
        """True while a caller is acting as the sender. Otherwise the next caller takes that role."""
        self.window = BatchWindow()
        self.batch_ready = asyncio.Event()
        """Set when enough commands may be queued for a batch."""

    def enqueue(self, pending: _PendingCommand) -> None:
        self.waiting.append(pending)
        if self._is_batch_ready:
            self.batch_ready.set()

    @property
    def _is_batch_ready(self) -> bool:
        return len(self.waiting) >= MAX_BATCH_COMMANDS or self.window.is_full(len(self.waiting))

    async def wait_for_batch(self) -> None:
        while not self._is_batch_ready:
            self.batch_ready.clear()
            try:
                async with asyncio.timeout(self._poll_interval):
                    await self.batch_ready.wait()
            except TimeoutError:
                self.window.record_poll(len(self.waiting))

    def pop_batch(self) -> list[_PendingCommand]:
        batch: list[_PendingCommand] = []
        size = 0
        while self.waiting and len(batch) < MAX_BATCH_COMMANDS:
            # The first command is always included, even if it exceeds the size limit.
            if batch and size + len(self.waiting[0].encoded) > MAX_BATCH_BYTES:
                break
            pending = self.waiting.popleft()
            batch.append(pending)
            size += len(pending.mark_batched())
        return batch

    def hand_off_sender(self) -> None:
        """Pass the sender role to the first waiting caller, if any."""
        if self.waiting:
            self.waiting[0].is_sender = True
            self.waiting[0].wake()
        else:
            self.has_sender = False


# -- batcher -------------------------------------------------------------------------------------------------
class CommandBatcher:
    """Batches commands per leader address."""

    def __init__(self, send: SendBatch, *, poll_interval: float = BATCH_POLL_INTERVAL) -> None:
        self._send = send
        self._poll_interval = poll_interval
        self._queues: dict[str, _CommandQueue] = {}

    async def submit(self, address: str, command: Command) -> Outcome:
        """Send a command to the leader and return its outcome, or raise the leader's error.

        After NoLeader or RpcError, the command may or may not have been executed.
        """
        pending = _PendingCommand(_encoder.encode(command))
        queue = _CommandQueue(self._poll_interval)
        # On a slow link, an oversized command would hold up the shared queue for minutes.
        if len(pending.encoded) <= MAX_BATCH_BYTES:
            queue = self._queues.setdefault(address, queue)
        queue.enqueue(pending)
        try:
            await asyncio.sleep(0)  # let other commands from this event loop iteration join the batch
            if not queue.has_sender and not pending.is_batched:
                queue.has_sender = pending.is_sender = True
            elif not pending.is_sender:
                await pending.wakeup
            while not pending.is_batched:
                await self._send_batch(queue, address)
        finally:
            if not pending.is_batched:
                # The caller was canceled before its command was batched.
                queue.waiting.remove(pending)
            if pending.is_sender:
                # Hand off even on cancellation, or the other callers would wait forever.
                queue.hand_off_sender()
        return await pending.result

    async def _send_batch(self, queue: _CommandQueue, address: str) -> None:
        await queue.wait_for_batch()
        batch = queue.pop_batch()
        results: list[Outcome | ShoalError] = []
        batch_error: ShoalError = RpcError(
            "the batch request containing this command was canceled", code="request_canceled"
        )
        try:
            commands = CommandBatch(tuple(pending.encoded for pending in batch))
            results = [_decode_result(result) for result in await self._send(address, commands)]
            queue.window.record_batch(len(batch), pending=len(queue.waiting))
        except ShoalError as error:
            batch_error = error
            # The batch failed, so don't expect a burst of follow-up commands.
            queue.window.close()
        finally:
            for index, pending in enumerate(batch):
                pending.resolve(results[index] if index < len(results) else batch_error)


def _decode_result(result: CommandResult) -> Outcome | ShoalError:
    if result.outcome is None and _UNKNOWN_COMMAND_ERROR.fullmatch(result.text):
        return FailedPrecondition(
            "unsupported request: the leader is running an older version. Upgrade the leader and try again",
            code="leader_too_old",
        )
    if result.outcome is None:
        return error_from_wire(result.error_class, result.text, result.code, result.details)
    return result.outcome
