"""Shows the aliases of `shoald` commands in their help."""

import click

from node_agent.commands import COMMAND_ALIASES


class AliasedGroup(click.Group):
    """A `shoald` subcommand whose help lists its entries in `COMMAND_ALIASES`."""

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_help_text(ctx, formatter)
        names = [self.name, *(alias for alias, name in COMMAND_ALIASES.items() if name == self.name)]
        with formatter.section("Aliases"):
            formatter.write_text(", ".join(f"shoald {name}" for name in names))
