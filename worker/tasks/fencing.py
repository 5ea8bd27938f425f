"""Fencing leases for `--on-disconnect stop` tasks, which may run only while the leader is reachable.

The runner stops a disconnected task gracefully, but that depends on the daemon and the engine. The lease is
the backstop: a watchdog kills the container once its fence timeout has elapsed since the last leader contact.
Contact is the send time of the latest report that the leader acknowledged.

The leader times volume failover by `TaskStatus.fence_timeout`, so the enforced timeout must never exceed the
stored one. A shorter timeout is enforced before it is reported. A longer one, or none, takes effect only
after the leader acknowledges the report. See docs/design/storage.md#replication.
"""

import logging
from collections.abc import Mapping
from typing import NamedTuple, Protocol

from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.ids import Id
from shoal_common.api.services.fencing import fence_timeout
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState
from worker.reporter import StatusReporter
from worker.tasks.lifecycle import is_exclusive, stop_grace_period
from worker.tasks.record import TaskRecord

RENEW_INTERVAL = 1.0
"""Seconds between leader probes. Nodes without fenced tasks send none."""
MAX_CONTACT_AGE = 10.0
"""Maximum age of the last leader contact, in seconds, for a container to get a lease or start."""
_log = logging.getLogger(__name__)


class Leases(NamedTuple):
    """The containers to kill if leader contact is lost."""

    contact: float
    """Monotonic time of the last leader contact."""
    timeouts: Mapping[str, int]
    """Lease duration in nanoseconds after `contact`, by container ID."""


class Watchdog(Protocol):
    """Kills containers with expired leases, independently of the daemon and the engine."""

    def read(self) -> Leases | None:
        """Return the leases left by the previous daemon, if any."""

    def enforce(self, leases: Leases) -> bool:
        """Replace the leases. Return False while the watchdog is still starting. Raises OSError."""


class FencedTask(Protocol):
    """The subset of `worker.tasks.recorder.TaskRecorder` that fencing uses."""

    task: AssignedTask
    record: TaskRecord
    unassigned: bool

    def resend_status(self) -> None: ...

    def report_fence_timeout(self, timeout: int) -> None: ...


