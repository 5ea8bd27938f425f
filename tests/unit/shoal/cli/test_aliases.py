"""Renamed commands accept both spellings."""

import shlex
from unittest.mock import MagicMock

import pytest

from shoal.cli.framework.command import resolve_command
from shoal.cli.main import RootCommand
from shoal.client.flags.parser import parse_args


def resolve(words):
    invocation = resolve_command(RootCommand(), "shoal", words)
    return invocation.command, parse_args(invocation.args, invocation.command.flags)


def volume_request(words):
    command, parsed = resolve(words)
    session = MagicMock()
    session.client.post.return_value = {}
    command.handler(session, parsed)
    return session.client.post.call_args_list


@pytest.mark.parametrize(
    ("build", "line", "old", "new", "expected"),
    [
        (volume_request, "volume {} -d data", "copy", "replicate", "/volumes/data/copy"),
        (volume_request, "volume {} data w1", "home", "set-primary", "/volumes/data/home"),
    ],
)  # fmt: skip
def test_old_and_new_spellings_build_the_same_request(build, line, old, new, expected):
    request = build(shlex.split(line.format(new)))
    assert expected in repr(request)
    assert build(shlex.split(line.format(old))) == request
