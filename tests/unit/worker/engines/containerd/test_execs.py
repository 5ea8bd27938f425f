"""A program that a user runs in a container is like the container's own, except for the user's options."""

import asyncio
import os
from pathlib import Path

import pytest

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from tests.unit.worker.engines.containerd.memory_containerd import MemoryContainerd
from worker.engines.containerd import fifos
from worker.engines.containerd.bundle.users import User
from worker.engines.containerd.client import ContainerdClient
from worker.engines.containerd.execs import ExecRequest, ExecRunner, ExecStore, build_exec_spec
from worker.engines.containerd.messages import Any, Container
from worker.engines.containerd.orphans import OrphanReaper
from worker.engines.containerd.run_records import RunRecordStore
from worker.engines.containerd.tasks import TaskService
from worker.interfaces import EngineError, EngineUnavailable

OWN = {
    "args": ["nginx"],
    "env": ["PATH=/bin", "COLOUR=red"],
    "cwd": "/srv",
    "user": {"uid": 3, "gid": 3},
    "capabilities": {"bounding": ["CAP_KILL"]},
    "noNewPrivileges": True,
}
SH = ExecRequest(container_id="c1", command=("sh",))


def test_it_runs_as_the_containers_own_program() -> None:
    assert build_exec_spec(OWN, SH, host_capabilities=0) == {**OWN, "args": ["sh"], "terminal": False}


def test_it_has_what_was_asked() -> None:
    asked = ExecRequest(
        container_id="c1",
        command=("sh",),
        env=("COLOUR=blue",),
        working_dir="/tmp",
        user=User(uid=5, gid=6, groups=(6, 7)),
        terminal=True,
        size=(44, 133),
        privileged=True,
    )
    found = build_exec_spec(OWN, asked, host_capabilities=0b11)
    assert found["env"] == ["TERM=xterm", "PATH=/bin", "COLOUR=blue"]
    assert (found["cwd"], found["user"]) == ("/tmp", {"uid": 5, "gid": 6, "additionalGids": [6, 7]})
    assert found["consoleSize"] == {"height": 44, "width": 133}
    assert found["capabilities"]["effective"] == ["CAP_CHOWN", "CAP_DAC_OVERRIDE"]


async def test_a_pipe_is_read_to_its_end_and_who_writes_waits_for_room(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    reading = os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)
    writing = os.open(tmp_path / "pipe", os.O_WRONLY | os.O_NONBLOCK)
    much = os.urandom(1 << 20)

    async def say() -> None:
        await fifos.write(writing, much)
        os.close(writing)

    saying, heard = asyncio.create_task(say()), bytearray()
    while said := await fifos.read(reading):
        heard += said
    await saying
    os.close(reading)
    assert heard == much


@pytest.mark.parametrize("command", [("sh",), ("sh", "-c", "true")])
def test_a_terminal_of_the_containers_own_is_not_inherited(command: tuple[str, ...]) -> None:
    asked = ExecRequest(container_id="c1", command=command)
    assert build_exec_spec({**OWN, "terminal": True}, asked, host_capabilities=0)["terminal"] is False


async def test_one_whose_container_is_gone_has_failed_and_nobody_waits_for_it(tmp_path: Path) -> None:
    async def process_of(container_id: str) -> dict[str, object]:
        raise EngineError(f"No such container: {container_id}")

    link = ContainerdClient(tmp_path / "nobody.sock", namespace="test")
    tasks = TaskService(link, RunRecordStore(tmp_path), OrphanReaper(tmp_path, "test"), SystemClock())
    processes = ExecStore(
        link,
        tasks,
        tmp_path / "talks",
        generate_id=lambda: "e1",
        load_process_spec=process_of,
        log_event=lambda *_, **__: None,
    )
    async with background(processes.run):
        await asyncio.sleep(0)
        process = processes.create(SH)
        await processes.start(process, None)
        assert (process.start_error, process.exit_code, process.exited.is_set()) == (
            "No such container: c1",
            126,
            True,
        )
    await link.close()


async def test_a_host_that_has_no_room_for_one_has_refused_it_and_nothing_else_ends(tmp_path: Path) -> None:
    async def process_of(_: str) -> dict[str, object]:
        return OWN

    containerd = MemoryContainerd()
    tasks = TaskService(
        containerd.link, RunRecordStore(tmp_path), OrphanReaper(tmp_path, "test"), SystemClock()
    )
    folder = tmp_path / "talks"
    processes = ExecStore(
        containerd.link,
        tasks,
        folder,
        generate_id=lambda: "e1",
        load_process_spec=process_of,
        log_event=lambda *_, **__: None,
    )
    async with background(processes.run):
        await asyncio.sleep(0)
        folder.touch()  # no folder can be made there
        for _ in range(2):
            process = processes.create(SH)
            await processes.start(process, None)
            assert (process.exit_code, process.exited.is_set()) == (126, True)
            assert str(folder) in process.start_error


async def test_a_health_check_that_this_host_cannot_run_says_nothing_of_the_container(tmp_path: Path) -> None:
    containerd = MemoryContainerd()
    containerd.containers["c1"] = Container(id="c1", spec=Any(value=b'{"process": {"args": ["nginx"]}}'))
    tasks = TaskService(
        containerd.link, RunRecordStore(tmp_path), OrphanReaper(tmp_path, "test"), SystemClock()
    )
    (tmp_path / "execs").touch()
    execs = ExecRunner(
        containerd.link,
        tasks,
        tmp_path / "execs",
        SystemClock(),
        generate_name=lambda: "e1",
        log_event=lambda *_, **__: None,
    )
    with pytest.raises(EngineUnavailable, match="execs"):
        await execs.run("c1", ("true",))
