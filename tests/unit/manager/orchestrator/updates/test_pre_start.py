"""Pre-start hooks run in sequence, once for each new version, while the old tasks keep serving."""

from random import Random

import pytest
from msgspec.structs import replace

from manager.orchestrator.volatile_state import VolatileState
from manager.queries.lifecycle.dependencies import get_wait_reason
from manager.store.indexes import get_spec_references
from shoal_common.api.objects import Service, Task, UpdateStatus
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import Mount, NetworkAttachmentConfig, UpdateConfig
from shoal_common.api.states import Availability, NodeState, TaskState, UpdateState
from shoal_common.api.update_codes import get_update_failure
from tests.soak import seeds
from tests.unit.manager.assertions import assert_wording
from tests.unit.manager.orchestrator.updates.canary_helpers import MANUAL, Trial

MIGRATE, INDEX = Hook(args=("migrate",)), Hook(args=("index",), image="tools")
ONE, TWO = Extensions(pre_start=(MIGRATE,)), Extensions(pre_start=(MIGRATE, INDEX))


class Database:
    """Runs steps until the test ends them, and everything else at once."""

    def __init__(self, world) -> None:
        self.world = world
        world.script = self.next_state

    def next_state(self, task: Task) -> TaskState | None:
        if task.service_id == "s1":
            return _runs(task)
        if task.desired_state > TaskState.COMPLETE:
            return TaskState.SHUTDOWN
        return TaskState.RUNNING if task.state < TaskState.RUNNING else None

    @property
    def job(self) -> Service:
        (job,) = (service for service in self.world.now.services.values() if service.hook_run is not None)
        return job

    @property
    def steps(self) -> list[Task]:
        """The steps that have a node and have not ended."""
        return [task for task in self.world.tasks(self.job.id) if not task.state.is_terminal]

    @property
    def begun(self) -> list[str]:
        """What the steps that ever began have run, with their images."""
        tasks = sorted(self.world.tasks(self.job.id), key=lambda task: task.job_iteration)
        containers = [self.world.now.template_of(task).spec.container_spec for task in tasks]
        return [f"{container.image} {container.args[0]}" for container in containers]

    def end(self, state: TaskState = TaskState.COMPLETE, err: str = "") -> None:
        (task,) = self.steps
        self.world.report(task.id, state, err=err)
        self.world.settle()


def _runs(task: Task) -> TaskState | None:
    if task.desired_state > TaskState.COMPLETE:
        return TaskState.SHUTDOWN
    goal = TaskState.READY if task.desired_state is TaskState.READY else TaskState.RUNNING
    return goal if task.state < goal else None


@pytest.fixture
def database(world) -> Database:
    return Database(world)


def test_first_task_starts_after_all_hooks_complete(world, make_web, database) -> None:
    world.create(make_web(replicas=2), extensions=TWO)
    world.settle()
    assert database.begun == ["a migrate"]
    assert_wording(
        "orchestration", "pre-start hook running", get_wait_reason(world.now, world.now.services["s1"])
    )
    database.end()
    assert database.begun == ["a migrate", "tools index"]
    assert world.running() == []
    database.end()
    assert world.images() == ["a", "a"]
    world.scale(4)
    world.settle()
    assert len(world.running()) == 4
    assert len(database.begun) == 2


def test_old_tasks_serve_until_the_hooks_of_a_new_version_complete(world, make_web, database) -> None:
    world.create(make_web(replicas=2), extensions=ONE)
    world.settle()
    database.end()
    world.update(make_web("b", replicas=2))
    world.settle()
    assert world.images() == ["a", "a"]
    failed = world.running()[0]
    world.report(failed.id, TaskState.FAILED)
    world.wait(10)
    assert world.images() == ["a", "a"]
    database.end()
    world.wait(30)
    assert world.images() == ["b", "b"]
    assert database.begun == ["a migrate", "b migrate"]
    assert world.status()[0] == "completed"


