"""Scheduled jobs: due times, overlap policies, missed runs and run history."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from manager.jobs.states import sync_schedule
from manager.orchestrator.schedules import collect_exit_codes
from manager.queries.lifecycle.dependencies import count_completions
from shoal_common.api.changes import Put
from shoal_common.api.labels import DRAIN_FORCE
from shoal_common.api.objects import JobStatus, Service, Task
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.schedules import JobRun, JobRuns, RunState, Schedule
from shoal_common.api.specs import SECOND, GlobalJobMode, ReplicatedJobMode, RestartPolicy, ServiceMode
from shoal_common.api.states import Availability, NodeState, TaskState
from tests.unit.manager.assertions import assert_wording

MINUTELY = Schedule(expression="* * * * *")
ONCE = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
EVERYWHERE = ServiceMode(global_job=GlobalJobMode())


def stays(task):
    """It runs until its stop signal, and then takes its time."""
    if task.desired_state > TaskState.COMPLETE:
        return None
    return TaskState.READY if task.desired_state is TaskState.READY else TaskState.RUNNING


def completes(task):
    return TaskState.COMPLETE if task.state is TaskState.RUNNING else stays(task)


def fails(task):
    return TaskState.FAILED if task.state is TaskState.RUNNING else stays(task)


def schedule(world, spec, wish: Schedule = MINUTELY, **fields: object) -> None:
    """As admission does it."""
    world.create(
        spec,
        extensions=Extensions(schedule=wish),
        job_status=JobStatus(),
        runs=JobRuns(schedule=wish),
        **fields,
    )
    world.settle()


def service_of(world) -> Service:
    return world.now.services["s1"]


def recent(world) -> list[JobRun]:
    return list(service_of(world).runs.recent)


def told(world) -> list[str]:
    """The runs, oldest first, each with when it was due."""
    return [
        f"{datetime.fromtimestamp(run.due // SECOND, UTC):%H:%M} {run.state}"
        for run in reversed(recent(world))
    ]


@pytest.fixture
def world(make_world):
    world = make_world()
    world.time = datetime(2026, 1, 1, 12, 0, 30, tzinfo=UTC).timestamp()
    return world


@pytest.fixture
def job(make_web):
    return make_web(mode=ONCE, restart_policy=RestartPolicy(condition="none"))


def test_job_runs_only_at_its_scheduled_times(world, job) -> None:
    world.script = completes
    schedule(world, job)
    assert world.tasks() == []
    assert service_of(world).job_status == JobStatus()
    world.wait(29)
    assert world.tasks() == []
    world.wait(61)
    assert told(world) == ["12:01 complete", "12:02 complete"]
    assert [task.job_iteration for task in world.tasks()] == [1, 2]
    assert service_of(world).job_status.job_iteration == 2
    assert recent(world)[0].started == datetime(2026, 1, 1, 12, 2, tzinfo=UTC).timestamp() * SECOND


@pytest.mark.parametrize(("clock_off_by", "ended_after"), [(0, 10), (3600, 40), (-3600, 40)])
def test_run_end_time_comes_from_the_node_unless_its_clock_is_skewed(
    world, job, clock_off_by: int, ended_after: int
) -> None:
    world.script = stays
    schedule(world, job)
    world.wait(31)
    (task,) = world.tasks()
    (run,) = recent(world)
    seen_at = run.started + (10 + clock_off_by) * SECOND
    world.time = run.started / SECOND + 40
    world.report(task.id, TaskState.COMPLETE, timestamp=seen_at)
    world.settle()
    (run,) = recent(world)
    assert (run.state, round((run.ended - run.started) / SECOND)) == (RunState.COMPLETE, ended_after)


def test_failed_run_is_recorded_and_does_not_block_the_next(world, job) -> None:
    world.script = fails
    schedule(world, job)
    world.wait(31)
    (run,) = recent(world)
    assert (run.state, run.completed, run.failed) == (RunState.FAILED, 0, 1)
    world.script = completes
    world.wait(60)
    assert told(world) == ["12:01 failed", "12:02 complete"]


def test_a_failed_task_is_tried_again_within_its_run(world, make_web) -> None:
    world.script = fails
    schedule(
        world,
        make_web(
            mode=ONCE, restart_policy=RestartPolicy(condition="on-failure", delay=SECOND, max_attempts=2)
        ),
    )
    world.wait(40)
    assert told(world) == ["12:01 failed"]
    assert len(world.tasks()) == 3


@pytest.mark.parametrize(
    ("overlap", "during", "after"),
    [
        ("skip", ["12:01 running", "12:03 skipped"], ["12:01 complete", "12:03 skipped", "12:04 complete"]),
        (
            "queue",
            ["12:01 running", "12:03 skipped"],
            ["12:01 complete", "12:03 skipped", "12:02 complete", "12:04 complete"],
        ),
    ],
)
def test_overlapping_run_is_skipped_or_queued(world, job, overlap, during, after) -> None:
    world.script = stays
    schedule(world, job, replace(MINUTELY, overlap=overlap))
    world.wait(160, step=1)
    assert told(world) == during
    assert len(world.running()) == 1
    world.script = completes
    world.wait(50, step=1)
    assert told(world) == after


def test_a_run_is_replaced_by_the_next_once_its_task_has_stopped(world, job) -> None:
    world.script = stays
    schedule(world, job, replace(MINUTELY, overlap="replace"))
    world.wait(95, step=1)
    assert told(world) == ["12:01 replaced", "12:02 running"]
    old, new = world.tasks()
    assert (old.state, old.desired_state) == (TaskState.RUNNING, TaskState.SHUTDOWN)
    assert (new.state, new.desired_state) == (TaskState.READY, TaskState.READY)
    world.report(old.id, TaskState.SHUTDOWN)
    world.settle()
    assert [task.state for task in world.tasks()] == [TaskState.SHUTDOWN, TaskState.RUNNING]


def test_a_missed_run_starts_late_within_its_deadline(world, job) -> None:
    world.script = completes
    schedule(world, job, Schedule(expression="0 13 * * *", deadline=600 * SECOND))
    world.time = datetime(2026, 1, 1, 13, 9, tzinfo=UTC).timestamp()
    world.settle()
    assert told(world) == ["13:00 complete"]


def test_run_past_its_deadline_is_recorded_as_missed(world, job) -> None:
    schedule(world, job, Schedule(expression="0 13 * * *", deadline=600 * SECOND))
    world.time = datetime(2026, 1, 1, 13, 11, tzinfo=UTC).timestamp()
    world.settle()
    assert told(world) == ["13:00 missed"]
    assert world.tasks() == []


def test_only_the_latest_of_several_missed_runs_starts(world, job) -> None:
    world.script = completes
    schedule(world, job)
    world.time += 3600
    world.settle()
    assert told(world) == ["12:59 missed", "13:00 complete"]
    assert datetime.fromtimestamp(recent(world)[1].since // SECOND, UTC).strftime("%H:%M") == "12:01"


def test_a_clock_that_goes_back_runs_nothing_twice(world, job) -> None:
    world.script = completes
    schedule(world, job)
    world.wait(31)
    back = world.time - 3600
    world.time = back
    world.wait(3590, step=10)
    assert told(world) == ["12:01 complete"]
    world.wait(70, step=10)
    assert told(world) == ["12:01 complete", "12:02 complete"]


def test_a_clock_that_was_days_ahead_does_not_stop_the_schedule(world, job) -> None:
    world.script = completes
    schedule(world, job)
    world.time += 86400
    world.settle()
    world.time -= 86400
    world.want(["s1"])
    world.do(*world.want(["s1"]).changes)
    world.wait(60, step=1)
    assert told(world)[-1] == "12:01 complete"


def test_changed_schedule_does_not_apply_retroactively(world, job) -> None:
    world.script = completes
    schedule(world, job, Schedule(expression="0 3 * * *"))
    other = Schedule(expression="0 12 * * *")
    service = service_of(world)
    world.update(service.spec, extensions=Extensions(schedule=other))
    world.settle()
    assert recent(world) == [], "12:00 is half a minute ago"
    assert service_of(world).runs.schedule == other


def test_global_run_with_a_down_node_fails_and_the_next_run_skips_the_node(world, make_web) -> None:
    schedule(world, make_web(mode=EVERYWHERE, restart_policy=RestartPolicy(condition="none")))
    world.script = lambda task: stays(task) if task.node_id == "n1" else completes(task)
    world.wait(31)
    assert told(world) == ["12:01 running"]
    world.change_node("n1", state=NodeState.DOWN)
    world.settle()
    assert told(world) == ["12:01 running"], "it may be back in a moment"
    world.wait(60)
    assert told(world) == ["12:01 failed", "12:02 complete"]
    assert_wording("orchestration", "run lost its node", recent(world)[1].reason)
    assert recent(world)[0].completed == 2


@pytest.mark.parametrize("is_forced", [False, True])
def test_draining_a_node_does_not_fail_a_global_run(world, make_web, is_forced) -> None:
    schedule(world, make_web(mode=EVERYWHERE))
    world.script = lambda task: TaskState.SHUTDOWN if task.desired_state > TaskState.COMPLETE else stays(task)
    world.wait(31)
    world.change_node("n1", availability=Availability.DRAIN, **{DRAIN_FORCE: str(is_forced).lower()})
    world.settle()
    world.script = completes
    world.settle()
    assert (told(world), recent(world)[0].completed) == (["12:01 complete"], 2 if is_forced else 3)


def test_rejected_task_is_retried_by_default_but_a_failed_task_is_not(world, make_web) -> None:
    schedule(world, make_web(mode=ONCE))
    world.script = lambda task: TaskState.REJECTED if task.restarts < 2 else fails(task)
    world.wait(59)
    assert told(world) == ["12:01 failed"]
    assert [task.state for task in world.tasks()] == [
        TaskState.REJECTED,
        TaskState.REJECTED,
        TaskState.FAILED,
    ]


def test_exit_codes_omit_rejected_tasks() -> None:
    ended = [(3, False), (0, True), (3, False)]
    tasks = [
        Task(
            id=f"t{at}",
            status=TaskStatus(
                state=TaskState.FAILED, rejected=refused, container=ContainerStatus(exit_code=code)
            ),
        )
        for at, (code, refused) in enumerate(ended)
    ]
    assert collect_exit_codes(tasks) == (3,)


def test_adding_a_schedule_lets_the_current_run_finish(world, make_web) -> None:
    mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=3))
    world.create(make_web(mode=mode), job_status=JobStatus())
    world.settle()
    service = service_of(world)
    world.do(
        Put(
            object=sync_schedule(replace(service, extensions=Extensions(schedule=MINUTELY))),
            base=service.version,
        )
    )
    world.script = completes
    world.wait(20)
    assert [task.state for task in world.tasks()] == [TaskState.COMPLETE] * 3
    (run,) = recent(world)
    assert (run.iteration, run.state, run.completed) == (0, RunState.COMPLETE, 3)
    world.wait(20)
    assert told(world)[-1] == "12:01 complete"


def test_active_run_is_never_pruned_from_the_history(world, job) -> None:
    """However often the swarm was without a leader meanwhile."""
    world.script = stays
    schedule(world, job, replace(MINUTELY, keep=1))
    world.wait(31)
    for _ in range(4):
        world.time += 3600
        world.settle()
        world.wait(60, step=30)
    assert [run.state for run in recent(world) if run.iteration] == [RunState.RUNNING]
    assert len(recent(world)) <= 3


def test_tasks_are_retained_as_long_as_their_runs(make_world, world, job) -> None:
    world.script = completes
    schedule(world, job, replace(MINUTELY, keep=7))
    world.wait(60 * 10, step=5)
    assert [run.iteration for run in recent(world)] == [10, 9, 8, 7, 6, 5, 4]
    assert [task.job_iteration for task in world.tasks()] == [4, 5, 6, 7, 8, 9, 10]


def test_a_retry_belongs_to_its_run_although_the_clock_went_back(world, make_web):
    world.script = stays
    schedule(world, make_web(mode=ONCE, restart_policy=RestartPolicy(condition="on-failure", delay=0)))
    world.wait(31)
    world.time -= 20
    world.report(world.tasks()[0].id, TaskState.FAILED)
    world.wait(5)
    assert told(world) == ["12:01 running"]

    world.script = completes
    world.wait(5)
    assert told(world) == ["12:01 complete"]
    assert count_completions(world.now, service_of(world)) == (1, 1)
