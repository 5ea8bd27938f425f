"""State transitions of a service's job runs: start, finish and skip.

Transitions are pure functions that return the updated service.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.schedules import NOT_RUN_STATES, JobRun, JobRuns, RunState, Schedule
from shoal_common.api.specs import Mode, service_mode
from shoal_common.api.states import NodeState

DEFAULT_RUN_HISTORY_LIMIT = 5
"""Number of runs retained, unless the schedule overrides it."""

_JOB_MODES = {Mode.REPLICATED: Mode.REPLICATED_JOB, Mode.GLOBAL: Mode.GLOBAL_JOB}


def get_effective_mode(service: Service) -> Mode:
    """Return the mode in which the service's tasks are created.

    A scheduled service is a job, regardless of the mode in its spec.
    """
    mode = service_mode(service.spec)
    if service.runs is None:
        return mode
    return _JOB_MODES.get(mode, mode)


def get_active_run(service: Service) -> JobRun | None:
    """Return the run in progress, if any."""
    if service.runs is None:
        return None
    for run in service.runs.recent:
        if run.state is RunState.RUNNING and run.iteration == service.job_iteration:
            return run
    return None


def would_run_overlap(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a run is in progress, or tasks of an earlier run are still active.

    Tasks on nodes that are down are ignored.
    """
    if get_active_run(service) is not None:
        return True
    return any(_is_task_active(snapshot, task) for task in snapshot.tasks_of(service.id).values())


def _is_task_active(snapshot: Snapshot, task: Task) -> bool:
    if task.state.is_terminal or not task.is_desired:
        return False
    if not task.node_id:
        # The scheduler may assign the task at any time.
        return True
    node = snapshot.nodes.get(task.node_id)
    return node is not None and node.status.state is not NodeState.DOWN


def get_run_history_limit(service: Service) -> int:
    if service.runs is None or service.runs.schedule is None:
        return DEFAULT_RUN_HISTORY_LIMIT
    return service.runs.schedule.keep or DEFAULT_RUN_HISTORY_LIMIT


def is_iteration_expired(service: Service, iteration: int) -> bool:
    """Return True if the iteration is older than all retained runs."""
    assert service.runs is not None
    if iteration == service.job_iteration:
        return False
    listed = [run.iteration for run in service.runs.recent if run.iteration]
    return iteration not in listed and len(listed) >= get_run_history_limit(service)


def sync_schedule(service: Service, *, before: Service | None = None) -> Service:
    """Return the service with its run state updated to the schedule in its extensions.

    A new expression or time zone takes effect at the time of the log entry that sets it.
    """
    schedule, runs = service.extensions.schedule, service.runs
    if schedule is None:
        had_schedule = before is not None and before.extensions.schedule is not None
        if runs is None or not had_schedule:
            return service  # preserve a schedule set by swarm-cronjob labels
        return replace(service, runs=replace(runs, schedule=None, queued=None))
    if runs is None:
        has_run = service.job_status is not None and service.job_status.last_execution > 0
        runs = create_initial_runs(service, has_run=has_run)
    elif runs.schedule == schedule:
        return service
    return replace(service, runs=apply_schedule(runs, schedule))


def create_initial_runs(service: Service, *, has_run: bool) -> JobRuns:
    """Return the initial run state for a service, recording any existing execution as a run."""
    status = service.job_status
    if not has_run or status is None:
        return JobRuns()
    return JobRuns(recent=(JobRun(iteration=status.job_iteration, started=status.last_execution),))


def apply_schedule(runs: JobRuns, schedule: Schedule) -> JobRuns:
    """Return `runs` with a new schedule.

    Past scheduling decisions are preserved if the expression and time zone are unchanged.
    """
    before = runs.schedule
    if before is None or before.expression != schedule.expression or before.timezone != schedule.timezone:
        # 0 is a placeholder for the log entry's time, so a new schedule does not backfill earlier runs.
        return replace(runs, schedule=schedule, scheduled_through=0, queued=None)
    return replace(runs, schedule=schedule)


def start_run(service: Service, *, due: int = 0) -> Service:
    """Return the service with a new job iteration, which stops the tasks of the previous one."""
    assert service.job_status is not None
    runs = service.runs or JobRuns()
    iteration = service.job_status.job_iteration + 1
    recent = [JobRun(iteration=iteration, due=due)]
    for run in runs.recent:
        recent.append(replace(run, state=RunState.REPLACED) if run.state is RunState.RUNNING else run)
    return replace(
        service,
        job_status=replace(service.job_status, job_iteration=iteration),
        runs=replace(runs, recent=_trim_history(recent, get_run_history_limit(service))),
    )


def finish_run(service: Service, result: JobRun) -> Service:
    """Return the service with its active run replaced by `result`."""
    assert service.runs is not None
    recent = tuple(result if run.state is RunState.RUNNING else run for run in service.runs.recent)
    return replace(service, runs=replace(service.runs, recent=recent))


def record_skipped_run(service: Service, state: RunState, *, since: int, due: int) -> Service:
    """Return the service with a history entry for skipped or missed runs.

    Consecutive entries with the same state are merged.
    """
    assert service.runs is not None
    recent = service.runs.recent
    if recent and recent[0].state is state:
        since, recent = recent[0].since, recent[1:]
    entry = JobRun(state=state, since=since, due=due)
    return replace(
        service,
        runs=replace(service.runs, recent=_trim_history((entry, *recent), get_run_history_limit(service))),
    )


def _trim_history(recent: Sequence[JobRun], limit: int) -> tuple[JobRun, ...]:
    """Return the newest `limit` runs, plus the newest skipped or missed entries among them."""
    trimmed: list[JobRun] = []
    runs, skipped = 0, 0
    for run in recent:
        # Count skipped entries separately, so that they cannot evict run results.
        if run.state in NOT_RUN_STATES:
            if skipped <= limit:
                skipped += 1
                trimmed.append(run)
        elif runs < limit:
            runs += 1
            trimmed.append(run)
        else:
            break
    return tuple(trimmed)