@pytest.mark.parametrize("change", ["scale", "force", "labels", "steps", "failure"])
def test_hooks_do_not_run_again_without_a_new_version(world, make_web, database, change, at_once) -> None:
    world.create(make_web(restart_policy=at_once), extensions=ONE)
    world.settle()
    database.end()
    match change:
        case "scale":
            world.scale(0)
            world.settle()
            world.scale(3)
        case "force":
            world.update(make_web(restart_policy=at_once, force_update=1))
        case "labels":
            world.update(make_web(restart_policy=at_once, labels={"a": "b"}))
        case "steps":
            world.update(make_web(restart_policy=at_once), extensions=TWO)
        case "failure":
            world.report(world.running()[0].id, TaskState.FAILED)
    world.wait(30)
    assert world.running()
    assert database.begun == ["a migrate"]


def test_failed_hook_pauses_the_update_before_any_task_stops(world, make_web, database) -> None:
    world.create(make_web(), extensions=TWO)
    world.settle()
    database.end()
    database.end()
    old = world.running()
    world.update(make_web("b"))
    world.settle()
    database.end()
    failed = database.steps[0]
    database.end(TaskState.FAILED, "task: non-zero exit (3)")
    world.wait(60)
    assert world.running() == old
    state, message = world.status()
    assert state == "paused"
    assert get_update_failure(world.now.services["s1"].update_status) == ("pre_start_failed", failed.id)
    assert_wording("orchestration", "pre-start hook failed", message.replace(failed.id, "ID"))
    assert message.endswith(failed.id)
    assert len(database.begun) == 4

    # A user continues: the failed step is repeated, and those before it are not.
    service = world.now.services["s1"]
    status = replace(service.update_status, state=UpdateState.UPDATING)
    world.update(service.spec, update_status=status)
    world.settle()
    assert database.begun[4:] == ["tools index"]
    database.end()
    world.wait(30)
    assert world.images() == ["b"]


def test_failed_hook_can_roll_the_service_back(world, make_web, database) -> None:
    config = UpdateConfig(parallelism=1, failure_action="rollback")
    world.create(make_web(update_config=config), extensions=ONE)
    world.settle()
    database.end()
    old = world.running()
    world.update(make_web("b", update_config=config))
    world.settle()
    database.end(TaskState.FAILED)
    world.wait(30)
    assert world.running() == old
    assert world.status()[0] == "rollback_completed"
    assert len(database.begun) == 2
    assert database.job.spec.task_template.container_spec is None


def test_next_update_waits_for_a_running_hook(world, make_web, database) -> None:
    world.create(make_web(), extensions=ONE)
    world.settle()
    world.update(make_web("b"))
    world.wait(60)
    assert database.begun == ["a migrate"]
    database.end()
    assert database.begun == ["a migrate", "b migrate"]
    assert world.running() == []
    database.end()
    assert world.images() == ["b"]


@pytest.mark.parametrize("before", [ONE, Extensions()])
def test_rollback_stops_a_running_hook(world, make_web, database, before) -> None:
    world.create(make_web(), extensions=before)
    world.settle()
    if before.pre_start:
        database.end()
    old = world.running()
    world.update(make_web("b"), extensions=ONE)
    world.settle()
    status = replace(world.now.services["s1"].update_status, state=UpdateState.ROLLBACK_STARTED)
    world.update(make_web("a"), update_status=status, extensions=before)
    world.wait(30)
    assert database.steps == []
    assert world.running() == old
    world.update(make_web("b"), extensions=ONE)
    world.settle()
    assert database.begun[-2:] == ["b migrate", "b migrate"]


@pytest.mark.parametrize("trouble", ["down", "drained", "removed"])
def test_running_hook_is_rescheduled_only_if_its_node_is_removed(world, make_web, database, trouble) -> None:
    world.create(make_web(), extensions=ONE)
    world.settle()
    (step,) = database.steps
    match trouble:
        case "down":
            world.change_node(step.node_id, state=NodeState.DOWN)
        case "drained":
            world.change_node(step.node_id, availability=Availability.DRAIN)
        case "removed":
            world.remove_node(step.node_id)
    world.wait(60)
    if trouble == "removed":
        (again,) = database.steps
        assert again.node_id != step.node_id
        return
    assert [task.id for task in database.steps] == [step.id]
    if trouble == "down":
        assert "shoal node rm --force" in get_wait_reason(world.now, world.now.services["s1"])


def test_rejected_hook_is_retried(world, make_web, database) -> None:
    world.create(make_web(), extensions=ONE)
    world.orchestrate()
    world.settle()
    (step,) = database.steps
    world.report(step.id, TaskState.REJECTED, err="no such image")
    world.settle()
    world.wait(10)
    assert len(database.steps) == 1
    assert world.status()[0] == ""


