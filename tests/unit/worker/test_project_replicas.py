"""A node keeps the anonymous volumes of a project's replicas, and applies Compose's rules for health."""

import pytest
from msgspec.structs import replace

from shoal_common.api.services.exit_reasons import ENDED_BY_NODE
from shoal_common.api.specs import SECOND, STACK_LABEL, ContainerSpec, HealthConfig, Mount, RestartPolicy
from shoal_common.api.states import TaskState
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage

CHECK = HealthConfig(test=("CMD-SHELL", "pg_isready"))


def replica(task_id="t1", *, in_project=True, restart="none", anonymous_volumes=None, **container):
    task = assigned(task_id, spec=ContainerSpec(image="app", **container))
    return replace(
        task,
        spec=replace(task.spec, restart_policy=RestartPolicy(condition=restart)),
        service_labels={STACK_LABEL: "shop"},
        in_project=in_project,
        anonymous_volumes=anonymous_volumes or {},
    )


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path)
    stage.engine.declared_volumes["app"] = ["/data"]
    return stage


async def test_image_volumes_get_names_unless_something_is_mounted_there(stage):
    stage.engine.declared_volumes["app"] = ["/data", "/logs", "/tmp"]
    task = replica(
        anonymous_volumes={"/logs": "old", "/gone": "x"}, mounts=(Mount(type="tmpfs", target="/tmp"),)
    )
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        assert stage.last("t1").anonymous_volumes == {"/data": "web.1_data", "/logs": "old"}
        await daemon.step(gone=["t1"])
    assert set(stage.engine.volumes) == {"web.1_data", "old"}


@pytest.mark.parametrize(
    ("declared", "targets"), [([], {"/db"}), (["/logs"], {"/db", "/logs"}), (["/data"], {"/data"})]
)
async def test_a_database_gets_a_volume_if_its_image_declares_none_for_its_data(stage, declared, targets):
    stage.engine.declared_volumes["app"] = declared
    async with stage.daemon() as daemon:
        await daemon.complete(replace(replica(), data_path="/db"))
        assert stage.last("t1").anonymous_volumes.keys() == targets


@pytest.mark.parametrize(
    ("inherited", "is_empty", "waits"),
    [({"/old": "a"}, False, True), ({"/old": "a"}, True, False), ({"/old": "a", "/data": "b"}, False, False)],
    ids=["moved", "empty", "moved earlier"],
)
async def test_a_database_waits_instead_of_leaving_its_files_behind(stage, inherited, is_empty, waits):
    async def has_files(_name):
        return not is_empty

    stage.has_files = has_files
    task = replica(anonymous_volumes=inherited)
    async with stage.daemon() as daemon:
        await daemon.complete(replace(task, guarded_targets=(*inherited,)), settle=5)
        assert stage.last("t1").state is (TaskState.PREPARING if waits else TaskState.RUNNING)
        assert bool(stage.engine.containers()) != waits
        await daemon.complete(task, settle=5)
        assert (stage.last("t1").state, stage.last("t1").err) == (TaskState.RUNNING, "")


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_an_existing_container_is_adopted_before_its_end_is_reported(stage, has_crashed):
    async with stage.daemon() as daemon:
        await daemon.complete(replica(in_project=False))
    (name,) = stage.engine.volumes
    if has_crashed:
        stage.engine.exit(stage.engine.container_of("t1").id, 1)
    async with stage.daemon() as daemon:
        await stage.clock.advance(10)
        await daemon.complete(replica())
        assert stage.last("t1").state is (TaskState.FAILED if has_crashed else TaskState.RUNNING)
        assert stage.last("t1").anonymous_volumes == {"/data": name}
        assert all(status.anonymous_volumes for _, status in stage.told if status.state.is_terminal)
        await daemon.step(gone=["t1"])
    assert not stage.engine.containers()
    assert name in stage.engine.volumes


async def test_the_anonymous_volumes_of_a_stack_are_removed_with_the_container(stage):
    async with stage.daemon() as daemon:
        await daemon.complete(replica(in_project=False))
        await daemon.step(gone=["t1"])
    assert not stage.engine.volumes


@pytest.mark.parametrize(
    ("task", "exit_code", "state"),
    [
        (replica(healthcheck=CHECK), 0, TaskState.RUNNING),
        (replica(healthcheck=CHECK), 1, TaskState.STARTING),
        (replica(healthcheck=CHECK, in_project=False), 0, TaskState.STARTING),
        (replica(healthcheck=replace(CHECK, interval=2 * SECOND)), 0, TaskState.STARTING),
    ],
)
async def test_only_a_replica_with_a_long_interval_is_probed_early(stage, task, exit_code, state):
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True, answers=exit_code)
    async with stage.daemon() as daemon:
        await daemon.complete(task, settle=1.0)
        assert stage.last("t1").state is TaskState.STARTING
        await stage.clock.advance(20)
        assert stage.last("t1").state is state
    assert len(stage.engine.execs) < 25


