"""Status messages about job schedules, for `shoal service why` and problem reports. No I/O."""

from collections.abc import Iterator
from datetime import UTC, datetime

from manager.jobs import cronjob
from manager.jobs.cron import get_schedule_timezone, load_timezone_or_utc, next_run_time, validate_schedule
from manager.jobs.states import get_active_run
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.schedules import JobRun, RunState
from shoal_common.api.specs import SECOND


def explain_schedule(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield the lines for `service why`."""
    runs = service.runs
    if runs is None:
        yield from _explain_ignored_labels(snapshot, service)
        return
    manual_hint = f"start the job manually with `service run {service.spec.name}`"
    due = next_run_time(service)
    if due is not None:
        yield f"schedule: next run at {format_schedule_time(service, due)}"
    elif runs.schedule is None:
        yield f"schedule: none; {manual_hint}"
    else:
        yield f"schedule: {get_schedule_error(service) or 'off'}; {manual_hint}"
    current = get_active_run(service)
    if current is not None:
        queued_note = "" if runs.queued is None else ", with another run queued"
        yield (
            f"run {current.iteration}: in progress since "
            f"{format_schedule_time(service, current.started)}{queued_note}"
        )
    for run in runs.recent:
        if run.state is not RunState.RUNNING:
            yield describe_run(service, run)
            return


def describe_run(service: Service, run: JobRun) -> str:
    """Describe the outcome of a run."""
    period = format_schedule_time(service, run.due)
    if run.since not in (0, run.due):
        period = f"{format_schedule_time(service, run.since)} to {period}"
    match run.state:
        case RunState.SKIPPED:
            return f"schedule: skipped at {period} because the previous run was still in progress"
        case RunState.MISSED:
            return f"schedule: missed at {period} because no manager could start the run in time"
        case RunState.FAILED:
            return f"run {run.iteration}: failed{format_run_failure(run)}"
        case _:
            return f"run {run.iteration}: {run.state}"


def format_run_failure(run: JobRun) -> str:
    """Format a failed run's exit codes and task error as a message suffix."""
    codes = ", ".join(str(code) for code in run.exit_codes if code)
    codes_text = f" with exit code {codes}" if codes else ""
    return f"{codes_text}: {run.reason}" if run.reason else codes_text


def format_schedule_time(service: Service, timestamp: int) -> str:
    """Format a timestamp in the schedule's time zone."""
    schedule = None if service.runs is None else service.runs.schedule
    timezone = UTC if schedule is None else load_timezone_or_utc(get_schedule_timezone(schedule))
    return (
        datetime.fromtimestamp(timestamp // SECOND, UTC).astimezone(timezone).strftime("%Y-%m-%d %H:%M:%S %Z")
    )


def get_schedule_error(service: Service) -> str:
    """Return the schedule's validation error, or "". swarm-cronjob labels are not validated on admission."""
    if service.runs is None or service.runs.schedule is None:
        return ""
    try:
        validate_schedule(service.runs.schedule.expression, service.runs.schedule.timezone)
    except ValueError as error:
        return str(error)
    return ""


def _explain_ignored_labels(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Explain why Shoal ignores the service's swarm-cronjob labels, if it does."""
    if cronjob.parse_cronjob_labels(service.spec.labels) is None:
        return
    cronjob_service = cronjob.find_cronjob_service(snapshot)
    if cronjob_service:
        yield (
            f"schedule: handled by swarm-cronjob in service {cronjob_service}. If that service is removed, "
            "the managers will schedule this job from its labels"
        )
    elif not cronjob.is_job_like(service.spec):
        yield (
            "schedule: swarm.cronjob labels are ignored because the service runs continuously. To run it "
            "as a job, scale it to 0 replicas or set its restart condition to none"
        )
