"""Commits and acknowledges the task statuses reported by nodes (step 9 in ARCHITECTURE.md)."""

from collections.abc import Awaitable, Callable

from manager.dispatcher.batching import PROGRESS_REPORT_DELAY, WriteBudget
from manager.dispatcher.primary_claims import PrimaryClaims
from manager.dispatcher.session import NodeSession
from manager.dispatcher.statuses import StatusQueue, is_progress_update, plan_status_changes
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import Statuses
from shoal_common.api.changes import Change

Propose = Callable[[list[Change]], Awaitable[bool]]
"""Returns True if the changes were committed, or False if they must be planned again."""


class ReportWriter:
    """Batches task status reports from all nodes. The next batch accumulates while one is being committed."""

    def __init__(self, store: Store, propose: Propose, clock: Clock, stall_detector: StallDetector) -> None:
        self._clock = clock
        self._budget = WriteBudget(at=clock.monotonic())
        self._rounds = stall_detector
        self._store = store
        self._propose = propose
        self._reports = StatusQueue()
        self._claims = PrimaryClaims(at=clock.monotonic())
        self._unacknowledged: list[tuple[NodeSession, int]] = []
        """(session, sequence number) of each uncommitted message. Nodes resend a message until it is
        acknowledged.
        """
        self._report_signal = WatchedValue(0)
        self._urgent_signal = WatchedValue(0)
        """Incremented for each message that is more than a progress update."""

    def add(self, session: NodeSession, message: Statuses) -> None:
        """Queue a node's task statuses for the next batch.

        Statuses of other nodes' tasks are dropped, but still acknowledged so that the node does not resend
        them.
        """
        snapshot, can_wait = self._store.snapshot, list[bool]()
        for report in message.statuses:
            task = snapshot.tasks.get(report.task_id)
            if task is not None and task.node_id == session.node_id:
                self._claims.record(snapshot, task.id, report.status, at=self._clock.monotonic())
                self._reports.add(session.node_id, report.task_id, report.status)
                can_wait.append(is_progress_update(task, report.status))
        # A message with no usable status needs no write, so it is acknowledged immediately.
        if not can_wait or not all(can_wait):
            self._urgent_signal.set(self._urgent_signal.value + 1)
        self._unacknowledged.append((session, message.sequence))
        self._report_signal.set(self._report_signal.value + 1)

    async def run(self) -> None:
        while True:
            # Read the revisions first. Reports that arrive from here on are acknowledged in the next pass.
            revision, urgent_revision = self._report_signal.revision, self._urgent_signal.revision
            to_acknowledge, self._unacknowledged = self._unacknowledged, []
            with self._rounds.track_pass():
                # Limit the pass to the current backlog, or a busy cluster would never reach the
                # acknowledgments.
                await self._commit(len(self._reports))
            for session, sequence in to_acknowledge:
                session.acknowledge_reports(sequence)
            await self._report_signal.wait_change(revision)
            await self._urgent_signal.wait_change_within(
                self._clock.timeout(PROGRESS_REPORT_DELAY), urgent_revision
            )
            # Reports that arrive during the delay join the batch. An empty probe message costs no token, and
            # neither does a primary's confirmation.
            has_changes = self._reports.has_changes(self._store.snapshot)
            if has_changes and (delay := self._budget.spend(at=self._clock.monotonic())):
                await self._clock.sleep(delay)

    async def _commit(self, count: int) -> None:
        """Commit the oldest `count` reports, rounded up to whole batches."""
        while count > 0:
            batch, snapshot = self._reports.take_batch(), self._store.snapshot
            changes = plan_status_changes(snapshot, batch) + self._claims.plan_stale_claims(snapshot, batch)
            if await self._propose(changes):
                count -= len(batch)
            else:
                self._reports.requeue(batch)
