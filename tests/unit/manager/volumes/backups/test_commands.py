"""A dump that fails anywhere in a pipe fails, in every shell that images have."""

import shutil
import subprocess
from pathlib import Path

import pytest

from manager.volumes.backups.commands import build_dump_command, build_load_command
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("backup_messages")
FAILS, WORKS = ("CMD-SHELL", "false | cat"), ("CMD-SHELL", 'echo "it\'s | here" | cat')


@pytest.fixture(params=["bash", "busybox", "dash with bash", "dash"])
def image(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[str, Path]:
    """The shell that `sh` is, and the folder with it and all other programs."""
    name, _, other = request.param.partition(" with ")
    for program, source in {"sh": name, "cat": "cat", "false": "false", "echo": "echo", other: other}.items():
        if program:
            if (found := shutil.which(source)) is None:
                pytest.skip(f"needs {source}")
            (tmp_path / program).symlink_to(found)
    return request.param, tmp_path


def run(command: tuple[str, ...], folder: Path, given: str = "") -> subprocess.CompletedProcess[str]:
    words = [word.replace("/bin/sh", str(folder / "sh")) for word in command]
    return subprocess.run(
        words, env={"PATH": str(folder)}, input=given, capture_output=True, text=True, check=False
    )


def test_the_first_part_of_a_pipe_counts(image: tuple[str, Path]) -> None:
    shell, folder = image
    assert run(build_dump_command(FAILS), folder).returncode == 1
    assert run(build_dump_command(("CMD", "/bin/sh", "-c", "false | cat")), folder).returncode == 1
    works = run(build_dump_command(WORKS), folder)
    loads = run(build_load_command(WORKS), folder)
    assert (loads.returncode, loads.stdout) == (0, "it's | here\n")
    if shell == "dash" and run(("/bin/sh", "-o", "pipefail"), folder).returncode:  # Debian 13's dash has it
        GOLDEN.check("pipe in a dump command", works.stderr)
    else:
        assert (works.returncode, works.stdout) == (0, "it's | here\n")


def test_a_command_without_a_pipe_runs_in_any_shell(image: tuple[str, Path]) -> None:
    _, folder = image
    assert run(build_dump_command(("CMD-SHELL", "false || echo 'a | b' $0")), folder).stdout.startswith(
        "a | b "
    )
    assert build_dump_command(("CMD", "pg_dumpall", "|")) == ("pg_dumpall", "|")


@pytest.mark.parametrize(
    ("left", "is_whole"),
    [("", True), ("\0" * 1024, True), ("\0\0end", False), ("\n", False), ("insert\n" * 50_000, False)],
    ids=["nothing", "padding", "the end", "an empty line", "most"],
)
def test_only_padding_of_a_dump_may_be_left(image: tuple[str, Path], left: str, *, is_whole: bool) -> None:
    _, folder = image
    loads = run(build_load_command(("CMD-SHELL", "read -r line; echo $line")), folder, given=f"first\n{left}")
    assert (loads.returncode, loads.stdout) == (0 if is_whole else 1, "first\n")
    GOLDEN.check("dump fully read" if is_whole else "dump not fully read", loads.stderr)
    assert run(build_load_command(("CMD-SHELL", "exit 3")), folder, given=left).returncode == 3
