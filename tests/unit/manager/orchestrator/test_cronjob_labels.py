"""Services with swarm-cronjob labels run on schedule, unless swarm-cronjob itself runs in the cluster."""

from datetime import UTC, datetime

import pytest

from manager.jobs.cron import parse_schedule_or_never
from manager.jobs.cronjob import CronJob, parse_cronjob_labels, to_crontab
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import SECOND, GlobalMode, ReplicatedJobMode, RestartPolicy, ServiceMode
from shoal_common.api.states import TaskState
from tests.remedies.admission import of_service
from tests.unit.manager.assertions import assert_wording

LABELS = {"swarm.cronjob.enable": "true", "swarm.cronjob.schedule": "* * * * *"}
ONCE = RestartPolicy(condition="none")


@pytest.mark.parametrize(
    ("labels", "wish"),
    [
        (LABELS, CronJob(Schedule(expression="* * * * *", overlap="replace"), 1)),
        (
            LABELS | {"swarm.cronjob.skip-running": "true"},
            CronJob(Schedule(expression="* * * * *", overlap="skip"), 1),
        ),
        (
            LABELS | {"swarm.cronjob.replicas": "3"},
            CronJob(Schedule(expression="* * * * *", overlap="replace"), 3),
        ),
        (LABELS | {"swarm.cronjob.replicas": "9" * 5000}, parse_cronjob_labels(LABELS)),
        (
            LABELS | {"swarm.cronjob.registry-auth": "true", "swarm.cronjob.query-registry": "false"},
            parse_cronjob_labels(LABELS),
        ),
        (LABELS | {"swarm.cronjob.enable": "false"}, None),
        ({"swarm.cronjob.enable": "true"}, None),
        ({}, None),
    ],
)
def test_labels_are_parsed_as_in_swarm_cronjob(labels, wish) -> None:
    assert parse_cronjob_labels(labels) == wish


@pytest.mark.parametrize(
    ("written", "crontab"),
    [
        ("0 0 */2 * 1", "0 0 1-31/2 * 1"),
        ("CRON_TZ=Europe/Paris 0 0 0 1 * */3", "CRON_TZ=Europe/Paris 0 0 0 1 * 0-6/3"),
        ("*/5 */2 5,*/10 * 1", "*/5 */2 5,1-31/10 * 1"),
        ("0 0 */1 * 1", "0 0 */1 * 1"),
        ("0 0 * * 1", "0 0 * * 1"),
        ("@every 1h30m", "@every 1h30m"),
    ],
)
def test_day_and_weekday_steps_are_converted_to_explicit_ranges(written: str, crontab: str) -> None:
    assert to_crontab(written) == crontab


def test_either_the_day_or_the_weekday_may_match() -> None:
    times = parse_schedule_or_never(to_crontab("0 0 */2 * 1"), "")
    at, found = int(datetime(2026, 1, 2, tzinfo=UTC).timestamp()) * SECOND, []
    for _ in range(7):
        at = times.next_after(at) or 0
        found.append(datetime.fromtimestamp(at // SECOND, UTC).day)
    assert found == [3, 5, 7, 9, 11, 12, 13], "the 12th is a Monday"


def works(task):
    """One that runs all the time."""
    if task.desired_state > TaskState.COMPLETE:
        return TaskState.SHUTDOWN
    return TaskState.READY if task.desired_state is TaskState.READY else TaskState.RUNNING


def completes(task):
    return TaskState.COMPLETE if task.state is TaskState.RUNNING else works(task)


@pytest.fixture
def world(make_world):
    world = make_world()
    world.time = datetime(2026, 1, 1, 12, 0, 30, tzinfo=UTC).timestamp()
    world.script = completes
    return world


def states(world) -> list[tuple[int, str]]:
    return [
        (task.job_iteration, task.state.api_name) for task in sorted(world.tasks(), key=lambda task: task.id)
    ]


def reasons(world) -> str:
    return "; ".join(of_service(world.now, world.now.services["s1"]).reasons)


@pytest.mark.parametrize(
    ("spec", "tasks"),
    [
        ({"replicas": 0, "restart_policy": ONCE}, 1),
        ({"replicas": 1, "restart_policy": ONCE}, 1),
        ({"replicas": 0}, 1),
        ({"mode": ServiceMode(global_=GlobalMode()), "restart_policy": ONCE}, 3),
        ({"mode": ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=2))}, 2),
    ],
)
def test_labeled_service_runs_only_at_its_scheduled_times(world, make_web, spec, tasks) -> None:
    world.create(make_web(labels=LABELS, **spec))
    world.wait(29)
    assert world.tasks() == []
    world.wait(62)
    assert states(world) == [(1, "complete")] * tasks + [(2, "complete")] * tasks


def test_labels_are_ignored_until_swarm_cronjob_is_scaled_to_zero(world, make_web) -> None:
    world.create(make_web("crazymax/swarm-cronjob:1.14@sha256:1", name="cron"), "cron")
    world.create(make_web(labels=LABELS, replicas=0, restart_policy=ONCE))
    world.script = lambda task: works(task) if task.service_id == "cron" else completes(task)
    world.wait(90, step=5)
    assert world.tasks() == []
    assert_wording("orchestration", "swarm-cronjob is running", reasons(world))
    world.scale(0, "cron")
    world.settle()
    world.want()
    world.do(*world.want(["s1"]).changes)
    world.wait(60, step=5)
    assert [state for _, state in states(world)] == ["complete"]
    assert "2026-01-01 12:0" in reasons(world)


def test_deploying_swarm_cronjob_disables_built_in_scheduling(world, make_web) -> None:
    world.create(make_web(labels=LABELS, replicas=0, restart_policy=ONCE))
    world.wait(40, step=5)
    world.create(make_web("registry.local/crazymax/swarm-cronjob", name="cron"), "cron")
    world.do(*world.want(["s1"]).changes)
    service = world.now.services["s1"]
    assert (service.runs, service.job_status) == (None, None)
    world.script = works
    world.update(
        make_web(labels=LABELS, replicas=1, restart_policy=ONCE, force_update=7)
    )  # as the tool does it
    world.settle()
    assert len(world.running()) == 1


def test_labels_on_a_long_running_service_are_ignored_with_a_reason(world, make_web) -> None:
    world.script = works
    world.create(make_web(labels=LABELS, replicas=2))
    world.wait(90, step=5)
    assert states(world) == [(0, "running")] * 2
    assert_wording("orchestration", "cronjob labels ignored", reasons(world))


def test_removing_the_labels_restores_a_regular_service(world, make_web) -> None:
    world.create(make_web(labels=LABELS, replicas=0))
    world.wait(40, step=5)
    world.script = works
    world.update(make_web(replicas=2))
    world.wait(6)  # the restart delay: a task that completed is followed by another now
    assert world.now.services["s1"].runs is None
    assert len(world.running()) == 2
