"""The cause of a failed update is stored from feature level 13 on, and derived from the message below it."""

import pytest

from node_agent.docker_api.resources.views import views
from shoal_common.api.objects import UpdateStatus
from shoal_common.api.specs import SECOND, UpdateConfig
from shoal_common.api.states import TaskState, UpdateState
from shoal_common.api.update_codes import get_update_failure
from tests.unit.manager.orchestrator.conftest import World, runs, web
from worker.engines.docker.versions import ApiVersion


def test_the_api_reports_the_failed_task():
    world, config = World(), UpdateConfig(parallelism=1, monitor=5 * SECOND)
    world.create(web("good", replicas=2, update_config=config))
    world.settle()
    world.script = lambda task: TaskState.REJECTED if world.image(task) == "bad" else runs(task)
    world.update(web("bad", replicas=2, update_config=config))
    world.wait(30)

    service = world.now.services["s1"]
    status = views.service_to_json(service, world.now, version=ApiVersion(1, 51))["UpdateStatus"]
    assert service.update_status.code == "task_failed"
    assert (status["State"], status["Code"]) == ("paused", "task_failed")
    assert status["Message"].endswith(f"task {status['Details']['TaskID']}")


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("update paused due to failure or early termination of task t1", ("task_failed", "t1")),
        (
            "update paused because db.pre-start failed in step 1 of 1: died due to failure; see the log of task t2",
            ("pre_start_failed", "t2"),
        ),
        ("update paused by failover-bot; to continue: service update --continue web", ("", "")),
    ],
)
def test_stored_messages_get_a_code(message, expected):
    assert get_update_failure(UpdateStatus(state=UpdateState.PAUSED, message=message)) == expected
