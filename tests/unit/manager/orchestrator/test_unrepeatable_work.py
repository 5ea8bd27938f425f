"""Work that may not be retried isn't started again because its node is silent."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.dispatcher.nodes import plan_orphaned_tasks
from shoal_common.api.changes import Put
from shoal_common.api.commands import RemoveNode
from shoal_common.api.objects import JobStatus, Stack
from shoal_common.api.services.exit_reasons import ENDED_BY_NODE, NODE_DISCONNECTED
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


def create_in_project(world, labels=(NO_RESTART_LABEL,)):
    world.do(Put(object=Stack(id="shop", spec=StackSpec(is_project=True))))
    world.create(web(restart_policy=NEVER, labels={STACK_LABEL: "shop", **dict.fromkeys(labels, "true")}))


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
