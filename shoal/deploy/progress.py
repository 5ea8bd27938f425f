"""The progress of services as a client sees it, and how long a command waits for it. Pure.

The daemon decides whether a service is healthy or has failed. `Tracker` adds only what depends on the time
that has passed: the stability period and the reasons to stop waiting.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, NamedTuple

from shoal_common.api.services.progress import STABILITY_PERIOD, ProgressCode, ProgressState

SCHEDULING_TIMEOUT = 15.0
"""Seconds that a project command or a restart waits for a node to join or free up capacity."""
SLOW_AFTER = 5.0
"""Seconds without progress after which a command says more about what it is waiting for."""
EVICTION_DELAY = 1.0
"""Seconds for which the tasks on a drained node may still look undisturbed."""
PROGRESS_DEADLINE_EXCEEDED = "progress_deadline_exceeded"
_POLL_AGAIN = 0.001


class Target(NamedTuple):
    """A service to wait for."""

    id: str
    since: int | None = None
    """Raft index from which failures count, or None for the start of the wait."""

    @classmethod
    def after(cls, service: Mapping[str, Any]) -> Target:
        """Return the target for a service that was read just before the command changed it."""
        return cls(service["ID"], service["Version"]["Index"] + 1)


class WaitOptions(NamedTuple):
    is_project: bool = False
    """Wait as briefly as Compose does, instead of for the monitor period as Swarm does."""
    is_rollback: bool = False
    """The command requested a rollback, so one is not a failure."""
    follow_run: bool = False
    """Wait for the latest run of a scheduled or on-demand job."""
    stack: str = ""
    """The stack whose deployment must also succeed."""
    revision: int = 0
    """The revision that the command created, or 0 if it changed nothing."""
    is_restart: bool = False
    """The command restarted tasks without updating their services, as a restore or a drain does."""
    is_maintenance: bool = False
    """Nodes were taken out of service, so a service that still serves may have replicas without a node."""
    replica: int = 0
    """The only replica to wait for, or 0 for all."""
    project_period: float = STABILITY_PERIOD
    """Seconds that a project's service must stay healthy."""


class Replica(NamedTuple):
    slot: int
    node_id: str
    state: str
    error: str


class Progress(NamedTuple):
    """A row of `GET /shoal/progress`. `docs/reference/openapi.yaml` describes the fields."""

    id: str = ""
    name: str = ""
    mode: str = "replicated"
    state: str = ProgressState.PROGRESSING
    code: str = ""
    message: str = ""
    task_id: str = ""
    desired: int = 0
    healthy: int = 0
    skipped: int = 0
    unplaced: int = 0
    active: int = 0
    max_concurrent: int = 0
    replicas: tuple[Replica, ...] = ()
    runs: Mapping[str, Any] | None = None
    main_service: str = ""
    update_state: str = ""
    update_message: str = ""
    is_rolled_back: bool = False
    rolls_back: bool = False
    is_down: bool | None = None
    has_canaries: bool = False
    ways_out: Sequence[str] = ()
    steps: int = 0
    uptime: float = 0.0
    min_uptime: float = 0.0
    monitor_period: float = 0.0
    progress_timeout: float = 0.0

    @property
    def is_job(self) -> bool:
        return self.mode.endswith("job")

    @property
    def is_old_version_serving(self) -> bool:
        is_replacing = self.update_state == "updating" and not self.healthy
        return is_replacing and self.is_down is False and self.desired > 0 and not self.is_job

    @classmethod
    def from_json(cls, row: Mapping[str, Any]) -> Progress:
        values = {_FIELDS[key.lower()]: value for key, value in row.items() if key.lower() in _FIELDS}
        values["replicas"] = tuple(
            Replica(item["Slot"], item["NodeID"], item["State"], item["Error"])
            for item in row.get("Replicas", ())
        )
        return cls(**values)


_FIELDS = {name.replace("_", ""): name for name in Progress._fields}


class Result(NamedTuple):
    """Where the wait for a service stands."""

    progress: Progress
    is_done: bool = False
    is_failed: bool = False
    remaining: float = 0.0
    """Seconds for which a healthy service must still stay healthy."""
    has_relapsed: bool = False
    """True if the service was healthy at the previous poll, and no longer is."""
    time_left: float | None = None
    """Seconds until the progress deadline. Only set while the service is slow to make progress."""


