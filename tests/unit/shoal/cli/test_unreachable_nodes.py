"""Every command that waits or revokes access ends by naming the nodes that it couldn't reach."""

import io
from copy import copy

import pytest

from shoal.cli.session import Session
from shoal.client.connection.client import Client
from shoal.client.errors import ApiError, CliError, ConvergenceError, SilentExit, UsageError
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.client.waiting import Waiter
from testkit.assertions import GoldenTable
from testkit.inventory.command_tree import iter_commands

COMMANDS = dict(iter_commands())
GOLDEN = GoldenTable("unreachable_nodes")
ROUTE = "/shoal/unreachable-nodes"
ACCESS_GROUPS = ("team", "user", "secret", "config", "swarm", "node")
REVOKING_NOTHING = {
    *(f"team {name}" for name in ("create", "grant", "inspect", "ls")),
    *(f"user {name}" for name in ("cert", "credentials", "ls")),
    *(f"{kind} {name}" for kind in ("secret", "config") for name in ("create", "inspect", "ls", "versions")),
    *(f"swarm {name}" for name in ("adopt", "init", "join", "unlock")),
    *(f"node {name}" for name in ("forget-mount", "inspect", "ls", "promote", "ps")),
}


class Daemon:
    list = Client.list

    def __init__(self, responses):
        self._responses = responses

    def get(self, path, query=None, *, headers=None):
        if query == {"ping": "false"}:
            return [{"Name": "known"}]
        if isinstance(response := self._responses[path], Exception):
            raise response
        return response


def run(path, responses=None, *, flags=None, error=None, connects=True, waits=True):
    """Run a command with its handler replaced, and return its stderr."""

    def handle(session, _):
        session.has_connected = connects
        if waits:
            Waiter(session)
        session.print_line("result")
        if error:
            raise error

    command = copy(COMMANDS[path])
    command.handler = handle
    session = Session(host=None, tls=None, env={}, config_dir="", out=io.StringIO(), err=io.StringIO())
    session._client = Daemon(responses or {ROUTE: [{"ID": "n3", "Name": "m3"}]})
    raised = None
    try:
        command.execute(session, path, ParsedArguments(Flags(flags or {}), ("a",) * command.arity.minimum))
    except CliError as failure:
        raised = failure
    assert (raised, session.out.getvalue(), session.is_partial) == (error, "result\n", False)
    return session.err.getvalue()


def test_every_command_that_manages_access_is_classified():
    silent = {
        path
        for path, command in COMMANDS.items()
        if path.split()[0] in ACCESS_GROUPS and not (command.waits or command.revokes)
    }
    assert silent == REVOKING_NOTHING, "set `revokes` if the command can take access away"


def test_exactly_the_commands_that_wait_or_revoke_warn():
    for path, command in COMMANDS.items():
        assert ("m3" in run(path)) == bool(
            (command.waits and not command.waits_with) or command.revokes is True
        ), path
        if isinstance(command.revokes, str):
            assert command.revokes in {flag.name for flag in command.flags}, path
            assert "m3" in run(path, flags={command.revokes: True}), path


def test_only_a_command_that_has_waited_or_revokes_access_waits_for_a_ping():
    assert "known" in run("node update", waits=False)
    assert "m3" in run("user rm", waits=False)


def test_wording():
    warnings = {
        "one node": [{"Name": "m3"}],
        "several nodes": [{"Name": "w10"}, {"Name": "w2"}, {"Name": "m3"}],
        "no answer": ApiError(503, "the leader timed out", "leader_timeout"),
    }
    for name, response in warnings.items():
        GOLDEN.check(name, run("user rm", {ROUTE: response}).strip())


@pytest.mark.parametrize(
    "error", [ConvergenceError("timed out"), SilentExit(3), CliError("one of two failed")]
)
def test_failure_after_a_change_keeps_its_error_and_warns(error):
    assert "m3" in run("service update", error=error)


@pytest.mark.parametrize("error", [UsageError("unknown flag"), ApiError(404, "no such service")])
def test_refused_command_does_not_warn(error):
    assert run("service update", error=error) == ""


@pytest.mark.parametrize("response", [[], ApiError(401, "revoked"), ApiError(503, "left", "not_in_swarm")])
def test_nothing_is_printed_without_unreachable_nodes_or_a_cluster_to_ask(response):
    assert run("user revoke", {ROUTE: response}) == ""


def test_command_that_used_no_daemon_asks_none():
    assert run("cluster create", connects=False) == ""
