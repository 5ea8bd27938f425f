"""A job without a schedule lists the runs that its creation and its updates have started."""

from msgspec.structs import replace

from manager.jobs.history import list_runs
from shoal_common.api.commands import CreateService, RunService
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.services.schedules import RunState
from shoal_common.api.specs import ReplicatedJobMode, RestartPolicy, ServiceMode
from shoal_common.api.states import TaskState
from tests.unit.manager.volumes.test_default_pins import PinWorld, app

JOB = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))


def build_job(image):
    spec = app(image=image, mode=JOB)
    return replace(
        spec, task_template=replace(spec.task_template, restart_policy=RestartPolicy(condition="none"))
    )


def finish(world, state, exit_code):
    (task,) = world.running("s1")
    world.report(task.id, state, container=ContainerStatus(container_id="c", exit_code=exit_code))
    world.wait(2)


def describe_runs(world):
    return [
        (run.iteration, run.state, run.exit_codes) for run in list_runs(world.now, world.now.services["s1"])
    ]


def test_runs_of_deployments_are_listed_before_triggered_ones():
    world = PinWorld(nodes=1)
    world.ask(CreateService(id="s1", spec=build_job("app:1")))
    world.wait(2)
    assert describe_runs(world) == [(0, RunState.RUNNING, ())]
    finish(world, TaskState.FAILED, 3)
    world.change(build_job("app:2"))
    finish(world, TaskState.COMPLETE, 0)
    earlier = [(1, RunState.COMPLETE, (0,)), (0, RunState.FAILED, (3,))]
    assert describe_runs(world) == earlier
    world.ask(RunService(request_id="run", id="s1"))
    world.wait(2)
    assert describe_runs(world) == [(2, RunState.RUNNING, ()), *earlier]
