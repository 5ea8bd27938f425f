"""Read barriers for linearizable reads, using ReadIndex (thesis 6.4).

Reads that arrive in the same driver iteration share one request to the leader. A response never expires, so
requests stay valid until the leader changes. An overdue request is retried in case it was lost, and the
response to any attempt is accepted. A busy or distant leader therefore slows reads down but does not fail
them.
"""

import asyncio

from manager.raft.core.events import ReadIndex
from shoal_common.api.errors import ManagerStopped

Waiter = asyncio.Future[int]


class ReadBatch:
    """Waiters that share a ReadIndex request, and the request ID of each attempt."""

    def __init__(self, waiters: list[Waiter]) -> None:
        self.waiters = waiters
        self.request_ids: list[int] = []
        self.elapsed_ticks = 0
        """Ticks since the last attempt."""


class ReadBarriers:
    """Blocks each read until its read index has been applied locally."""

    def __init__(self, *, first_request_id: int, retry_ticks: int) -> None:
        self._request_id = first_request_id
        """Starts at a random value, so that responses to requests sent before a restart do not match."""
        self._retry_ticks = retry_ticks
        self._queued: list[Waiter] = []
        self._deferred: list[Waiter] = []  # no leader available; retried on the next tick
        self._inflight: dict[int, ReadBatch] = {}
        self._awaiting_apply: list[tuple[int, list[Waiter]]] = []  # (read index, waiters)
        self._is_closed = False

    @property
    def is_idle(self) -> bool:
        """True if no read may need a retry."""
        return not (self._queued or self._deferred or self._inflight)

    def enqueue(self) -> Waiter:
        """Return a future that resolves when it is safe to read."""
        waiter: Waiter = asyncio.get_running_loop().create_future()
        if self._is_closed:
            waiter.set_exception(ManagerStopped())
        else:
            self._queued.append(waiter)
        return waiter

    def take_requests(self) -> list[ReadIndex]:
        """Return the ReadIndex requests to send: one for new waiters, and a retry for each overdue batch."""
        batches: list[ReadBatch] = []
        if self._inflight:
            batches += [
                batch for batch in self._inflight_batches() if batch.elapsed_ticks > self._retry_ticks
            ]
        if self._queued:
            # Skip canceled waiters.
            waiters = [waiter for waiter in self._queued if not waiter.done()]
            self._queued = []
            if waiters:
                batches.append(ReadBatch(waiters))
        return [self._make_request(batch) for batch in batches]

    def _make_request(self, batch: ReadBatch) -> ReadIndex:
        self._request_id += 1
        self._inflight[self._request_id] = batch
        batch.request_ids.append(self._request_id)
        batch.elapsed_ticks = 0
        return ReadIndex(request=self._request_id)

    def _inflight_batches(self) -> list[ReadBatch]:
        """Return the batches awaiting a response. A retried batch is listed only once."""
        return [batch for request_id, batch in self._inflight.items() if request_id == batch.request_ids[-1]]

    def tick(self) -> None:
        """Advance the retry timers and requeue the waiters that found no leader."""
        self._queued += self._deferred
        self._deferred = []
        for batch in self._inflight_batches():
            batch.elapsed_ticks += 1
            if all(waiter.done() for waiter in batch.waiters):
                self._remove_batch(batch)  # all waiters were canceled

    def retry_all(self) -> None:
        """Requeue all unanswered reads after a leader change, because the old leader may never respond."""
        self._queued += self._deferred
        self._deferred = []
        for batch in self._inflight_batches():
            self._queued += self._remove_batch(batch)

    def on_read_failed(self, request_id: int) -> None:
        """Defer the waiters of a request that could not be sent until the next tick."""
        if (batch := self._inflight.get(request_id)) is not None:
            self._deferred += self._remove_batch(batch)

    def on_read_ready(self, request_id: int, index: int, *, applied: int) -> None:
        """Handle the leader's response. The waiters are released once `index` is applied locally."""
        if (batch := self._inflight.get(request_id)) is not None:
            self._awaiting_apply.append((index, self._remove_batch(batch)))
            # The index is usually applied already, in which case nothing else would wake the waiters.
            self.on_applied(applied)

    def on_applied(self, applied_index: int) -> None:
        """Release the waiters whose read index has been applied."""
        if not self._awaiting_apply:
            return
        due = [pending for pending in self._awaiting_apply if pending[0] <= applied_index]
        self._awaiting_apply = [pending for pending in self._awaiting_apply if pending[0] > applied_index]
        for index, waiters in due:
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(index)

    def close(self) -> None:
        """Fail all pending and future reads because the member has stopped."""
        self._is_closed = True
        waiters = [*self._queued, *self._deferred]
        waiters += [waiter for batch in self._inflight.values() for waiter in batch.waiters]
        waiters += [waiter for _, pending in self._awaiting_apply for waiter in pending]
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(ManagerStopped())

    def _remove_batch(self, batch: ReadBatch) -> list[Waiter]:
        for request_id in batch.request_ids:
            self._inflight.pop(request_id, None)
        return batch.waiters
