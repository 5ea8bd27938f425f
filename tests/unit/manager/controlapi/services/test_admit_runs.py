"""A job runs on request, and when its spec changes; one with a schedule keeps to its times, unless it is
forced.
"""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Change, Put
from shoal_common.api.commands import CreateService, RunService, UpdateService
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, NotFound
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.schedules import JobRuns, RunState, Schedule
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    GlobalMode,
    ReplicatedJobMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster

NIGHTLY = Schedule(expression="0 3 * * *", timezone="Europe/Berlin")
JOB = ServiceMode(replicated_job=ReplicatedJobMode())


def job(image: str = "a", mode: ServiceMode = JOB, **template: object) -> ServiceSpec:
    return ServiceSpec(
        name="backup",
        mode=mode,
        task_template=TaskSpec(container_spec=ContainerSpec(image=image), **template),
    )


def after(snapshot: Snapshot, *changes: Change) -> Snapshot:
    return apply_changes(snapshot, *changes, at=(snapshot.version + 1) * SECOND)


def created(schedule: Schedule | None, spec: ServiceSpec | None = None) -> Snapshot:
    snapshot = after(EMPTY_SNAPSHOT, Put(object=new_cluster()))
    return after(
        snapshot,
        *admit(
            snapshot, CreateService(id="s", spec=spec or job(), extensions=Extensions(schedule=schedule))
        ).changes,
    )


def run(snapshot: Snapshot, request: str = "r") -> Snapshot:
    return after(snapshot, *admit(snapshot, RunService(request_id=request, id="s")).changes)


def update(snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions | None = None) -> Snapshot:
    version = snapshot.services["s"].spec_version
    return after(
        snapshot,
        *admit(
            snapshot,
            UpdateService(
                request_id=f"u{version}", id="s", version=version, spec=spec, extensions=extensions
            ),
        ).changes,
    )


def iteration(service: Service) -> int:
    assert service.job_status is not None
    return service.job_status.job_iteration


def test_a_scheduled_job_counts_from_its_creation_and_has_not_run() -> None:
    service = created(NIGHTLY).services["s"]
    assert service.runs is not None
    assert (service.runs.schedule, service.runs.scheduled_through, service.runs.recent) == (
        NIGHTLY,
        service.created_at,
        (),
    )
    assert service.job_status is not None
    assert (iteration(service), service.job_status.last_execution) == (0, 0)


def test_a_schedule_that_is_taken_back_is_gone_with_the_answer() -> None:
    snapshot = created(NIGHTLY)
    update = UpdateService(
        request_id="r",
        id="s",
        version=snapshot.services["s"].version,
        spec=snapshot.services["s"].spec,
        extensions=Extensions(),
    )
    runs = after(snapshot, *admit(snapshot, update).changes).services["s"].runs
    assert runs is not None
    assert (runs.schedule, runs.recent) == (None, ())


@pytest.mark.parametrize("schedule", [None, NIGHTLY, Schedule(expression="off")])
def test_a_job_is_run_at_once_and_a_retry_of_the_request_runs_it_once(schedule: Schedule | None) -> None:
    snapshot = run(created(schedule))
    service = snapshot.services["s"]
    assert service.runs is not None
    assert iteration(service) == 1
    assert [(one.iteration, one.started, one.due) for one in service.runs.recent] == [
        (1, snapshot.version * SECOND, 0)
    ]
    assert admit(snapshot, RunService(request_id="r", id="s")).changes == ()


@pytest.mark.parametrize(("overlap", "number", "queued"), [("queue", 1, True), ("replace", 2, False)])
def test_a_run_that_goes_on_is_met_as_the_schedule_says(overlap: str, number: int, queued: bool) -> None:
    service = run(run(created(replace(NIGHTLY, overlap=overlap))), "again").services["s"]
    assert service.runs is not None
    assert (iteration(service), service.runs.queued is not None) == (number, queued)


def test_what_skips_refuses_a_second_run_with_the_cure() -> None:
    with raises_code(FailedPrecondition, "job_running", service="backup") as caught:
        run(run(created(NIGHTLY)), "again")
    caught.match("service update --force backup")


def test_only_jobs_are_run() -> None:
    with raises_code(InvalidArgument, "unsupported_mode", mode="replicated"):
        run(created(None, job(mode=ServiceMode())))
    with pytest.raises(NotFound):
        run(EMPTY_SNAPSHOT)


def test_an_update_changes_the_next_run_and_starts_none_unless_it_is_forced() -> None:
    snapshot = update(created(NIGHTLY), job("b"))
    assert iteration(snapshot.services["s"]) == 0
    assert snapshot.services["s"].extensions.schedule == NIGHTLY, "what a stock client does not know stays"
    forced = update(snapshot, job("b", force_update=1)).services["s"]
    assert iteration(forced) == 1