def test_hooks_wait_for_the_dependencies_of_their_service(world, make_web, database) -> None:
    needs_database = replace(ONE, depends_on=(Dependency(service="db"),))
    world.create(make_web(), extensions=needs_database)
    world.settle()
    assert len(world.now.services) == 1
    world.create(make_web(name="db"), "s2")
    world.settle()
    assert database.begun == ["a migrate"]


def test_finished_hook_job_releases_its_networks(world, make_web, database) -> None:
    world.network("net1")
    world.create(make_web(networks=(NetworkAttachmentConfig(target="net1"),)), extensions=ONE)
    world.settle()
    assert get_spec_references(database.job.spec)
    database.end()
    assert not get_spec_references(database.job.spec)


def test_canaries_start_after_the_hooks(world, make_web, database) -> None:
    trial = Trial(world, make_web)
    world.create(trial.spec("a"), extensions=replace(MANUAL, pre_start=(MIGRATE,)))
    world.settle()
    database.end()
    assert world.images() == ["a"] * 4
    trial.post("b")
    world.wait(30)
    assert world.images() == ["a"] * 4
    database.end()
    world.wait(30)
    assert world.images() == ["a"] * 4 + ["b"]
    trial.go_on(promote=True)
    world.wait(60)
    assert world.images() == ["b"] * 4
    assert database.begun == ["a migrate", "b migrate"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(40, quick=10))
def test_hooks_never_run_concurrently(world, make_web, database, seed) -> None:
    """With any actions of users, nodes, steps and leaders. In the end, the last version runs."""
    rng = Random(seed)
    world.create(make_web(), extensions=TWO)
    world.settle()

    def update() -> None:
        world.update(make_web(rng.choice("abc")), extensions=rng.choice((ONE, TWO)))

    def change_node() -> None:
        world.change_node(rng.choice(("n1", "n2", "n3")), state=rng.choice((NodeState.DOWN, NodeState.READY)))

    def end_step() -> None:
        for task in database.steps:
            if task.state >= TaskState.RUNNING:
                world.report(task.id, rng.choice((TaskState.COMPLETE, TaskState.FAILED)))

    def change_leader() -> None:
        world.volatile = VolatileState(leader_since=world.time)

    def roll_back() -> None:
        status = UpdateStatus(state=UpdateState.ROLLBACK_STARTED)
        world.update(make_web("a"), update_status=status)

    for _ in range(40):
        rng.choice((update, change_node, end_step, end_step, change_leader, roll_back))()
        world.wait(rng.choice((0.5, 3)))
        on_nodes = [task for task in database.steps if task.state >= TaskState.STARTING]
        assert len(on_nodes) <= 1

    for node_id in ("n1", "n2", "n3"):
        world.change_node(node_id, state=NodeState.READY)
    world.update(make_web("z"), extensions=TWO)
    for _ in range(6):
        world.wait(20)
        for task in database.steps:
            world.report(task.id, TaskState.COMPLETE)
    world.wait(60)
    assert world.images() == ["z"]


def test_a_hook_inherits_placement_and_safety_options_but_not_those_for_traffic(
    world, make_web, database
) -> None:
    inherited = Extensions(
        sticky_paths=("/srv/db",), on_disconnect="stop", keep_logs="1h", image_from="nodes"
    )
    options = replace(inherited, pre_start=(MIGRATE,), pre_stop=(MIGRATE,), endpoint_affinity="client-ip")
    world.create(make_web(), extensions=options)
    world.settle()
    assert database.job.extensions == inherited


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("data", "data"),
        ("{{.Service.Name}}-{{.Task.Slot}}", "web-1"),
        ("cache-{{.Node.ID}}", "cache-{{.Node.ID}}"),
    ],
)
def test_a_hook_mounts_the_volume_of_its_service(world, make_web, database, source, expected) -> None:
    spec = make_web()
    container = replace(
        spec.task_template.container, mounts=(Mount(type="volume", source=source, target="/d"),)
    )
    template = replace(spec.task_template, container_spec=container)
    world.create(replace(spec, task_template=template), extensions=ONE)
    world.settle()
    assert [mount.source for mount in database.job.spec.task_template.container.mounts] == [expected]
