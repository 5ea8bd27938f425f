"""After a move was interrupted, the user is told how to continue it."""

import click
import pytest
from click.testing import CliRunner

from node_agent.host_tools.adoption.command import AdoptGroup


class BrokenOff(AdoptGroup):
    """Ctrl-C is typed as soon as a command begins."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command:
        def command() -> None:
            raise KeyboardInterrupt

        return click.Command(cmd_name, callback=command)


@pytest.mark.parametrize("command", ["run", "undo", "finish"])
def test_what_is_broken_off_says_that_it_goes_on(command: str) -> None:
    done = CliRunner().invoke(BrokenOff("adopt"), [command])
    assert (done.exit_code, done.stderr.count("\n")) == (1, 1)
    assert f"`shoal swarm adopt {command}`" in done.stderr


def test_what_changes_nothing_just_ends() -> None:
    assert "shoal swarm adopt" not in CliRunner().invoke(BrokenOff("adopt"), ["plan"]).stderr
