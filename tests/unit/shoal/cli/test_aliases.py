"""Renamed commands and flags accept both spellings."""

import shlex
from unittest.mock import MagicMock

import click
import pytest

from node_agent.main import main as shoald
from shoal.cli.commands.projects.up_options import build_up_options
from shoal.cli.framework.command import resolve_command
from shoal.cli.main import RootCommand
from shoal.client.flags.parser import parse_args
from shoal.client.flags.swarm import merge_swarm_flags
from shoal.client.services.extensions import build_headers_from_flags


def resolve(words):
    invocation = resolve_command(RootCommand(), "shoal", words)
    return invocation.command, parse_args(invocation.args, invocation.command.flags)


def volume_request(words):
    command, parsed = resolve(words)
    session = MagicMock()
    session.client.post.return_value = {}
    command.handler(session, parsed)
    return session.client.post.call_args_list


def service_headers(words):
    return build_headers_from_flags(resolve(words)[1].flags)


def swarm_spec(words):
    return merge_swarm_flags({}, resolve(words)[1].flags)


def up_options(words):
    return build_up_options(MagicMock(), MagicMock(), resolve(words)[1])


def daemon_call(words):
    command = shoald
    while isinstance(command, click.Group):
        command, words = command.get_command(click.Context(command), words[0]), words[1:]
    return command.callback, command.make_context(command.name, words).params


@pytest.mark.parametrize(
    ("build", "line", "old", "new", "expected"),
    [
        (volume_request, "volume {} -d data", "copy", "replicate", "/volumes/data/copy"),
        (volume_request, "volume {} data w1", "home", "set-primary", "/volumes/data/home"),
        (volume_request, "volume copy -d {} 2m data", "--take-over", "--failover-after", "'TakeOver': 120"),
        (up_options, "up {} w1", "--home", "--primary-node", "preferred_node='w1'"),
        (up_options, "project up {}=w1", "--home", "--primary-node", "preferred_node='w1'"),
        (service_headers, "service create {} web app", "--companion-of", "--sidecar-of", "X-Shoal-Extensions"),
        (service_headers, "service update {}=web app", "--companion-of", "--sidecar-of", "X-Shoal-Extensions"),
        (swarm_spec, "swarm init {} 10.0.0.1", "--web-balancers", "--web-trusted-proxies", "shoal.web-balancers"),
        (swarm_spec, "swarm update {}=", "--web-balancers", "--web-trusted-proxies", "shoal.web-balancers"),
        (swarm_spec, "swarm init {} client=a", "--sign-in-provider", "--oidc-provider", "shoal.sign-in-provider"),
        (swarm_spec, "swarm update {}=", "--sign-in-provider", "--oidc-provider", "shoal.sign-in-provider"),
        (daemon_call, "adopt plan {} rsh", "--way", "--remote-shell", "'remote_shell': 'rsh'"),
        (daemon_call, "adopt run {}=rsh", "--way", "--remote-shell", "'remote_shell': 'rsh'"),
        (daemon_call, "{} restore log1", "aside", "quarantine", "'name': 'log1'"),
    ],
)  # fmt: skip
def test_old_and_new_spellings_build_the_same_request(build, line, old, new, expected):
    request = build(shlex.split(line.format(new)))
    assert expected in repr(request)
    assert build(shlex.split(line.format(old))) == request
