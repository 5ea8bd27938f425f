"""Health check for jobs whose last run failed, was missed or is stuck. No I/O.

A failed job has no missing tasks, so no other check detects it.
"""

from collections.abc import Iterator, Sequence

from manager.diagnostics.explain_service import find_global_service_rejections
from manager.diagnostics.problem import Problem, Remediation
from manager.jobs.cron import next_run_time
from manager.jobs.messages import format_run_failure, format_schedule_time, get_schedule_error
from manager.jobs.states import get_active_run, would_run_overlap
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.schedules import JobRun, RunState
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion

STUCK_RUN_THRESHOLD = 3600 * SECOND
"""Nanoseconds after which a run is considered stuck, provided that it caused a later run to be skipped."""
REPLACED_RUNS_THRESHOLD = 3
"""Number of consecutive replaced runs that is reported as a problem."""
_FINAL_STATES = (RunState.COMPLETE, RunState.FAILED, RunState.MISSED)


def check_jobs(snapshot: Snapshot, services: Sequence[Service], now: int) -> Iterator[Problem]:
    """Yield the problems of scheduled jobs, sorted by service name."""
    for service in services:
        if service.runs is None:
            continue
        schedule_error = get_schedule_error(service) if next_run_time(service) is None else ""
        if schedule_error:
            remediation = Remediation(code="fix_schedule", text="Fix the schedule option or label")
            yield _make_problem(
                service,
                "schedule",
                f"{service.spec.name} has an invalid schedule and will never run",
                schedule_error,
                remediation,
            )
        # `recent` is sorted newest first.
        if service.runs.recent:
            yield from _check_current_run(service, service.runs.recent, now)
            yield from _check_last_run(snapshot, service, service.runs.recent)


def _check_current_run(service: Service, recent: Sequence[JobRun], now: int) -> Iterator[Problem]:
    """Yield a problem if the current run is stuck, or if every run is replaced before it completes."""
    name, run = service.spec.name, get_active_run(service)
    if run is not None and recent[0].state is RunState.SKIPPED and now - run.started > STUCK_RUN_THRESHOLD:
        yield _make_problem(
            service,
            "run-endless",
            f"A run of {name} appears to be stuck",
            f"run {run.iteration} has been in progress since {format_schedule_time(service, run.started)}; "
            f"the run due at {format_schedule_time(service, recent[0].due)} was skipped as a result",
            Remediation(
                code="restart_service",
                text="Stop the run and start a new one",
                command=Suggestion("service update --force", name),
                details={"service": name},
            ),
        )
    finished = [run for run in recent if run.state is not RunState.RUNNING]
    if len(finished) >= REPLACED_RUNS_THRESHOLD and all(
        run.state is RunState.REPLACED and run.due for run in finished
    ):
        yield _make_problem(
            service,
            "runs-replaced",
            f"Runs of {name} are being replaced before they complete",
            f"each of the last {len(finished)} runs was stopped by the next scheduled run (overlap policy: "
            "replace)",
            Remediation(
                code="skip_overlapping_runs",
                text="Increase the interval between runs, or skip overlapping runs",
                command=Suggestion("service update --schedule-overlap skip", name),
                details={"service": name},
            ),
        )


def _check_last_run(snapshot: Snapshot, service: Service, recent: Sequence[JobRun]) -> Iterator[Problem]:
    """Yield a problem if the last run failed or was missed. Jobs with no eligible node are reported
    elsewhere.
    """
    last_run = next((run for run in recent if run.state in _FINAL_STATES), None)
    if (
        last_run is None
        or last_run.state is RunState.COMPLETE
        or find_global_service_rejections(snapshot, service)
    ):
        return
    name, due, context = service.spec.name, next_run_time(service), ""
    if get_active_run(service) is not None:
        context = "a new run is in progress"
    elif due is not None:
        context = f"next run at {format_schedule_time(service, due)}"
    if last_run.state is RunState.FAILED:
        title, reason = (
            f"The last run of {name} failed",
            f"run {last_run.iteration} failed{format_run_failure(last_run)}",
        )
        remediation = Remediation(
            code="view_logs",
            text="View the logs",
            command=Suggestion("service logs --run", last_run.iteration, name),
            details={"service": name, "run": last_run.iteration},
        )
        yield _make_problem(service, "run-failed", title, reason, remediation, context=context)
        return
    reason = (
        f"no manager could start the run due at {format_schedule_time(service, last_run.due)} before its "
        "deadline"
    )
    run_now = Remediation(
        code="run_job",
        text="Run the job now",
        command=Suggestion("service run", name),
        details={"service": name},
    )
    fix = None if would_run_overlap(snapshot, service) else run_now
    yield _make_problem(service, "run-missed", f"{name} missed a run", reason, fix, context=context)


def _make_problem(
    service: Service,
    type_key: str,
    title: str,
    reason: str,
    remediation: Remediation | None,
    *,
    context: str = "",
) -> Problem:
    return Problem(
        type_key=type_key,
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=title,
        reason=reason,
        context=context,
        remediation=remediation,
        details={"service": service.spec.name},
    )
