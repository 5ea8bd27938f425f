"""A command that cannot be ended from here, as on an engine of another host, is not started a second time
beside itself.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from shoal_common.aio.clock import SystemClock
from testkit.assertions import raises_code
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.commands import ExecRunner
from worker.interfaces import EngineError


class FarEngine:
    """Its commands end when the test says so, and their processes are not to be seen."""

    def __init__(self) -> None:
        self.started = 0
        self.running = True
        self.has_started = asyncio.Event()

    async def answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode().splitlines()
        length = next(
            (int(line.partition(":")[2]) for line in head if line.lower().startswith("content-length")), 0
        )
        await reader.readexactly(length)
        path = head[0].split()[1]
        if path.endswith("/start"):
            self.started += 1
            self.has_started.set()
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n")
            while self.running and not reader.at_eof():
                await reader.read(1)
        else:
            body = json.dumps(
                {
                    "ApiVersion": "1.41",
                    "Id": "e1",
                    "Running": self.running,
                    "Pid": 0 if self.running else 7,
                    "ExitCode": 0,
                }
            )
            writer.write(f"HTTP/1.1 200 OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        writer.close()


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[tuple[FarEngine, ExecRunner]]:
    far = FarEngine()
    link = EngineClient(parse_engine_address(f"unix://{tmp_path}/s"))
    async with await asyncio.start_unix_server(far.answer, tmp_path / "s"):
        yield far, ExecRunner(link, SystemClock(), kill_timeout=0.2)
        link.close()


async def test_it_is_refused_until_it_has_ended(engine: tuple[FarEngine, ExecRunner]) -> None:
    far, commands = engine
    first = asyncio.ensure_future(commands.run("c1", ("check",)))
    await far.has_started.wait()
    first.cancel()
    await asyncio.wait([first])
    with raises_code(EngineError, "command_still_running"):
        await commands.run("c1", ("check",))
    assert far.started == 1
    far.running = False
    assert (await commands.run("c1", ("check",))).exit_code == 0
    assert far.started == 2
