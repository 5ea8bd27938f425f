"""What runs unseen by containerd is ended by the program that made it, also if several are installed."""

from pathlib import Path

import pytest

from testkit.assertions import raises_code
from worker.engines.containerd.orphans import OrphanReaper, run_host_command
from worker.interfaces import EngineError


def program(folder: Path, name: str, script: str) -> str:
    (folder / name).write_text(f"#!/bin/sh\n{script}\n")
    (folder / name).chmod(0o755)
    return str(folder / name)


@pytest.fixture
def left(tmp_path: Path) -> Path:
    """What the runtime knows of a container."""
    state = tmp_path / "runc" / "shoal" / "c1"
    state.mkdir(parents=True)
    return state


async def test_it_is_ended_by_whichever_made_it(tmp_path: Path, left: Path) -> None:
    others, own = program(tmp_path, "others", "exit 1"), program(tmp_path, "own", f"rmdir {left}")
    leftovers = OrphanReaper(
        tmp_path / "runc", "shoal", runtime_binaries=(others, str(tmp_path / "none"), own)
    )
    await leftovers.reap("c1")
    assert not leftovers.list_runc_containers()


@pytest.mark.usefixtures("left")
async def test_one_that_cannot_be_ended_is_told_in_the_words_of_who_tried(tmp_path: Path) -> None:
    busy = program(tmp_path, "busy", "echo device or resource busy; exit 1")
    with pytest.raises(EngineError, match="resource busy"):
        await OrphanReaper(tmp_path / "runc", "shoal", runtime_binaries=(busy, str(tmp_path / "none"))).reap(
            "c1"
        )


@pytest.mark.usefixtures("left")
async def test_nobody_to_end_it_is_said_too(tmp_path: Path) -> None:
    with raises_code(EngineError, "program_not_installed"):
        await OrphanReaper(tmp_path / "runc", "shoal", runtime_binaries=(str(tmp_path / "none"),)).reap("c1")


async def test_a_program_that_is_not_here_is_named(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))  # an unreadable directory in PATH causes another error
    with raises_code(EngineError, "program_not_installed"):
        await run_host_command("nonesuch", "-f")
