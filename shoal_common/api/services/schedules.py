"""Cron schedules and run history of jobs. Timestamps are Unix time in ns, and durations are in ns."""

import enum

import msgspec
from msgspec.structs import replace

from shoal_common.api.values import Value


class Schedule(Value, frozen=True, kw_only=True):
    """A job's cron schedule, and its policy for runs that cannot start on time."""

    expression: str = ""
    """A five-field cron expression, six fields with leading seconds, a macro such as `@daily`, or `@every
    90s`. `off` means manual runs only.
    """
    timezone: str = ""
    """IANA time zone, such as `Europe/Berlin`. Defaults to UTC."""
    overlap: str = ""
    """Policy for a run that is due while another is active: `skip` (default), `queue` or `replace`."""
    deadline: int = 0
    """Maximum delay for starting a missed run; 0 means 10 minutes."""
    keep: int = 0
    """Number of runs to retain, with their tasks and logs; 0 means 5."""


class RunState(enum.StrEnum):
    """State of a job run. SKIPPED and MISSED record scheduled times at which nothing ran."""

    RUNNING = "running"
    COMPLETE = "complete"
    FAILED = "failed"
    REPLACED = "replaced"
    """Superseded by the next run before it finished."""
    SKIPPED = "skipped"
    """The previous run was still active."""
    MISSED = "missed"
    """The cluster had no leader for longer than the deadline."""


NOT_RUN_STATES = (RunState.SKIPPED, RunState.MISSED)


class JobRun(Value, frozen=True, kw_only=True):
    """One job iteration, or a series of consecutive scheduled times that were skipped or missed."""

    state: RunState = RunState.RUNNING
    iteration: int = 0
    """0 if skipped or missed."""
    due: int = 0
    """Scheduled time; 0 for a manual run."""
    since: int = 0
    """First scheduled time of a series; `due` is the last."""
    started: int = 0
    ended: int = 0
    completed: int = 0
    failed: int = 0
    """Task count, like `completed`."""
    exit_codes: tuple[int, ...] = ()
    """Distinct exit codes."""
    reason: str = ""
    """Most recent task error."""


class JobRuns(Value, frozen=True, kw_only=True):
    """Run state of a job. A service with this state has tasks only when the leader starts a run."""

    schedule: Schedule | None = None
    """The schedule in effect at the last evaluation; None for a manually triggered job."""
    scheduled_through: int = msgspec.field(default=0, name="Decided")
    """All scheduled times up to this timestamp have been processed. 0 means the Raft entry's timestamp."""
    queued: JobRun | None = None
    """The run to start when the current one finishes."""
    recent: tuple[JobRun, ...] = ()
    """Newest first."""
    replicas: int = 0
    """Number of tasks per run, if the service mode does not specify one."""


def fill_run_timestamps(runs: JobRuns, entry_timestamp: int) -> JobRuns:
    """Replace placeholder timestamps of 0 with the timestamp of the Raft entry."""
    scheduled_through = runs.scheduled_through or entry_timestamp
    # The entry's timestamp is not yet known when the leader plans a run.
    if runs.recent and runs.recent[0].state is RunState.RUNNING and not runs.recent[0].started:
        return replace(
            runs,
            scheduled_through=scheduled_through,
            recent=(replace(runs.recent[0], started=entry_timestamp), *runs.recent[1:]),
        )
    return runs if runs.scheduled_through else replace(runs, scheduled_through=scheduled_through)