class Tracker:
    """Turns successive polls into results. A service that was done can still fail while others start."""

    def __init__(self, options: WaitOptions, now: float) -> None:
        self._options = options
        self._started_at = self._last_progress_at = self._last_step_at = now
        self._steps: dict[str, int] = {}
        self._unhealthy_at: dict[str, float] = {}
        self._healthy_since: dict[str, float] = {}
        self._unschedulable_since: dict[str, float] = {}
        self._rollback_causes: dict[str, Progress] = {}

    def observe(
        self,
        rows: Mapping[str, Progress],
        now: float,
        *,
        has_leader_deadline: bool = False,
        asked_at: float = inf,
    ) -> dict[str, Result]:
        """Return each service's result. With `has_leader_deadline`, the leader detects a stalled rollout.

        The rows describe some moment between `asked_at` and `now`.
        """
        results = {name: self._evaluate(name, row, now, asked_at) for name, row in rows.items()}
        for name, row in rows.items():
            if row.steps > self._steps.get(name, 0):
                self._steps[name] = row.steps
                self._last_progress_at = self._last_step_at = now
        pending = {
            name: result.progress
            for name, result in results.items()
            if not (result.is_done or result.is_failed or result.remaining)
        }
        timeout = max((row.progress_timeout or inf for row in pending.values()), default=0.0)
        if timeout == inf:
            self._last_step_at = now
        if has_leader_deadline or timeout == inf:
            self._last_progress_at = now
        elif now - self._last_progress_at >= timeout:
            return results | {name: stall(row) for name, row in pending.items()}
        if (waited := now - self._last_step_at) >= SLOW_AFTER:
            # The timeout of an update that rolls back includes the rollback.
            deadlines = {name: row.progress_timeout / (1 + row.rolls_back) for name, row in pending.items()}
            for name, row in pending.items():
                deadline = deadlines[name] if row.rolls_back else max(deadlines.values())
                results[name] = results[name]._replace(time_left=max(0.0, deadline - waited))
        return results

    def _evaluate(self, name: str, row: Progress, now: float, asked_at: float) -> Result:
        if self._options.is_restart and row.code == ProgressCode.SERVICE_REMOVED:
            return Result(row, is_done=True)  # a one-off container is removed when it stops
        is_unplaced = row.code == ProgressCode.NO_TASKS
        if is_unplaced and (row.is_job or not self._options.stack or row.state == ProgressState.HEALTHY):
            # A global service starts when an eligible node joins, but a job was meant to run now.
            return Result(row, is_done=not row.is_job, is_failed=row.is_job)
        if is_unplaced or row.code == ProgressCode.NO_ELIGIBLE_NODE:
            is_settled = row.healthy + row.unplaced >= row.desired
            if self._options.is_maintenance and row.healthy and is_settled:
                return Result(row, is_done=True)
            waited = now - self._unschedulable_since.setdefault(name, now)
            is_impatient = self._options.is_project or self._options.is_restart or is_unplaced
            if is_impatient and waited >= SCHEDULING_TIMEOUT:
                return Result(row, is_failed=True)
        else:
            self._unschedulable_since.pop(name, None)
        is_lost = row.code == ProgressCode.UNREACHABLE
        if is_lost and not (self._options.stack or self._options.is_restart):
            return Result(row, is_failed=True)  # a stack's command ends with its own verdict
        if row.state in (ProgressState.HEALTHY, ProgressState.DEGRADED):
            remaining = self._get_remaining_time(name, row, now, asked_at)
            return Result(row, is_done=not remaining, remaining=remaining)

        self._unhealthy_at[name] = now
        has_relapsed = self._healthy_since.pop(name, None) is not None
        if row.is_rolled_back:
            return self._follow_rollback(name, row, now)
        return Result(
            row,
            is_done=row.state == ProgressState.AWAITING_PROMOTION,
            is_failed=row.state in (ProgressState.FAILED, ProgressState.PAUSED),
            has_relapsed=has_relapsed,
        )

    def _get_remaining_time(self, name: str, row: Progress, now: float, asked_at: float) -> float:
        """Return how much longer a healthy service must stay healthy."""
        options = self._options
        if row.is_job or not row.desired:
            return 0.0  # nothing is left that could fail
        # A task that a dump was loaded into has run for a while, but not with that data.
        earliest = self._started_at if options.is_restart and not options.is_maintenance else -inf
        # The uptime is subject to clock skew, so it counts from the last unhealthy poll at the earliest.
        since = self._healthy_since.setdefault(
            name, max(now - row.uptime, self._unhealthy_at.get(name, earliest))
        )
        period = max(options.project_period if options.is_project else row.monitor_period, row.min_uptime)
        stable_at = max(since + period, self._started_at + EVICTION_DELAY if options.is_maintenance else -inf)
        # A slow response can arrive after the period although it describes a moment within it.
        is_outdated = asked_at < stable_at and row.uptime < period
        return max(stable_at - now, _POLL_AGAIN if is_outdated else 0.0)

    def _follow_rollback(self, name: str, row: Progress, now: float) -> Result:
        """Fail once the rollback has ended, so that the previous version serves when the command exits."""
        if name not in self._rollback_causes:
            self._rollback_causes[name], self._steps[name] = row, 0
            self._last_progress_at = self._last_step_at = now
        cause = self._rollback_causes[name]
        row = row._replace(code=cause.code, message=cause.message, task_id=cause.task_id)
        return Result(row, is_failed=row.update_state != "rollback_started")


def stall(row: Progress) -> Result:
    """Return the result of a service that has passed its progress deadline."""
    message = f"made no progress before its deadline: {row.message}"
    return Result(row._replace(code=PROGRESS_DEADLINE_EXCEEDED, message=message), is_failed=True)
