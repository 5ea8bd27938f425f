"""Detecting task exits while the engine is down or hung, and recovering from external removals."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedSecret, AssignedTask
from shoal_common.api.reports import TaskStatus
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.specs import ContainerSpec, RestartPolicy
from shoal_common.api.states import TaskState
from testkit.assertions import GoldenTable
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage
from worker.tasks.status_messages import EXIT_CODE_UNKNOWN_ERROR

AWAY = pytest.mark.parametrize("away", ["gone", "hanging"])


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path)


def container(stage: Stage, task_id: str = "t1") -> str:
    found = stage.engine.container_of(task_id)
    assert found is not None
    return found.id


def content(path: str) -> str:
    return Path(path).read_text()


def leave(stage: Stage, away: str) -> None:
    (stage.engine.die if away == "gone" else stage.engine.hold)()


def come_back(stage: Stage) -> None:
    stage.engine.revive()
    stage.engine.go_on()


def told(stage: Stage) -> list[TaskStatus]:
    return [status for task_id, status in stage.told if task_id == "t1"]


@AWAY
async def test_exited_task_is_deregistered_and_fails_while_the_engine_is_unavailable(
    stage: Stage, away: str
) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned(connected=True))
        leave(stage, away)
        await stage.clock.advance(1)
        stage.engine.exit(container(stage), 137)
        await stage.clock.advance(0.1)
        assert (stage.last("t1").state, stage.last("t1").ready) == (TaskState.RUNNING, False)
        assert "withdraw t1" in daemon.sandbox.calls
        await stage.clock.advance(6)
        assert (stage.last("t1").state, stage.last("t1").rejected) == (TaskState.FAILED, True)
        assert stage.last("t1").err == EXIT_CODE_UNKNOWN_ERROR
        assert "remove t1" in daemon.sandbox.calls, "its address may be another's by now"


@AWAY
@pytest.mark.parametrize("code", [3, 0])
async def test_exit_code_is_reported_when_the_engine_recovers(stage: Stage, away: str, code: int) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned())
        leave(stage, away)
        stage.engine.exit(container(stage), code)
        await stage.clock.advance(60)
        come_back(stage)
        await stage.clock.advance(10)
    status = stage.last("t1")
    assert (status.state, status.container and status.container.exit_code) == (TaskState.FAILED, code)
    GoldenTable("task_failures").check(f"late exit code {code}", status.err)
    assert [one.state for one in told(stage)].count(TaskState.FAILED) == 2


@AWAY
@pytest.mark.parametrize(
    "task",
    [
        assigned(desired=TaskState.COMPLETE),
        replace(
            assigned(), spec=replace(assigned().spec, restart_policy=RestartPolicy(condition="on-failure"))
        ),
    ],
    ids=["a job", "restarted on failure only"],
)
async def test_task_that_may_have_completed_waits_for_its_exit_code(
    stage: Stage, away: str, task: AssignedTask
) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(task)
        leave(stage, away)
        stage.engine.exit(container(stage), 0)
        await stage.clock.advance(60)
        assert (stage.last("t1").state, stage.last("t1").ready) == (TaskState.RUNNING, False)
        assert stage.last("t1").err == EXIT_CODE_UNKNOWN_ERROR
        come_back(stage)
        await stage.clock.advance(10)
    assert (stage.last("t1").state, stage.last("t1").err) == (TaskState.COMPLETE, "")


async def test_exit_is_reported_once_with_its_code_if_the_engine_is_responsive(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned())
        stage.engine.exit(container(stage), 3)
        await stage.clock.advance(1)
    assert [(one.state, one.err) for one in told(stage)][-2:] == [
        (TaskState.RUNNING, ""),
        (TaskState.FAILED, "task: non-zero exit (3)"),
    ]


@AWAY
async def test_restarted_daemon_detects_an_exit_while_the_engine_is_unavailable(
    stage: Stage, away: str
) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned("t1"), assigned("t2"))
    leave(stage, away)
    stage.engine.exit(container(stage), 137)
    async with stage.daemon() as daemon:
        await daemon.complete(assigned("t1"), assigned("t2"), settle=10)
        assert (stage.last("t1").state, stage.last("t2").state) == (TaskState.FAILED, TaskState.RUNNING)
        come_back(stage)
        await stage.clock.advance(20)
        assert daemon.worker.live_tasks == ("t2",)
    assert stage.engine.calls.count("start web.1.t2") == 1


async def test_stopping_task_that_exits_is_shut_down_although_the_engine_hangs(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(ignores_term=True))
    async with stage.daemon() as daemon:
        await daemon.complete(assigned())
        stage.engine.hold()
        await daemon.step(assigned(desired=TaskState.SHUTDOWN))
        assert stage.last("t1").state is TaskState.RUNNING
        stage.engine.exit(container(stage), 0)
        await stage.clock.advance(20)
    assert stage.last("t1").state is TaskState.SHUTDOWN


async def test_hung_engine_is_marked_unreachable_until_it_recovers(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned())
        assert daemon.worker.engine_reachable.value
        stage.engine.hold()
        await stage.clock.advance(16)
        assert daemon.worker.engine_reachable.value is False
        stage.engine.go_on()
        await stage.clock.advance(20)
        assert daemon.worker.engine_reachable.value
    assert stage.states("t1")[-1] == "running"


# -- what others take away -----------------------------------------------------------------------------------
async def test_unstarted_container_is_recreated_after_each_external_removal(
    stage: Stage,
) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned(desired=TaskState.READY))
        for _ in range(5):
            stage.engine.remove_externally(container(stage))
            await stage.clock.advance(1)
        await daemon.step(assigned())
    assert stage.states("t1")[-1] == "running"
    assert "failed" not in stage.states("t1")


@pytest.mark.root
async def test_recreated_container_has_its_secrets(stage: Stage) -> None:
    reference = SecretReference(secret_id="x1", secret_name="db", file=FileTarget(name="pw", mode=0o400))
    spec = ContainerSpec(image="app", secrets=(reference,))
    async with stage.daemon() as daemon:
        await daemon.complete(
            assigned(desired=TaskState.READY, spec=spec),
            secrets=[AssignedSecret(id="x1", version=1, name="db", data=b"hush")],
        )
        stage.engine.remove_externally(container(stage))
        await daemon.step(assigned(spec=spec))
        (path, _, _), *_ = stage.engine.plan_of(container(stage)).files
        assert content(path) == "hush"
    assert stage.states("t1")[-1] == "running"


async def test_image_removed_with_the_container_is_pulled_again(stage: Stage) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned(desired=TaskState.READY))
        stage.engine.images.clear()
        stage.engine.registry.add("app")
        stage.engine.remove_externally(container(stage))
        await daemon.step(assigned())
    assert stage.states("t1")[-1] == "running"


@pytest.mark.parametrize(("times", "state"), [(1, "running"), (3, "running"), (4, "failed")])
async def test_network_removed_before_the_start_is_recreated_a_limited_number_of_times(
    stage: Stage, times: int, state: str
) -> None:
    async with stage.daemon() as daemon:
        stage.engine.taken = ["shoal-net1"] * times
        await daemon.complete(assigned(connected=True), settle=5)
        assert stage.states("t1")[-1] == state
        assert daemon.sandbox.calls.count("repair") == times


@pytest.mark.parametrize(("code", "state"), [(0, TaskState.COMPLETE), (3, TaskState.FAILED)])
async def test_container_removed_right_after_its_exit_keeps_its_exit_code(
    stage: Stage, code: int, state: TaskState
) -> None:
    async with stage.daemon() as daemon:
        await daemon.complete(assigned(desired=TaskState.COMPLETE))
        ended = container(stage)
        stage.engine.exit(ended, code)
        stage.engine.remove_externally(ended)
        await stage.clock.advance(5)
    assert (stage.last("t1").state, stage.last("t1").container and stage.last("t1").container.exit_code) == (
        state,
        code,
    )


@pytest.mark.parametrize(
    ("words", "refused"),
    [
        (
            (
                "driver failed programming external connectivity on endpoint web: Bind for 0.0.0.0:80 "
                "failed: "
                "port is already allocated"
            ),
            True,
        ),
        (
            (
                'error gathering device information while adding custom device "/dev/fuse": no such file or '
                "directory"
            ),
            True,
        ),
        (
            "error while mounting volume '/v': failed to mount local volume: mount :/x:/v: no such device",
            True,
        ),
        (
            (
                'runc create failed: unable to start container process: exec: "serve": executable file not '
                "found in $PATH"
            ),
            False,
        ),
        ("unable to find user web: no matching entries in passwd file", False),
    ],
)
async def test_only_node_specific_start_errors_count_as_rejections(
    tmp_path: Path, words: str, refused: bool
) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(start_error=words))
    async with stage.daemon() as daemon:
        await daemon.complete(assigned())
    assert (stage.last("t1").state, stage.last("t1").rejected) == (TaskState.FAILED, refused)