class Fencing:
    """Acquires and renews the fencing leases of this node's tasks."""

    def __init__(self, watchdog: Watchdog | None, reporter: StatusReporter, clock: Clock) -> None:
        self._watchdog = watchdog
        self._reporter = reporter
        self._clock = clock
        now = clock.monotonic()
        stored = (watchdog and watchdog.read()) or Leases(now, {})
        # A daemon restart does not renew leases, and it cancels any extension granted for the restart.
        self._leases = Leases(min(stored.contact, now), stored.timeouts)
        self._recorders: dict[Id, FencedTask] = {}
        self._expired: set[Id] = set()
        self._changes = WatchedValue(0)
        self._is_tracking_all_tasks = False
        self.error = ""
        """The last watchdog error, or empty if it is healthy."""

    def track(self, recorder: FencedTask) -> None:
        self._recorders[recorder.task.id] = recorder
        self._check_expiry(recorder)
        # The previous daemon may have exited before its last report was acknowledged.
        if recorder.record.container_id in self._leases.timeouts:
            recorder.resend_status()

    def untrack(self, task_id: Id) -> None:
        self._recorders.pop(task_id, None)
        self._expired.discard(task_id)

    def on_assignments_applied(self) -> None:
        """Mark all tasks as tracked and trigger a lease update, since their options may have changed."""
        self._is_tracking_all_tasks = True
        self._changes.set(self._changes.value + 1)

    def has_expired(self, task_id: Id) -> bool:
        """Return True if the task's lease expired after it started, meaning that the watchdog killed it."""
        return task_id in self._expired

    def acquire(self, recorder: FencedTask) -> bool:
        """Try to acquire a lease before starting a task. Return True if it has one or needs none."""
        if not self._desired_timeout(recorder.task):
            return True
        return (
            self._sync_watchdog()
            and self._is_contact_recent
            and recorder.record.container_id in self._leases.timeouts
        )

    def extend(self, *, until: float) -> None:
        """Treat the leader as reachable until `until`, after it has agreed to wait for a daemon restart."""
        self._leases = Leases(max(until, self._leases.contact), self._leases.timeouts)
        self._sync_watchdog()

    def resend_timeouts(self) -> None:
        """Resend fence timeouts in a new session, because a recovered cluster may lack them."""
        for recorder in self._recorders.values():
            if recorder.record.status.fence_timeout and not recorder.unassigned:
                recorder.resend_status()

    async def run(self) -> None:
        """Renew leases until cancelled. The watchdog keeps enforcing them afterward."""
        while True:
            revision = self._changes.revision
            self._sync_watchdog()
            tasks = (
                recorder.task
                for recorder in self._recorders.values()
                if not recorder.record.state.is_terminal
            )
            if self._leases.timeouts or any(map(self._desired_timeout, tasks)):
                self._reporter.probe()
                await self._clock.sleep(RENEW_INTERVAL)
            else:
                await self._changes.wait_change(revision)

    @property
    def _is_contact_recent(self) -> bool:
        return self._clock.monotonic() - self._leases.contact < MAX_CONTACT_AGE

    def _sync_watchdog(self) -> bool:
        """Push the leases to the watchdog and report changed timeouts. Return True if they are enforced."""
        if self._watchdog is None:
            return False
        previous_timeouts = self._leases.timeouts
        self._leases = Leases(max(self._leases.contact, self._reporter.confirmed_at), previous_timeouts)
        # Until containers are adopted, a lease may belong to a task that is not tracked yet.
        timeouts = {} if self._is_tracking_all_tasks else dict(previous_timeouts)
        recorders = [
            recorder for recorder in self._recorders.values() if not recorder.record.state.is_terminal
        ]
        for recorder in recorders:
            self._check_expiry(recorder)
            if timeout := self._enforced_timeout(recorder):
                timeouts[recorder.record.container_id] = timeout
        self._leases = Leases(self._leases.contact, timeouts)

        try:
            is_enforced = self._watchdog.enforce(self._leases) if timeouts or previous_timeouts else True
            self.error = ""
        except OSError as error:
            is_enforced, self.error = False, f"cannot start the watchdog for --on-disconnect stop: {error}"
            _log.error("%s", self.error)
        for recorder in recorders:
            has_lease = recorder.record.container_id in timeouts and not self.error
            timeout = self._confirmable_timeout(recorder) if has_lease else 0
            if timeout != recorder.record.status.fence_timeout and (is_enforced or not timeout):
                recorder.report_fence_timeout(timeout)
        return is_enforced

    def _desired_timeout(self, task: AssignedTask) -> int:
        """Return the fence timeout that the assignment requires, or 0. Sidecars inherit their main task's."""
        if self._watchdog is None:
            return 0
        if is_exclusive(task):
            return fence_timeout(
                drain_timeout=task.drain_timeout,
                grace=stop_grace_period(task),
                has_pre_stop=bool(task.pre_stop),
            )
        main = self._recorders.get(task.main_task_id)
        return 0 if main is None else self._desired_timeout(main.task)

    def _confirmable_timeout(self, recorder: FencedTask) -> int:
        """Return the timeout to report: 0 if the process is invisible to the watchdog on this host."""
        is_invisible = recorder.record.state is TaskState.RUNNING and recorder.record.process is None
        return 0 if is_invisible else self._desired_timeout(recorder.task)

    def _enforced_timeout(self, recorder: FencedTask) -> int:
        """Return the lease timeout to enforce, or 0 for no lease."""
        record, desired = recorder.record, self._desired_timeout(recorder.task)
        if not record.container_id:
            return 0
        current = self._leases.timeouts.get(record.container_id, record.status.fence_timeout)
        if not current:
            return desired if self._is_contact_recent else 0
        if 0 < desired <= current:
            return desired
        is_reported = record.status.fence_timeout == self._confirmable_timeout(recorder)
        return desired if is_reported and recorder.task.id not in self._reporter.pending else current

    def _check_expiry(self, recorder: FencedTask) -> None:
        timeout = self._leases.timeouts.get(recorder.record.container_id)
        age = self._clock.monotonic() - self._leases.contact
        if timeout and recorder.record.start_requested and age >= timeout / SECOND:
            self._expired.add(recorder.task.id)