def test_a_rollback_of_a_forced_run_starts_no_other() -> None:
    snapshot = update(created(NIGHTLY), job(force_update=1))
    version = snapshot.services["s"].spec_version
    back = UpdateService(request_id="b", id="s", version=version, spec=job(), rollback=True)
    service = after(snapshot, *admit(snapshot, back).changes).services["s"]
    assert (iteration(service), service.spec.task_template.force_update) == (1, 0)


def test_the_tool_whose_labels_the_managers_read_starts_no_second_run() -> None:
    """It runs beside the cluster, and forces an update with the version that it read."""
    labels = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "0 3 * * *"}
    snapshot = created(None, replace(job(), labels=labels))
    service = snapshot.services["s"]
    snapshot = after(
        snapshot,
        Put(
            object=replace(service, runs=JobRuns(schedule=Schedule(expression="0 3 * * *"))),
            base=service.version,
        ),
    )
    version = snapshot.services["s"].version
    command = UpdateService(
        request_id="u", id="s", version=version, spec=replace(job(force_update=version), labels=labels)
    )
    admission = admit(snapshot, command)
    assert iteration(after(snapshot, *admission.changes).services["s"]) == 0
    assert "swarm-cronjob" in "".join(admission.warnings)
    by_hand = replace(command, spec=replace(job(force_update=1), labels=labels))
    assert iteration(after(snapshot, *admit(snapshot, by_hand).changes).services["s"]) == 1


def test_a_job_without_a_schedule_runs_again_with_each_update_as_ever() -> None:
    snapshot = update(created(None), job("b"))
    assert (iteration(snapshot.services["s"]), snapshot.services["s"].runs) == (1, None)
    again = update(run(snapshot), job("c")).services["s"]
    assert again.runs is not None
    assert [(one.iteration, one.state) for one in again.runs.recent] == [
        (3, RunState.RUNNING),
        (2, RunState.REPLACED),
    ]


def test_taking_the_schedule_away_starts_nothing() -> None:
    service = update(created(NIGHTLY), job("b"), Extensions()).services["s"]
    assert (iteration(service), service.extensions.schedule) == (0, None)
    assert service.runs is not None


def test_another_time_counts_from_the_update_and_another_rule_changes_no_time() -> None:
    snapshot = created(NIGHTLY)
    first = snapshot.services["s"].runs
    kept = update(snapshot, job(), Extensions(schedule=replace(NIGHTLY, keep=9))).services["s"].runs
    other = update(snapshot, job(), Extensions(schedule=Schedule(expression="0 4 * * *"))).services["s"].runs
    assert first is not None
    assert kept is not None
    assert other is not None
    assert kept.scheduled_through == first.scheduled_through < other.scheduled_through


@pytest.mark.parametrize(
    ("schedule", "mode", "code", "details"),
    [
        (NIGHTLY, ServiceMode(), "conflicting_fields", {"fields": ["Schedule", "Mode"]}),
        (NIGHTLY, ServiceMode(global_=GlobalMode()), "conflicting_fields", {"fields": ["Schedule", "Mode"]}),
        (Schedule(expression="at noon"), JOB, "invalid_value", {"field": "Schedule"}),
        (replace(NIGHTLY, timezone="Berlin"), JOB, "invalid_value", {"field": "Schedule"}),
        (replace(NIGHTLY, overlap="wait"), JOB, "invalid_value", {"field": "Schedule.Overlap"}),
        (replace(NIGHTLY, deadline=SECOND), JOB, "invalid_value", {"field": "Schedule.Deadline"}),
        (replace(NIGHTLY, deadline=-SECOND), JOB, "invalid_value", {"field": "Schedule.Deadline"}),
        (replace(NIGHTLY, keep=101), JOB, "invalid_value", {"field": "Schedule.Keep"}),
    ],
)
def test_what_cannot_be_is_refused_with_the_cure(
    schedule: Schedule, mode: ServiceMode, code, details
) -> None:
    with raises_code(InvalidArgument, code, **details):
        created(schedule, job(mode=mode))


@pytest.mark.parametrize(
    ("schedule", "mode", "hint"),
    [
        (NIGHTLY, ServiceMode(), "--mode replicated-job"),
        (NIGHTLY, ServiceMode(global_=GlobalMode()), "--mode global-job"),
        (Schedule(expression="at noon"), JOB, r"at noon.*\b2\b"),
        (replace(NIGHTLY, timezone="Berlin"), JOB, "Europe/Berlin"),
    ],
)
def test_schedule_errors_include_a_hint(schedule, mode, hint):
    with pytest.raises(InvalidArgument, match=hint):
        created(schedule, job(mode=mode))
