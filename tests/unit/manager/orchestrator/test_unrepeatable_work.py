"""Work that may not be retried isn't started again because its node is silent, or has restarted."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.deployments.assessment import is_own_failure
from manager.dispatcher.nodes import plan_orphaned_tasks
from shoal_common.api.changes import Put
from shoal_common.api.commands import RemoveNode
from shoal_common.api.objects import JobStatus, Stack
from shoal_common.api.services.exit_reasons import (
    ENDED_BY_ENGINE,
    ENDED_BY_NODE,
    ENDED_BY_RESTART,
    HOST_SHUTDOWN,
    NODE_DISCONNECTED,
)
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.services.replicas import NO_RESTART_LABEL
from shoal_common.api.services.schedules import RunState, Schedule
from shoal_common.api.specs import STACK_LABEL, ReplicatedJobMode, RestartPolicy, ServiceMode, StackSpec
from shoal_common.api.states import NodeState, TaskState
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import runs, web
from tests.unit.manager.orchestrator.test_schedules import ONCE, recent, schedule

NEVER = RestartPolicy(condition="none")


def create_service(world):
    world.create(web(restart_policy=NEVER))


def create_job(world, policy=NEVER, mode=ONCE):
    world.create(web(restart_policy=policy, mode=mode), job_status=JobStatus())


def create_in_project(world, labels=(NO_RESTART_LABEL,), is_job=False):
    world.do(Put(object=Stack(id="shop", spec=StackSpec(is_project=True))))
    spec = web(restart_policy=NEVER, labels={STACK_LABEL: "shop", **dict.fromkeys(labels, "true")})
    world.create(replace(spec, mode=ONCE) if is_job else spec, job_status=JobStatus() if is_job else None)


each_kind = pytest.mark.parametrize("create", [create_service, create_job, create_in_project])


def lose_task(world):
    world.settle()
    (task,) = world.running()
    world.change_node(task.node_id, state=NodeState.DOWN)
    world.wait(10)
    return task


@each_kind
def test_the_task_waits_for_its_node_and_finishes_there(world, create):
    create(world)
    task = lose_task(world)
    assert world.tasks() == [task]
    assert plan_orphaned_tasks(world.now, [task.node_id], limit=10) == []
    (problem,) = (
        problem
        for problem in status(world.now, at=world.at.wall).problems
        if problem.code == "task_node_down"
    )
    assert problem.remediation.command == "shoal service update --force web"

    world.change_node(task.node_id, state=NodeState.READY)
    world.report(task.id, TaskState.COMPLETE)
    world.wait(10)
    assert [(one.id, one.state) for one in world.tasks()] == [(task.id, TaskState.COMPLETE)]


@each_kind
def test_removing_the_node_fails_the_task_without_repeating_it(world, create):
    create(world)
    task = lose_task(world)
    world.do(*admit(world.now, RemoveNode(id=task.node_id, force=False)).changes)
    world.wait(10)
    assert [(one.id, one.state) for one in world.tasks()] == [(task.id, TaskState.FAILED)]


@each_kind
def test_a_task_that_its_disconnected_node_stopped_is_not_repeated(world, create):
    create(world)
    task = lose_task(world)
    world.change_node(task.node_id, state=NodeState.READY)
    world.report(task.id, TaskState.FAILED, err=NODE_DISCONNECTED, end_cause=ENDED_BY_NODE)
    world.wait(10)
    assert len(world.tasks()) == 1


def test_a_forced_update_starts_it_again(world):
    create_service(world)
    task = lose_task(world)
    world.update(web(restart_policy=NEVER, force_update=1))
    world.wait(10)
    assert [one.node_id != task.node_id for one in world.running()] == [True]


@pytest.mark.parametrize(
    "create",
    [
        lambda world: create_in_project(world, labels=()),
        lambda world: create_job(world, None),
        lambda world: create_job(world, RestartPolicy(condition="on-failure", max_attempts=1)),
    ],
    ids=["no restart key", "job", "job with an attempt left"],
)
def test_other_work_still_fails_over(world, create):
    create(world)
    task = lose_task(world)
    assert [one.node_id != task.node_id for one in world.running()] == [True]


def test_a_label_that_a_later_deployment_adds_restarts_nothing(world):
    create_in_project(world, labels=())
    world.settle()
    before, spec = world.tasks(), world.now.services["s1"].spec
    world.update(replace(spec, labels={**spec.labels, NO_RESTART_LABEL: "true"}))
    world.wait(10)
    assert world.tasks() == before
    task = lose_task(world)
    assert [one.node_id != task.node_id for one in world.running()] == [True]


def test_a_jobs_last_attempt_is_not_repeated(world):
    create_job(world, RestartPolicy(condition="on-failure", max_attempts=1, delay=0))
    world.script = lambda task: TaskState.FAILED if task.is_ready and not task.restarts else runs(task)
    task = lose_task(world)
    assert [(one.id, one.restarts) for one in world.wanted()] == [(task.id, 1)]


def test_the_rest_of_a_job_continues(world):
    create_job(
        world, mode=ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=2))
    )
    lose_task(world)
    assert [task.slot for task in world.running()] == [1, 2]


@pytest.mark.parametrize("overlap", ["", "queue", "replace"])
def test_the_next_scheduled_run_starts_but_the_lost_one_is_not_repeated(world, overlap):
    schedule(world, web(mode=ONCE), Schedule(expression="* * * * *", overlap=overlap))
    world.wait(25)
    task = lose_task(world)
    assert world.tasks() == [task]
    world.wait(60)
    (later,) = world.running()
    assert later.job_iteration == task.job_iteration + 1
    lost = recent(world)[1]
    assert (lost.state, lost.reason) == (RunState.FAILED, f"node {task.node_id} is down")


# -- reboots and restarts of the engine ----------------------------------------------------------------------
REBOOT = {"err": HOST_SHUTDOWN, "end_cause": ENDED_BY_NODE}
each_interruption = pytest.mark.parametrize(
    "cause", [REBOOT, {"end_cause": ENDED_BY_ENGINE}], ids=["reboot", "engine"]
)


def interrupt(world, cause):
    world.settle()
    (task,) = world.running()
    world.report(task.id, TaskState.FAILED, **cause)
    world.wait(10)
    return world.now.tasks[task.id]


@each_interruption
@pytest.mark.parametrize(
    "create",
    [create_service, create_job, create_in_project, lambda world: create_in_project(world, is_job=True)],
)
def test_interrupted_work_is_reported_instead_of_repeated(world, create, cause):
    create(world)
    task = interrupt(world, cause)
    assert world.tasks() == [task]
    assert is_own_failure(world.now, task)
    assert [problem.ids for problem in status(world.now, at=world.at.wall).problems] == [("s1",)]


@each_interruption
@pytest.mark.parametrize(
    "create",
    [
        lambda world: world.create(web()),
        lambda world: world.create(web(restart_policy=RestartPolicy(condition="on-failure", max_attempts=1))),
        lambda world: create_in_project(world, labels=()),
        lambda world: create_in_project(world, labels=(), is_job=True),
        lambda world: create_job(world, None),
        lambda world: create_job(world, RestartPolicy(condition="on-failure", max_attempts=1)),
    ],
    ids=["no policy", "limited", "no restart key", "job without the key", "job", "job with an attempt left"],
)
def test_other_work_comes_back_after_each_interruption(world, create, cause):
    create(world)
    for _ in range(2):
        assert not is_own_failure(world.now, interrupt(world, cause))
    assert len(world.running()) == 1


def test_a_scheduled_run_without_a_policy_comes_back_after_a_reboot(world):
    schedule(world, web(mode=ONCE), Schedule(expression="* * * * *"))
    world.wait(25)
    task = interrupt(world, REBOOT)
    assert [one.job_iteration for one in world.running()] == [task.job_iteration]


def test_an_operator_can_restart_the_container_or_update_the_service(world):
    create_service(world)
    interrupt(world, {"end_cause": ENDED_BY_RESTART})
    interrupt(world, REBOOT)
    assert not world.running()
    world.update(web(restart_policy=NEVER, force_update=1))
    world.wait(10)
    assert len(world.running()) == 1


@pytest.mark.parametrize("condition", ["service_started", "service_healthy"])
def test_a_service_comes_back_without_a_dependency_that_does_not(world, condition):
    create_service(world)
    dependencies = (Dependency(service="web", condition=condition),)
    world.create(web(name="front"), "s2", extensions=Extensions(depends_on=dependencies))
    world.wait(10)
    for task in (*world.running(), *world.running("s2")):
        world.report(task.id, TaskState.FAILED, **REBOOT)
    world.wait(10)
    assert (len(world.running()), len(world.running("s2"))) == (0, 1)
