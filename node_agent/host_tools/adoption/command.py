"""`shoald adopt`, the implementation behind `shoal swarm adopt`.

These commands are part of `shoald` because they modify the host's engine and files, which requires root and
the daemon's settings. `adopt host` is invoked on the other hosts over SSH.
"""

import importlib
import sys
from collections.abc import Mapping
from typing import Any

import click
import msgspec

from node_agent.config import Config
from node_agent.host_tools.adoption.steps import STEPS, load_step
from node_agent.host_tools.errors import fail
from shoal_common.api.errors import ShoalError

COMMANDS: Mapping[str, str] = {
    "plan": "node_agent.host_tools.adoption.plan_command:plan",
    "save": "node_agent.host_tools.adoption.save_command:save",
    "inspect": "node_agent.host_tools.adoption.save_command:inspect",
    "run": "node_agent.host_tools.adoption.run_command:run",
    "undo": "node_agent.host_tools.adoption.undo_command:undo",
    "finish": "node_agent.host_tools.adoption.undo_command:finish",
}
"""Maps each command name to `module:function`, in workflow order."""

RESUMABLE_COMMANDS = ("run", "undo", "finish")
"""Commands that must be rerun after an interruption."""


class AdoptGroup(click.Group):
    """Command group that imports subcommands lazily, and reports errors in one line with exit status 1."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002 - click's signature
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return super().get_command(ctx, cmd_name)
        module, _, command = COMMANDS[cmd_name].partition(":")
        click_command: click.Command = getattr(importlib.import_module(module), command)
        return click_command

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except ShoalError as error:
            fail(error)
        except KeyboardInterrupt:
            if ctx.invoked_subcommand not in RESUMABLE_COMMANDS:
                raise
            fail(f"interrupted. Run `shoal swarm adopt {ctx.invoked_subcommand}` again to resume")


@click.group("adopt", cls=AdoptGroup)
def adopt() -> None:
    """Migrate this host's Docker swarm to Shoal without restarting tasks."""


@adopt.command("host", hidden=True)
@click.argument("name", metavar="STEP")
@click.pass_obj
def host(config: Config, name: str) -> None:
    """Run one migration step on this host, with JSON input on stdin."""
    handler = load_step(name)
    if handler is None:
        fail(
            f"unknown step {name!r} (valid steps: {', '.join(STEPS)}). Check that both hosts run the same "
            "version of Shoal"
        )
    # Allow empty input, for steps that are run manually.
    result = handler(config, msgspec.json.decode(sys.stdin.buffer.read() or b"{}", type=dict[str, Any]))
    sys.stdout.buffer.write(msgspec.json.encode(result))
