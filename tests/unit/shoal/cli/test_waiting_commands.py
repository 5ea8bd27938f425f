"""The client has one way to wait, and the command table says which commands use it."""

import ast

import pytest

from shoal.cli.framework.command import Command, Waits
from testkit.inventory.call_graph import MODULES, find_reachable, parse
from testkit.inventory.command_tree import iter_commands

WAITER = ("shoal.client.waiting", "Waiter")
VERDICTS = {("shoal.deploy.wait", "wait_for_services"), ("shoal.deploy.wait", "wait_for_deployment")}


def derive_waits(command: Command) -> Waits | None:
    reached = find_reachable(command)
    return Waits.SERVICES if reached & VERDICTS else Waits.OTHER if WAITER in reached else None


@pytest.mark.slow
def test_command_table_says_what_each_command_waits_for():
    commands = dict(iter_commands())
    wrong = {
        path: derived
        for path, command in commands.items()
        if (derived := derive_waits(command)) != command.waits
    }
    assert not wrong, "set `waits` of these commands as shown"
    assert commands["service restore"].waits is Waits.SERVICES
    assert commands["volume backup"].waits is Waits.OTHER


def test_only_the_waiting_module_sleeps():
    sleeping = {
        module
        for module, path in MODULES.items()
        if "sleep" in path.read_text()
        for node in ast.walk(parse(module))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("sleep")
    }
    assert sleeping == {WAITER[0]}
