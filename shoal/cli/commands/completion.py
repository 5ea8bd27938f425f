"""`shoal completion SHELL`: prints the tab completion script for a shell."""

from shoal.cli.framework.command import Command, CommandGroup
from shoal.cli.session import Session
from shoal.client.flags.parser import ParsedArguments
lazy from shoal.cli.framework.completion import generate_completion_script


def _make_shell_command(shell: str) -> Command:

    def act(session: Session, _: ParsedArguments) -> None:
        session.print_text(generate_completion_script(shell, "shoal"))

    return Command(
        shell, act, help=f"Generate the {shell} completion script, to be sourced from your shell profile"
    )


group = CommandGroup(
    "completion",
    {shell: _make_shell_command(shell) for shell in ("bash", "fish", "zsh")},
    help="Generate a shell completion script",
    scope="host",
)
