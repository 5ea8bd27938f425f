"""The promise: with any standard output and input, a command ends in one line and the right status."""

import io
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.cli.session import Session
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")

ROOT = Path(__file__).resolve().parents[4]
SHOAL = f"{shlex.quote(sys.executable)} -m shoal.cli.main"


def run(line: str, **env: str) -> tuple[int, str, str]:
    """In a shell, which can close a stream."""
    done = subprocess.run(
        ["bash", "-c", line],
        cwd=ROOT,
        capture_output=True,
        check=False,
        timeout=60,
        env={**os.environ, **env},
    )
    return done.returncode, done.stdout.decode(), done.stderr.decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "code", "case"),
    [
        (
            f"{SHOAL} service --help > /dev/full",
            1,
            "full stdout",
        ),
        (f"{SHOAL} service --help >&-", 1, "closed stdout"),
        (
            f"{shlex.quote(sys.executable)} -m node_agent.main --version > /dev/full",
            1,
            "full stdout of shoald",
        ),
        (f"{SHOAL} nope 2>&-", 1, ""),
        (f"{SHOAL} nope 2> /dev/full", 1, ""),
        (f"{SHOAL} service --help >&- 2>&-", 1, ""),
        (f"{SHOAL} secret create x - <&-", 1, "closed stdin for a secret"),
        (f"{SHOAL} network prune <&- > /dev/null", 1, "closed stdin at a prompt"),
        (f"set -o pipefail; (sleep 0.2; {SHOAL} service --help) | true", 141, ""),
        (f"set -o pipefail; (sleep 0.2; {SHOAL} nope 2>&1) | true", 1, ""),
    ],
)
def test_a_stream_that_takes_nothing_costs_one_line(line: str, code: int, case: str) -> None:
    status, out, err = run(line)
    assert (status, out, len(err.splitlines())) == (code, "", 1 if case else 0)
    if case:
        GOLDEN.check(f"streams: {case}", err)


def test_text_is_utf8_in_and_out_whatever_the_locale() -> None:
    ascii_only = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    assert run(f"{SHOAL} Grüße 2>&1 | head -1", **ascii_only)[1] == "shoal: unknown command: shoal Grüße\n"


def test_warning_reaches_a_pipe_before_the_command_ends(tmp_path: Path) -> None:
    pipe = io.BytesIO()
    session = Session(host=None, tls=None, env={}, config_dir=tmp_path, err=io.TextIOWrapper(pipe))
    session.warn("node n1 is down")
    assert pipe.getvalue() == b"node n1 is down\n"
