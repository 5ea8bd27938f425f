"""The message after Ctrl+C is wrapped at words on a terminal, and is one line elsewhere."""

import sys

import pytest

from shoal.cli import main
from shoal.client.errors import Interrupted

TEXT = "The deployment continues in the background. To follow it, run"
COMMAND = "`shoal stack status --wait guestbook`"


@pytest.mark.parametrize(
    ("is_terminal", "expected"), [(True, f"\n{TEXT}\n{COMMAND}\n"), (False, f"{TEXT} {COMMAND}\n")]
)
def test_message_is_wrapped_only_on_a_terminal(monkeypatch, capsys, is_terminal, expected):
    def run(_args):
        raise Interrupted(f"{TEXT} {COMMAND}")

    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(main, "run", run)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    assert main.run_and_report([]) == 130
    assert capsys.readouterr().err == expected
