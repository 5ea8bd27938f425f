"""Batches proposals and tracks them until they are applied.

Each driver iteration submits the queued payloads as one batch.
"""

import asyncio
from collections.abc import Callable

from manager.raft.core.configuration import Change, MemberId
from manager.raft.core.effects import ProposalRejected, Proposed, RejectionReason
from manager.raft.core.events import ChangeConfiguration, Propose
from manager.raft.errors import MembershipChangeRejected, NotLeader, ProposalLost, ProposalTooLarge, TooBusy
from shoal_common.aio.batch_window import BatchWindow

Waiter = asyncio.Future[object]

MIN_BATCH_SIZE = 16
"""Smallest batch worth submitting while another is in flight.

The fixed cost of a batch on each member equals that of about 30 entries.
"""
MAX_BATCH_POLLS = 5
"""Maximum number of poll intervals to hold a batch while another is in flight."""


class RetryableMembershipError(MembershipChangeRejected):
    """The membership change can be retried shortly, for example after another change completes."""


class Proposals:
    """Tracks pending proposals and resolves each waiter with the result of applying its payload."""

    def __init__(self, *, max_pending: int, max_bytes: int, max_payload: int) -> None:
        self._max_pending = max_pending
        self._max_bytes = max_bytes
        self._max_payload = max_payload
        self._queued: list[tuple[bytes, Waiter]] = []
        """Proposals not yet submitted to the core."""
        self._changes: list[tuple[Change, Waiter]] = []
        self._submitted: dict[int, list[Waiter]] = {}
        self._sizes: dict[int, list[int]] = {}
        """Payload sizes of submitted proposals by request ID, until the core accepts or rejects them."""
        self._in_log: dict[int, tuple[int, int, Waiter]] = {}
        """(term, size, waiter) of appended proposals by index. The term detects overwritten entries."""
        self._pending_bytes = 0
        self._request_id = 0
        self._window = BatchWindow()
        self._applied_count = 0
        """Proposals applied in this iteration, which predicts the size of the next batch."""
        self._polls = 0
        """Poll intervals that the queued proposals have waited while others were in flight."""

    @property
    def pending_count(self) -> int:
        return len(self._queued) + len(self._in_log)

    @property
    def should_flush(self) -> bool:
        """True if queued proposals or membership changes should be submitted now.

        While a batch is in flight, new proposals accumulate until it is applied, until they reach both its
        size and `MIN_BATCH_SIZE`, or for `MAX_BATCH_POLLS`. With nothing in flight, the batch window waits
        for as many proposals as last time. This yields few, large batches at any concurrency.
        """
        return bool(self._changes) or (bool(self._queued) and self._is_batch_full)

    @property
    def _is_batch_full(self) -> bool:
        if self._in_log:
            return self._polls >= MAX_BATCH_POLLS or len(self._queued) >= max(
                MIN_BATCH_SIZE, len(self._in_log)
            )
        return self._window.is_full(len(self._queued))

    @property
    def is_batching(self) -> bool:
        """True if proposals are or would be held back, so the caller should schedule `record_poll`."""
        if self._queued:
            return not self._is_batch_full
        return not self._in_log and self._window.is_open

    def record_poll(self) -> None:
        """Record that one batch poll interval has elapsed."""
        if self._in_log:
            self._polls += 1
        else:
            self._window.record_poll(len(self._queued))

    def enqueue(self, payload: bytes) -> Waiter:
        """Queue a payload. Raises `TooBusy` or `ProposalTooLarge`."""
        # Check early, because the core would reject the entire batch.
        if len(payload) > self._max_payload:
            raise ProposalTooLarge(len(payload), self._max_payload)
        if self.pending_count >= self._max_pending or (
            self._pending_bytes and self._pending_bytes + len(payload) > self._max_bytes
        ):
            raise TooBusy(self.pending_count)
        waiter: Waiter = asyncio.get_running_loop().create_future()
        self._queued.append((payload, waiter))
        self._pending_bytes += len(payload)
        return waiter

    def enqueue_change(self, change: Change) -> Waiter:
        waiter: Waiter = asyncio.get_running_loop().create_future()
        self._changes.append((change, waiter))
        return waiter

    def take_events(self) -> list[Propose | ChangeConfiguration]:
        """Start an iteration, and return one event for the batch if it is ready and one per membership
        change.
        """
        self._applied_count = 0
        events: list[Propose | ChangeConfiguration] = []
        if self._queued and self.should_flush:
            queued, self._queued = self._queued, []
            self._polls = 0
            self._request_id += 1
            payloads = tuple(payload for payload, _ in queued)
            self._submitted[self._request_id] = [waiter for _, waiter in queued]
            self._sizes[self._request_id] = [len(payload) for payload in payloads]
            events.append(Propose(request=self._request_id, payloads=payloads))
        for change, waiter in self._changes:
            self._request_id += 1
            self._submitted[self._request_id] = [waiter]
            self._sizes[self._request_id] = [0]
            events.append(ChangeConfiguration(request=self._request_id, change=change))
        self._changes = []
        return events

    def on_proposed(self, proposed: Proposed) -> None:
        waiters, sizes = self._submitted.pop(proposed.request, []), self._sizes.pop(proposed.request, [])
        for index, (waiter, size) in enumerate(zip(waiters, sizes, strict=True), proposed.first):
            self._in_log[index] = (proposed.term, size, waiter)

    def on_rejected(self, rejection: ProposalRejected, leader: MemberId | None) -> None:
        waiters, sizes = self._submitted.pop(rejection.request, []), self._sizes.pop(rejection.request, [])
        self._pending_bytes -= sum(sizes)
        for waiter in waiters:
            if not waiter.done():
                waiter.set_exception(
                    _rejection_to_error(
                        rejection, leader, pending=self.pending_count, limit=self._max_payload
                    )
                )

    def on_applied(self, index: int, term: int, result: object) -> None:
        """Resolve the waiter for the entry at `index`, or fail it if its proposal was overwritten."""
        proposal = self._in_log.pop(index, None)
        if proposal is None:
            return
        proposal_term, size, waiter = proposal
        self._pending_bytes -= size
        self._applied_count += 1
        # The batch is complete. Its callers usually propose again immediately, so open the window for them.
        if not self._in_log:
            self._window.record_batch(self._applied_count, pending=len(self._queued))
        if waiter.done():
            return
        # Compare terms, because another leader may have overwritten the entry at this index.
        if proposal_term == term:
            waiter.set_result(result)
        else:
            waiter.set_exception(ProposalLost())

    def fail_inflight(self) -> None:
        """Fail appended proposals after loss of leadership. The next leader may still commit them."""
        lost, self._in_log = self._in_log, {}
        self._window.close()
        for _, size, waiter in lost.values():
            self._pending_bytes -= size
            if not waiter.done():
                waiter.set_exception(ProposalLost())

    def reject_queued(self, make_error: Callable[[], Exception]) -> None:
        """Reject the proposals that have not been submitted to the core."""
        queued, self._queued = self._queued, []
        changes, self._changes = self._changes, []
        self._pending_bytes -= sum(len(payload) for payload, _ in queued)
        for _, waiter in (*queued, *changes):
            if not waiter.done():
                waiter.set_exception(make_error())


def _rejection_to_error(
    rejection: ProposalRejected, leader: MemberId | None, *, pending: int, limit: int
) -> Exception:
    match rejection.reason:
        case RejectionReason.NOT_LEADER | RejectionReason.TRANSFERRING:
            return NotLeader(leader)
        case RejectionReason.TOO_MUCH_UNCOMMITTED:
            return TooBusy(pending)
        case RejectionReason.TOO_LARGE:
            return ProposalTooLarge(limit + 1, limit)
        case RejectionReason.CHANGE_IN_PROGRESS | RejectionReason.NOT_SETTLED:
            return RetryableMembershipError(rejection.reason.value, reason=rejection.reason.name.lower())
        case RejectionReason.QUORUM_AT_RISK | RejectionReason.UNSUITABLE:
            return MembershipChangeRejected(
                rejection.detail or rejection.reason.value, reason=rejection.reason.name.lower()
            )
