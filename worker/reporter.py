"""Reports task statuses to the managers, resending until they are acknowledged as committed.

Only each task's latest status is sent. Statuses in flight when a session fails are resent in the next one.
Transient states before RUNNING are briefly delayed: most are superseded quickly, which saves Raft log
entries.
"""

from collections.abc import AsyncIterator, Mapping

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ReportedStatus, Statuses
from shoal_common.api.ids import Id
from shoal_common.api.reports import TaskStatus
from shoal_common.api.states import TaskState

MAX_BATCH_SIZE = 200
"""Statuses per message, about 60 KiB."""
BATCH_INTERVAL = 0.02
"""Seconds between messages. Updates within this interval are batched."""
TRANSIENT_STATUS_DELAY = 0.2
"""Seconds to hold back a transient status in case a later one supersedes it."""
ACK_TIMEOUT = 10.0
"""Seconds before an unacknowledged message is resent."""
_TRANSIENT_STATES = frozenset({TaskState.ACCEPTED, TaskState.PREPARING, TaskState.STARTING})


class Outbox:
    """Unacknowledged statuses, with the sequence number of the last message that carried each.

    Has no clock and does no I/O.
    """

    def __init__(self) -> None:
        self._unsent: dict[Id, TaskStatus] = {}
        self._in_flight: dict[Id, tuple[int, TaskStatus]] = {}
        self._sequence = 0
        self.is_probe_due = False
        """True if the next message must be sent even if it is empty."""

    def put(self, task_id: Id, status: TaskStatus) -> None:
        """Queue a status, replacing any earlier one for the task."""
        # An older status may be in flight, but its acknowledgment no longer matters.
        self._in_flight.pop(task_id, None)
        self._unsent[task_id] = status

    def drop(self, task_id: Id) -> None:
        """Discard the task's pending status."""
        self._in_flight.pop(task_id, None)
        self._unsent.pop(task_id, None)

    def next_message(self) -> Statuses | None:
        """Return a message with the oldest unsent statuses, or None if there is nothing to send."""
        if not self._unsent and not self.is_probe_due:
            return None
        self.is_probe_due = False
        self._sequence += 1
        statuses = []
        for task_id in list(self._unsent)[:MAX_BATCH_SIZE]:
            status = self._unsent.pop(task_id)
            self._in_flight[task_id] = (self._sequence, status)
            statuses.append(ReportedStatus(task_id=task_id, status=status))
        return Statuses(sequence=self._sequence, statuses=tuple(statuses))

    def acknowledge(self, sequence: int) -> None:
        """Mark all messages up to `sequence` as committed."""
        self._in_flight = {
            task_id: (sent, status) for task_id, (sent, status) in self._in_flight.items() if sent > sequence
        }

    def requeue_in_flight(self) -> None:
        """Move all in-flight statuses to the front of the send queue."""
        self._unsent = self.pending
        self._in_flight = {}

    @property
    def pending(self) -> dict[Id, TaskStatus]:
        """All unacknowledged statuses, oldest first."""
        sent = {task_id: status for task_id, (_, status) in self._in_flight.items()}
        return sent | self._unsent

    @property
    def has_in_flight(self) -> bool:
        """True if any sent status is unacknowledged."""
        return bool(self._in_flight)

    @property
    def can_wait(self) -> bool:
        """True if there are unsent statuses and all of them are transient."""
        return bool(self._unsent) and all(
            status.state in _TRANSIENT_STATES for status in self._unsent.values()
        )


class StatusReporter:
    """Collects statuses from task runners and batches them into messages for the session."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._outbox = Outbox()
        self._changes = WatchedValue(0)
        self._sent_at: dict[int, float] = {}
        """Send time of each unacknowledged message in this session, by sequence number."""
        self.confirmed_at = float("-inf")
        """Monotonic send time of the newest acknowledged message."""

    def report(self, task_id: Id, status: TaskStatus) -> None:
        """Queue a task's status for reporting."""
        self._outbox.put(task_id, status)
        self._wake()

    def probe(self) -> None:
        """Send a message even if there is nothing to report, so that `confirmed_at` advances."""
        self._outbox.is_probe_due = True
        self._wake()

    def forget(self, task_id: Id) -> None:
        """Discard the task's pending status."""
        self._outbox.drop(task_id)

    def acknowledge(self, sequence: int) -> None:
        """Mark all messages up to `sequence` as committed."""
        self._outbox.acknowledge(sequence)
        self.confirmed_at = self._sent_at.get(sequence, self.confirmed_at)
        self._sent_at = {number: at for number, at in self._sent_at.items() if number > sequence}

    @property
    def pending(self) -> Mapping[Id, TaskStatus]:
        """All unacknowledged statuses."""
        return self._outbox.pending

    async def messages(self) -> AsyncIterator[Statuses]:
        """Yield one session's status messages, starting with any unacknowledged statuses."""
        self._outbox.requeue_in_flight()
        self._sent_at = {}
        while True:
            # Read the revision before sending, so that a concurrent update is not missed.
            revision = self._changes.revision
            while message := self._outbox.next_message():
                self._sent_at[message.sequence] = self._clock.monotonic()
                yield message
                await self._clock.sleep(BATCH_INTERVAL)
            await self._wait_for_update(revision)
            await self._delay_transient()

    async def _wait_for_update(self, revision: int) -> None:
        """Wait for a new status or for the acknowledgment timeout."""

        async def wait_change() -> None:
            await self._changes.wait_change(revision)

        if not self._outbox.has_in_flight:
            await wait_change()
        elif await wait_first(wait_change, lambda: self._clock.sleep(ACK_TIMEOUT)) == 1:
            self._outbox.requeue_in_flight()

    async def _delay_transient(self) -> None:
        """If all unsent statuses are transient, wait briefly for a later status to supersede them."""
        try:
            async with self._clock.timeout(TRANSIENT_STATUS_DELAY):
                await self._changes.wait_until(lambda _: not self._outbox.can_wait)
        except TimeoutError:
            return

    def _wake(self) -> None:
        self._changes.set(self._changes.value + 1)
