"""The cause of a task's end decides whether it is replaced, and an abandoned port is reported."""

import pytest
from msgspec.structs import replace

from manager.deployments.assessment import is_failure
from shoal_common.api.services.exit_reasons import ENDED_BY_ENGINE, ENDED_BY_OPERATOR
from shoal_common.api.services.sidecars import RUN_OF
from shoal_common.api.specs import EndpointSpec, PortConfig, ReplicatedJobMode, RestartPolicy, ServiceMode
from shoal_common.api.states import TaskState

NEVER = RestartPolicy(condition="none")


@pytest.mark.parametrize(
    ("cause", "policy", "labels", "running"),
    [
        (ENDED_BY_ENGINE, None, {}, 1),
        (ENDED_BY_ENGINE, None, {RUN_OF: "web"}, 0),
        (ENDED_BY_ENGINE, NEVER, {}, 0),
        (ENDED_BY_OPERATOR, NEVER, {}, 0),
    ],
)
def test_job_stopped_by_engine_runs_again_only_if_it_may(world, make_web, *, cause, policy, labels, running):
    job = make_web(restart_policy=policy, mode=ServiceMode(replicated_job=ReplicatedJobMode()))
    world.create(replace(job, labels=labels))
    world.settle()
    world.report(world.tasks()[0].id, TaskState.FAILED, end_cause=cause)
    world.settle()
    assert sum(task.state is TaskState.RUNNING for task in world.tasks()) == running


@pytest.mark.parametrize(
    ("replicas", "open_ports", "is_reported"), [(1, (80,), True), (1, (), False), (2, (80,), False)]
)
def test_clean_exit_of_the_last_server_is_reported(world, make_web, replicas, open_ports, is_reported):
    endpoint = EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),))
    world.create(replace(make_web(replicas=replicas, restart_policy=NEVER), endpoint_spec=endpoint))
    world.settle()
    task_id = world.running()[0].id
    world.report(task_id, TaskState.COMPLETE, open_ports=open_ports)
    world.settle()
    assert is_failure(world.now, world.now.tasks[task_id]) is is_reported
