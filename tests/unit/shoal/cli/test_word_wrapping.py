"""Prompts, warnings and errors break between words on a terminal, and nowhere else."""

import io
import sys

import pytest

from shoal.cli.main import _print_error
from shoal.cli.prompts import ask
from shoal.cli.session import Session
from shoal.cli.text_width import wrap_prose

SENTENCE = " ".join(["migration"] * 20)


@pytest.mark.parametrize("is_terminal", [True, False])
@pytest.mark.parametrize("show", [ask, Session.warn, lambda _, text: _print_error(text)])
def test_messages_are_wrapped_only_on_a_terminal(monkeypatch, tmp_path, show, is_terminal):
    stream = io.StringIO()
    stream.isatty = lambda: is_terminal
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys, "stderr", stream)
    show(Session(host=None, tls=None, env={}, config_dir=tmp_path, out=stream, stdin=io.BytesIO()), SENTENCE)
    assert stream.getvalue().split().count("migration") == 20
    assert (max(map(len, stream.getvalue().splitlines())) <= 80) == is_terminal


@pytest.mark.parametrize("template", ["{}", "    {}", "To undo that, run `{}` now", "To undo that: {}"])
def test_commands_stay_in_one_line(template):
    command = "shoal service update --mount-add type=volume,source=data,target=/data web"
    assert command in wrap_prose(template.format(command), 30)
