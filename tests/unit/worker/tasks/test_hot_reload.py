"""Hot reload replaces a running task's files, notifies its process, and reports the result."""

import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedSecret, AssignedTask
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.specs import ContainerSpec
from shoal_common.api.states import TaskState
from testkit.fakes.memory_engine import ContainerBehavior
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage

ONE, TWO = (
    AssignedSecret(id="x1", version=1, name="key", data=b"one"),
    AssignedSecret(id="x1.2", version=1, name="key", data=b"two"),
)


def having(secret: AssignedSecret, **fields: object) -> AssignedTask:
    reference = SecretReference(
        secret_id=secret.id, secret_name="key", file=FileTarget(name="key", mode=0o400)
    )
    return replace(assigned(spec=ContainerSpec(image="app", secrets=(reference,))), **fields)


@pytest.mark.root
async def test_reload_replaces_the_file_and_signals_the_running_task_once(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    told = having(TWO, files_version=9, reload_action=("SIGNAL", "SIGHUP"))
    async with stage.daemon() as daemon:
        await daemon.complete(having(ONE), secrets=[ONE])
        calls = len(stage.engine.calls)
        await daemon.complete(told, secrets=[TWO])
        assert (stage.swapped, stage.engine.calls[calls:]) == (
            ["/run/secrets/key"],
            [f"signal {told.name} SIGHUP"],
        )
        assert (tmp_path / "secrets/t1/0").read_bytes() == b"two"
    async with stage.daemon() as daemon:
        await daemon.complete(told, secrets=[TWO])
    assert (len(stage.engine.calls), len(stage.swapped)) == (calls + 1, 1)
    assert (stage.last("t1").state, stage.last("t1").files_version, stage.last("t1").files_error) == (
        TaskState.RUNNING,
        9,
        "",
    )


@pytest.mark.root
async def test_restarted_daemon_applies_a_pending_reload(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        await daemon.complete(having(ONE), secrets=[ONE])
    async with stage.daemon() as daemon:
        await daemon.complete(having(TWO, files_version=9), secrets=[TWO])
    assert (stage.swapped, stage.last("t1").files_version) == (["/run/secrets/key"], 9)


@pytest.mark.parametrize(
    ("behaviour", "error"),
    [
        (ContainerBehavior(), ""),
        (ContainerBehavior(answers=3), ".*'reload' .*3: not yet"),
        (
            ContainerBehavior(silent=True),
            ".*'reload' .*30 s.*",
        ),
    ],
)
@pytest.mark.root
async def test_result_of_the_reload_command_is_reported(
    tmp_path: Path, behaviour: ContainerBehavior, error: str
) -> None:
    stage = Stage(tmp_path, behave=lambda _: behaviour)
    async with stage.daemon() as daemon:
        await daemon.complete(having(ONE), secrets=[ONE])
        await daemon.complete(
            having(TWO, files_version=9, reload_action=("CMD-SHELL", "reload")), secrets=[TWO], settle=40.0
        )
    assert [command for _, command in stage.engine.execs] == [("/bin/sh", "-c", "reload")]
    assert stage.last("t1").files_version == 9
    assert re.fullmatch(error, stage.last("t1").files_error)


@pytest.mark.root
async def test_stopping_task_does_not_wait_for_the_reload_command(tmp_path: Path) -> None:
    stage = Stage(tmp_path, behave=lambda _: ContainerBehavior(silent=True))
    told = having(TWO, files_version=9, reload_action=("CMD", "reload"))
    async with stage.daemon() as daemon:
        await daemon.complete(having(ONE), secrets=[ONE])
        await daemon.complete(told, secrets=[TWO])
        await daemon.complete(replace(told, desired_state=TaskState.SHUTDOWN), secrets=[TWO])
    assert stage.last("t1").state is TaskState.SHUTDOWN
