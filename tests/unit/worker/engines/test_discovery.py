"""Which engine a node uses, and that it keeps to it."""

import asyncio
from pathlib import Path
from random import Random

from shoal_common.aio.clock import ManualClock
from worker.engines.discovery import EngineConfig, choose_engine, hold_engine_lock
from worker.engines.docker.responses import EngineApiError, EngineDown
from worker.engines.launcher import EngineLauncher
from worker.interfaces import EngineInfo

CLOCK = ManualClock()


async def test_a_choice_that_a_full_disk_cut_off_is_made_again(tmp_path: Path) -> None:
    """An empty file was taken for an address: the daemon did not start any more, also once there was room."""
    config = EngineConfig(state=tmp_path, runtime=tmp_path, default_sockets=())
    launcher = EngineLauncher(state=tmp_path, runtime=tmp_path, clock=CLOCK, rng=Random(1), command=("true",))
    (tmp_path / "engine.address").touch()
    assert await choose_engine(config, launcher, clock=CLOCK) == launcher.address
    assert (tmp_path / "engine.address").read_text() == f"{launcher.address}\n"
    (tmp_path / "engine.address").write_text("unix:///run/other.sock\n")
    assert await choose_engine(config, launcher, clock=CLOCK) == "unix:///run/other.sock"


async def test_an_engine_that_is_waited_for_may_refuse_before_it_is_ready(tmp_path: Path) -> None:
    answers: list[EngineInfo | Exception] = [
        EngineDown("unix:///run/docker.sock", "connection refused"),
        EngineApiError(500, "failed to retrieve the server version of containerd"),
        EngineInfo(id="one"),
    ]

    async def look() -> EngineInfo:
        answer = answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer

    clock = ManualClock()
    async with (
        asyncio.timeout(10),
        hold_engine_lock(
            "unix:///run/docker.sock", look, state=tmp_path, lock_dir=tmp_path / "claims", clock=clock
        ),
    ):
        await clock.advance(10)
        assert not answers
        assert len(list((tmp_path / "claims").iterdir())) == 1
