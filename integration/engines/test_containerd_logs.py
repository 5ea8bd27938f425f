"""No last line is lost, and none comes twice, if any process is killed while a program writes; and no program
waits for us.
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import LogRange
from shoal_common.api.specs import LogDriver
from testkit.cluster_rig import REPOSITORY
from testkit.waits import WAIT_TIMEOUT, eventually
from worker.engines.containerd.logs.task_logs import TaskLogs
from worker.interfaces import LogLine

SPEAKS = """
import sys
count, part = map(int, sys.argv[1:])
for number in range(count):
    if number % part == 0:
        sys.stdin.readline()
    sys.stdout.write(f"word {number}\\n")
    if number % 10 == 0:
        sys.stdout.flush()
        sys.stderr.write(f"error {number}\\n")
sys.stdout.write("last word")
"""
DAEMON = """
import asyncio, sys
from pathlib import Path
from shoal_common.aio.clock import SystemClock
from worker.engines.containerd.logs.task_logs import TaskLogs
async def main():
    logs = TaskLogs(logs_dir=Path(sys.argv[1]) / "logs", runtime_dir=Path(sys.argv[1]) / "run", clock=SystemClock())
    print(*await logs.open("web", terminal=False), flush=True)
    await logs.run()
asyncio.run(main())
"""


def logs_in(folder: Path) -> TaskLogs:
    return TaskLogs(logs_dir=folder / "logs", runtime_dir=folder / "run", clock=SystemClock())


@pytest.fixture
async def logs(tmp_path: Path) -> AsyncIterator[TaskLogs]:
    logs = logs_in(tmp_path)
    yield logs
    await logs.stop()


def speak(
    pipes: tuple[str, str], count: int, *, part: int = 1_000_000, told: int = subprocess.DEVNULL
) -> subprocess.Popen[bytes]:
    """A program whose output goes into the pipes, as a container's does.

    It waits for a line of input before each part.
    """
    command = (sys.executable, "-c", SPEAKS, str(count), str(part))
    with open(pipes[0], "wb") as stdout, open(pipes[1], "wb") as stderr:
        return subprocess.Popen(command, stdin=told, stdout=stdout, stderr=stderr)


async def kill_helper(folder: Path) -> None:
    os.kill(await eventually(lambda: helper_pid(folder), what="there is a helper"), signal.SIGKILL)


async def helper_pid(folder: Path) -> int:
    """0 between two."""
    asked = str(folder / "run" / "logs.sock").encode()
    for process in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = process.read_bytes().split(b"\0")
        except OSError:
            continue
        if asked in words and b"worker.engines.containerd.logs" in words:
            return int(process.parent.name)
    return 0


async def is_larger(folder: Path, before: int) -> bool:
    return size(folder) > before


def size(folder: Path) -> int:
    """Of the log by now."""
    return sum(path.stat().st_size for path in (folder / "logs" / "web").glob("*.log"))


async def wait_end(program: subprocess.Popen[bytes]) -> None:
    assert await asyncio.to_thread(program.wait, WAIT_TIMEOUT) == 0


async def read(logs: TaskLogs, *, follow: bool = False, tail: int = -1) -> list[LogLine]:
    log = logs.read_lines("web", LogRange(follow=follow, tail=tail))
    return [line async for lines in log for line in lines]


def said(lines: list[LogLine], source: int) -> list[bytes]:
    return [line.line for line in lines if line.source == source]


def expect_all(lines: list[LogLine], count: int) -> None:
    assert said(lines, 1) == [*(b"word %d\n" % number for number in range(count)), b"last word"]
    assert said(lines, 2) == [b"error %d\n" % number for number in range(0, count, 10)]


async def test_every_word_comes_once_though_the_helper_is_killed_again_and_again(
    logs: TaskLogs, tmp_path: Path
) -> None:
    count, part = 300_000, 50_000
    async with background(logs.run):
        pipes = await logs.open("web", terminal=False)
        program = speak(pipes, count, part=part, told=subprocess.PIPE)
        assert program.stdin is not None
        for _ in range(0, count, part):
            before = size(tmp_path)
            program.stdin.write(b"\n")
            program.stdin.flush()
            await eventually(lambda: is_larger(tmp_path, before), what="the log grows", every=0.001)  # noqa: B023
            await kill_helper(tmp_path)
        program.stdin.close()
        await wait_end(program)
        await logs.finish("web")
    expect_all(await read(logs), count)


async def test_what_a_program_says_and_ends_with_while_there_is_no_helper_is_kept(
    logs: TaskLogs, tmp_path: Path
) -> None:
    pipes = await logs.open("web", terminal=False)
    await kill_helper(tmp_path)
    await wait_end(speak(pipes, 20_000))
    await logs.finish("web")
    expect_all(await read(logs), 20_000)


async def test_the_daemon_may_be_killed_and_the_next_one_goes_on(logs: TaskLogs, tmp_path: Path) -> None:
    daemon = subprocess.Popen(
        (sys.executable, "-c", DAEMON, str(tmp_path)), stdout=subprocess.PIPE, cwd=REPOSITORY
    )
    assert daemon.stdout is not None
    stdout, stderr = (await asyncio.to_thread(daemon.stdout.readline)).decode().split()
    program = speak((stdout, stderr), 100_000)
    daemon.kill()
    daemon.wait()
    daemon.stdout.close()
    await wait_end(program)
    async with background(logs.run):
        await logs.finish("web")
    expect_all(await read(logs), 100_000)


async def test_a_reader_follows_to_the_last_word(logs: TaskLogs) -> None:
    pipes = await logs.open("web", terminal=False)
    async with asyncio.timeout(WAIT_TIMEOUT), asyncio.TaskGroup() as group:
        reader = group.create_task(read(logs, follow=True))
        await wait_end(speak(pipes, 1000))
        await logs.finish("web")
    expect_all(reader.result(), 1000)
    assert [line.line for line in await read(logs, tail=1)] == [b"last word"]
    await logs.remove("web")
    assert await read(logs) == []


async def test_a_terminal_has_one_pipe_and_no_log_none(logs: TaskLogs) -> None:
    stdout, stderr = await logs.open("web", terminal=True)
    assert (Path(stdout).is_fifo(), stderr) == (True, "")
    assert await logs.open("quiet", terminal=False, driver=LogDriver(name="none")) == ("", "")