async def run_until_first_probe(stage, daemon, task):
    await daemon.complete(task, settle=0)
    for _ in range(10):
        await stage.clock.advance(0.05)
        if stage.engine.execs:
            return
    pytest.fail("no probe within half a second")


async def test_a_replica_that_is_healthy_at_once_waits_only_for_the_confirming_probe(stage):
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True, answers=0)
    async with stage.daemon() as daemon:
        await run_until_first_probe(stage, daemon, replica(healthcheck=CHECK))
        await stage.clock.advance(1.2)
        assert stage.last("t1").state is TaskState.RUNNING
    assert len(stage.engine.execs) == 2


async def test_a_job_is_not_probed_early(stage):
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True, answers=0)
    async with stage.daemon() as daemon:
        await daemon.complete(replace(replica(healthcheck=CHECK), desired_state=TaskState.COMPLETE), settle=5)
    assert not stage.engine.execs


@pytest.mark.parametrize(
    ("answer", "seconds", "restart", "exit_code", "is_excused"),
    [
        (0, 0.5, "none", 143, True),  # `kill 1` succeeds
        (1, 0.15, "any", 1, True),
        (0, 4, "any", 0, True),  # a graceful shutdown outlasts the confirming probe
        (1, 7.1, "any", 1, False),  # between two failed probes
        (0, 4, "any", 1, False),
        (0, 20, "any", 143, False),
        (0, 0.5, "none", 0, False),  # finished work is never repeated
        (0, 0.5, "on-failure", 0, False),
        (0, 0.5, "none", 1, False),
    ],
)
async def test_an_exit_during_an_early_probe_does_not_count_and_ends_the_probes_of_that_version(
    stage, *, answer, seconds, restart, exit_code, is_excused
):
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True, answers=answer)
    async with stage.daemon() as daemon:
        first = replica(healthcheck=CHECK, restart=restart, hostname="web-1")
        await run_until_first_probe(stage, daemon, first)
        await stage.clock.advance(seconds)
        stage.engine.exit(stage.engine.container_of("t1").id, exit_code)
        await stage.clock.advance(1)
        assert stage.last("t1").state.is_terminal
        assert (stage.last("t1").end_cause == ENDED_BY_NODE) is is_excused

        same = replica("t2", healthcheck=CHECK, restart=restart, hostname="web-2")
        await daemon.complete(same, replica("t3", healthcheck=CHECK, env=("VERSION=2",)), settle=5)
    probed = {name.rpartition(".")[2] for name, _ in stage.engine.execs}
    assert probed == ({"t1", "t3"} if is_excused else {"t1", "t2", "t3"})


@pytest.mark.parametrize(("seconds", "delay"), [(3.5, 1), (7.5, 1), (30, 3), (100, 5)])
async def test_early_probes_are_a_tenth_of_the_elapsed_time_apart(stage, seconds, delay):
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True, answers=1)
    async with stage.daemon() as daemon:
        await daemon.complete(replica(healthcheck=CHECK), settle=seconds)
        before = len(stage.engine.execs)
        await stage.clock.advance(delay * 1.1)
        assert 1 <= len(stage.engine.execs) - before <= 2


@pytest.mark.parametrize(
    ("task", "was_healthy", "keeps_running"),
    [
        (replica(), True, True),
        (replica(restart="any"), False, True),
        (replica(restart="any"), True, False),
        (replica(in_project=False), False, False),
    ],
)
async def test_a_failing_health_check_never_leaves_a_project_without_its_service(
    stage, task, was_healthy, keeps_running
):
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True)
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        container_id = stage.engine.container_of("t1").id
        for health in ("healthy", "unhealthy")[not was_healthy :]:
            stage.engine.health(container_id, health, log="no curl")
            await stage.clock.advance(20)
        status = stage.last("t1")
        assert status.err == "unhealthy container: no curl"
        assert status.state is (TaskState.RUNNING if keeps_running else TaskState.FAILED)
        if keeps_running:
            assert not status.ready
            stage.engine.health(container_id, "healthy")
            await stage.clock.advance(1)
            assert (stage.last("t1").ready, stage.last("t1").err) == (True, "")


async def test_the_start_of_a_container_is_reported_before_it_is_healthy(stage):
    stage.engine.behave = lambda _: ContainerBehavior(has_health=True, answers=1)
    async with stage.daemon() as daemon:
        await daemon.complete(replica(healthcheck=CHECK), settle=1.5)
        assert stage.last("t1").state is TaskState.STARTING
        assert stage.last("t1").container.pid != 0
