"""Describes the commands of `shoal` and `shoald` in one format, for the man pages and the manual."""

import inspect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import click

from node_agent.main import main as shoald
from shoal.cli.framework.command import Command, CommandGroup
from shoal.cli.framework.examples import NOTES, format_examples
from shoal.cli.framework.usage import format_flag_help
from shoal.cli.main import GLOBAL_FLAGS, SECTIONS, RootCommand
from shoal.client.flags.parser import Flag


class OptionHelp(NamedTuple):
    """An option's names and value placeholder, its description, and the aliases that --help omits."""

    syntax: str
    description: str
    aliases: Sequence[str]


class CommandHelp(NamedTuple):
    """A command and its subcommands. `options` and `commands` are keyed by section title."""

    path: str
    summary: str
    description: str
    usage: str
    aliases: Sequence[str]
    options: Mapping[str, Sequence[OptionHelp]]
    commands: Mapping[str, Sequence[CommandHelp]]
    note: str = ""
    examples: str = ""
    """Like `note`, this is preformatted."""

    @property
    def name(self) -> str:
        return self.path.rpartition(" ")[2]

    @property
    def subcommands(self) -> list[CommandHelp]:
        return [command for section in self.commands.values() for command in section]

    def walk(self) -> Iterator[CommandHelp]:
        """Yield this command and, recursively, its subcommands."""
        yield self
        for command in self.subcommands:
            yield from command.walk()


def iter_commands(group: CommandGroup | None = None, prefix: str = "") -> Iterator[tuple[str, Command]]:
    """Yield every command of `shoal` with its path, such as "service restore"."""
    group = group or RootCommand()
    for name in group.entries:
        command = group.find(name)
        if isinstance(command, CommandGroup):
            yield from iter_commands(command, f"{prefix}{name} ")
        elif command is not None:
            yield f"{prefix}{name}", command


def describe_shoal() -> CommandHelp:
    root = RootCommand()
    return CommandHelp(
        path="shoal",
        summary=root.help,
        description=root.help,
        usage=root.format_usage("shoal"),
        aliases=(),
        options={"Global Options": _describe_flags(GLOBAL_FLAGS)},
        commands={
            title: [_describe_subcommand("shoal", root, name) for name in names]
            for title, names in SECTIONS.items()
        },
    )


def describe_shoald() -> CommandHelp:
    return _describe_click_command(click.Context(shoald, info_name="shoald", **shoald.context_settings))


def _describe_subcommand(parent_path: str, parent: CommandGroup, name: str) -> CommandHelp:
    path, entry, command = f"{parent_path} {name}", parent.entries[name], parent.find(name)
    assert command is not None
    flags = [flag for flag in command.flags if not flag.hidden]
    return CommandHelp(
        path=path,
        summary=entry.help,
        description=command.help,
        usage=command.format_usage(path),
        aliases=[f"{parent_path} {alias}" for alias in entry.aliases],
        options={
            group or "Options": _describe_flags(flag for flag in flags if flag.group == group)
            for group in sorted({flag.group for flag in flags})
        },
        commands={}
        if isinstance(command, Command)
        else {"Commands": [_describe_subcommand(path, command, child) for child in sorted(command.entries)]},
        note=NOTES.get(path.partition(" ")[2], ""),
        examples=format_examples(path.partition(" ")[2]),
    )


def _describe_flags(flags: Iterable[Flag]) -> list[OptionHelp]:
    return [
        OptionHelp(
            f"{flag.display_name} {flag.kind.metavar}".rstrip(),
            format_flag_help(flag),
            [f"--{alias}" for alias in flag.aliases],
        )
        for flag in sorted(flags, key=lambda flag: flag.name)
    ]


def _describe_click_command(context: click.Context) -> CommandHelp:
    command = context.command
    path = f"{context.parent.command_path} {context.info_name}" if context.parent else "shoald"
    subcommands = []
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            if (child := command.get_command(context, name)) and not child.hidden:
                subcommands.append(_describe_click_command(click.Context(child, context, name)))
    return CommandHelp(
        path=path,
        summary=command.get_short_help_str(200),
        description=inspect.cleandoc(command.help or ""),
        usage=" ".join([path, *command.collect_usage_pieces(context)]),
        aliases=[],
        options={
            "Options": [
                OptionHelp(*record, getattr(option, "aliases", ()))
                for option in command.get_params(context)
                if isinstance(option, click.Option) and (record := option.get_help_record(context))
            ]
        },
        commands={"Commands": subcommands} if subcommands else {},
    )
