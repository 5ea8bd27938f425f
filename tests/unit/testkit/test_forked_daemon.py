"""A forked `shoald` is not told apart from one that a new Python runs."""

import subprocess
import sys

import pytest

from testkit.forked_daemon import DAEMON, ROOT, run_forked


@pytest.mark.slow
def test_a_command_says_the_same_and_ends_the_same() -> None:
    for words in (("--validate", "--log-level", "warn"), ("--no-such-flag",), ("recover", "--help")):
        new = subprocess.run(
            (sys.executable, "-P", "-m", DAEMON, *words),
            cwd=ROOT,
            env={"PYTHONPATH": str(ROOT)},
            capture_output=True,
            check=False,
        )
        forked = run_forked(words, namespace=None)
        assert (forked.returncode, forked.stdout, forked.stderr) == (new.returncode, new.stdout, new.stderr)
