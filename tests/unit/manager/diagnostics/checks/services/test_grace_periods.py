"""A grace period starts with its condition, and the cluster is not called healthy while a service is down."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from node_agent.docker_api.resources.cluster.status import status_to_json
from shoal.cli.commands.status import format_status
from shoal_common.api.changes import Put
from shoal_common.api.features import FEATURE_LEVEL, READINESS_TIMES
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, RestartPolicy
from shoal_common.api.states import TaskState
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import World, runs, web


def start(level=FEATURE_LEVEL, **fields):
    world = World(1)
    cluster = world.now.cluster
    world.do(Put(object=replace(cluster, feature_level=level), base=cluster.version))
    world.create(web(**fields))
    world.wait(100, step=50)
    return world, world.running()[0].id


def summarize(world):
    summary = status(world.now, at=world.at.wall)
    headline = next(format_status(status_to_json(summary, world.now), datetime.now(UTC)))
    return headline, [problem.type_key for problem in summary.problems]


def test_changing_probe_output_does_not_extend_the_grace_period():
    world, task_id = start()
    for _ in range(2):
        for second in range(0, 35, 5):
            world.report(task_id, TaskState.RUNNING, ready=False, err=f"down at {second}")
            task = world.now.tasks[task_id]
            world.do(Put(object=task, base=task.version))
            assert summarize(world) == ("1 service has no ready tasks: web", [])
            world.time += 5
        assert summarize(world)[1] == ["not-ready"]
        world.report(task_id, TaskState.RUNNING)
        assert summarize(world)[0].startswith("Cluster is healthy")


def test_task_that_starts_after_the_deadline_of_its_update_gets_no_grace_period():
    world, _ = start()
    world.script = lambda task: None if task.is_desired and task.state >= TaskState.READY else runs(task)
    world.update(web(image="b"), extensions=Extensions(update_progress_deadline=15 * SECOND))
    world.wait(20)
    [task] = world.wanted()
    world.report(task.id, TaskState.RUNNING, ready=False, err="readiness: 404")
    assert summarize(world)[1] == ["not-ready"]


def test_unready_task_without_an_error_is_not_called_healthy():
    world, task_id = start()
    world.report(task_id, TaskState.RUNNING, ready=False)
    world.time += 301
    assert summarize(world)[0] == "1 service has no ready tasks: web"


def test_time_is_not_stored_when_an_old_log_is_replayed():
    world, task_id = start(READINESS_TIMES - 1)
    world.report(task_id, TaskState.RUNNING, message="again")
    assert world.now.tasks[task_id].unchanged_since == 0


@pytest.mark.parametrize(("condition", "expected"), [("none", ()), ("any", ("web",))])
def test_finished_and_stopped_services_are_not_unavailable(condition, expected):
    world, task_id = start(restart_policy=RestartPolicy(condition=condition))
    world.report(task_id, TaskState.COMPLETE)
    world.orchestrate()
    assert status(world.now, at=world.at.wall).scan.unavailable_services == expected
    world.scale(0)
    world.orchestrate()
    assert status(world.now, at=world.at.wall).scan.unavailable_services == ()
