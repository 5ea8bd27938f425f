"""There is one way to ask a question, and --yes answers it in every command that can ask."""

import re
from io import BytesIO, StringIO

import pytest

from shoal.cli.cmdutil.prune import FORCE, confirm
from shoal.cli.confirmations import confirm_one_off
from shoal.cli.framework.command import Command
from shoal.cli.prompts import YES, confirm_destructive_action
from shoal.cli.services.shared_volumes import confirm_volume_sharing
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import parse_args
from shoal.deploy.plan import UNREACHABLE_DATA, Confirmation, Plan
from testkit.inventory.call_graph import MODULES, find_reachable
from testkit.inventory.command_tree import iter_commands

COMMANDS = dict(iter_commands())
READS_A_VALUE = {
    "shoal.cli.commands.images.login",
    "shoal.cli.commands.cluster.swarm",
    "shoal.cli.confirmations",
}
"""These ask for a username, an unlock key and a node."""


class Screen(StringIO):
    def isatty(self):
        return True


class Keyboard(BytesIO):
    def isatty(self):
        return True


def run(handler, *args, terminal, typed=b""):
    """Run `handler` as a command, in a copy of the session as `up` does. Return what it printed."""
    out, stdin = (Screen(), Keyboard(typed)) if terminal else (StringIO(), BytesIO(typed))

    def call(session, parsed):
        handler(session.clone(out=out, err=out, stdin=stdin), parsed)

    session = Session(host=None, tls=None, env={}, config_dir="")
    Command("test", call, help="", flags=(FORCE, YES)).run(session, "shoal test", args)
    return out.getvalue()


def prune(session, parsed):
    confirm(session, parsed, "volume", "This will remove all volumes.")


def destroy(session, _):
    confirm_destructive_action(session, "This deletes the data", "Continue?")


@pytest.mark.slow
def test_exactly_the_commands_that_can_ask_accept_yes():
    asking = {
        path for path, command in COMMANDS.items() if ("shoal.cli.prompts", "ask") in find_reachable(command)
    }
    accepting = {path for path, command in COMMANDS.items() if any(f.name == "yes" for f in command.flags)}
    assert asking == accepting
    assert {"up", "system prune", "volume restore", "plugin install", "node add"} <= asking
    for path in asking:
        for spelling in ("--yes", "-y"):
            flags = parse_args([spelling], COMMANDS[path].flags).flags
            assert [*flags.names()] == ["yes"], f"{path} {spelling} must set nothing else, such as --force"


def test_only_one_module_reads_an_answer():
    pattern = re.compile(r"stdin\.readline|(?<![\w.])input\(")
    readers = {module for module, path in MODULES.items() if pattern.search(path.read_text())}
    assert readers - READS_A_VALUE == {"shoal.cli.prompts"}


@pytest.mark.parametrize("terminal", [True, False])
@pytest.mark.parametrize("handler", [prune, destroy, lambda session, _: confirm_volume_sharing(session)])
def test_yes_answers_without_asking(handler, terminal):
    assert not run(handler, "--yes", terminal=terminal, typed=b"n\n")


@pytest.mark.parametrize("handler", [prune, destroy])
@pytest.mark.parametrize("args", [(), ("--yes=false",)])
def test_refusal_names_yes_only_without_a_terminal(handler, args):
    with pytest.raises(CliError, match="use --yes"):
        run(handler, *args, terminal=False)
    with pytest.raises(CliError) as declined:
        run(handler, *args, terminal=True, typed=b"\n")
    assert "--yes" not in declined.value.message


def test_docker_prompts_still_take_force_or_a_piped_answer():
    assert not run(prune, "--force", terminal=False)
    assert "[y/N]" in run(prune, terminal=False, typed=b"y\n")


def test_force_answers_no_other_prompt():
    with pytest.raises(CliError, match="use --yes"):
        run(destroy, "--force", terminal=False, typed=b"y\n")


@pytest.mark.parametrize("terminal", [True, False])
def test_yes_does_not_run_a_one_off_command_on_empty_data(terminal):
    plan = Plan(stack="shop", confirmations=(Confirmation(code=UNREACHABLE_DATA, message="w1 is down"),))

    def one_off(session, _):
        confirm_one_off(session, plan)

    with pytest.raises(CliError, match="--yes does not confirm this"):
        run(one_off, "--yes", terminal=terminal, typed=b"y\n")
    assert "w1 is down" in run(one_off, terminal=True, typed=b"y\n")
