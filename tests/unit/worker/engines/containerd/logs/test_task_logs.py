"""A reader who stops reading a log, at any moment, leaves no file open."""

import asyncio
import os
from contextlib import aclosing
from pathlib import Path

import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import LogRange
from worker.engines.containerd.logs.recorder import Recorder
from worker.engines.containerd.logs.segments import STDOUT, LogRotation
from worker.engines.containerd.logs.task_logs import TaskLogs


def write_log(folder: Path, segments: int) -> None:
    pipe, mouth = os.pipe()
    recorder = Recorder(folder, LogRotation(segment_bytes=10), now=lambda: 1)
    for number in range(segments):
        os.write(mouth, b"line %06d\n" % number)
        recorder.drain(pipe, STDOUT)
    recorder.close()
    for end in (pipe, mouth):
        os.close(end)


def open_logs(folder: Path) -> list[str]:
    links = (f"/proc/self/fd/{number}" for number in os.listdir("/proc/self/fd"))
    return [
        path
        for link in links
        if os.path.lexists(link) and (path := os.readlink(link)).startswith(str(folder))
    ]


@pytest.mark.slow
async def test_a_client_that_leaves_while_the_log_is_opened(tmp_path: Path) -> None:
    write_log(tmp_path / "logs" / "c1", 200)
    logs = TaskLogs(logs_dir=tmp_path / "logs", runtime_dir=tmp_path / "run", clock=ManualClock())

    async def read(tail: int) -> None:
        async with aclosing(logs.read_lines("c1", LogRange(follow=True, tail=tail))) as lines:
            async for _ in lines:
                pass

    for tail in (-1, 100):
        for steps in range(12):
            reading = asyncio.ensure_future(read(tail))
            for _ in range(steps):
                await asyncio.sleep(0)
            reading.cancel()
            await asyncio.wait([reading])
    await asyncio.get_running_loop().shutdown_default_executor()  # what its threads had begun is over
    assert open_logs(tmp_path) == []
