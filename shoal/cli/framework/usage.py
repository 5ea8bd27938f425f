"""Help output for commands and command groups.

The layout follows the Docker CLI, except that descriptions wrap at the terminal width and commands with many
flags, such as `service create`, list them in sections.
"""

from collections.abc import Iterable, Mapping, Sequence
lazy import textwrap

from shoal.cli.output import get_terminal_width
from shoal.client.flags.parser import Flag
lazy from shoal.cli.framework.examples import NOTES, format_examples


def format_command_help(
    path: str, usage_line: str, text: str, *, aliases: Sequence[str], flags: Sequence[Flag]
) -> str:
    """Format a command's help: usage, description, examples, aliases and flags.

    Columns are aligned across all flag sections.
    """
    parts, name = [_wrap(f"Usage:  {usage_line}", indent=10), _wrap(text)], path.partition(" ")[2]
    if name in NOTES:
        parts.append(NOTES[name])
    if examples := format_examples(name):
        parts.append("Examples:\n" + textwrap.indent(examples, "  "))
    parent = path.rpartition(" ")[0]
    if aliases and " " in parent:  # top-level shortcuts such as `shoal ps` have no aliases
        names = [path, *(f"{parent} {alias}" for alias in aliases)]
        parts.append("Aliases:\n  " + ", ".join(names))

    by_group: dict[str, list[Flag]] = {}
    for flag in flags:
        if not flag.hidden:
            by_group.setdefault(flag.group, []).append(flag)
    left_width = max(
        (len(_format_flag_syntax(flag)) for group in by_group.values() for flag in group), default=0
    )
    # The default section has an empty title, so it sorts first.
    for title, group in sorted(by_group.items()):
        parts.append(f"{title or 'Options'}:\n{format_options(group, left_width=left_width)}")
    return "\n\n".join(parts)


def format_group_help(
    usage_line: str, path: str, text: str, commands: Mapping[str, str], flags: Sequence[Flag] = ()
) -> str:
    """Format a group's help: description, subcommands and shared flags."""
    parts = [f"Usage:  {usage_line}", _wrap(text), "Commands:\n" + format_columns(sorted(commands.items()))]
    if visible_flags := [flag for flag in flags if not flag.hidden]:
        parts.append("Common options:\n" + format_options(visible_flags))
    parts.append(f"Run '{path} COMMAND --help' for more information on a command.")
    return "\n\n".join(parts)


def format_root_help(
    path: str, text: str, sections: Mapping[str, Mapping[str, str]], flags: Sequence[Flag]
) -> str:
    """Format the top-level help, with commands grouped into aligned sections."""
    left_width = max(len(name) for commands in sections.values() for name in commands)
    parts = [
        f"Usage:  {path} [OPTIONS] COMMAND",
        _wrap(text),
        *(
            f"{title}:\n{format_columns(commands.items(), left_width=left_width)}"
            for title, commands in sections.items()
        ),
        "Global Options:\n" + format_options(flags),
        f"Run '{path} COMMAND --help' for more information on a command.",
    ]
    return "\n\n".join(parts)


def format_options(flags: Iterable[Flag], *, left_width: int = 0) -> str:
    """Format flags and their descriptions, sorted by name."""
    by_name = sorted(flags, key=lambda flag: flag.name)
    return format_columns(
        ((_format_flag_syntax(flag), format_flag_help(flag)) for flag in by_name), left_width=left_width
    )


def _format_flag_syntax(flag: Flag) -> str:
    """Format a flag's names and value placeholder, indented if it has no short form."""
    indent = "" if flag.short else "    "
    value = f" {flag.kind.metavar}" if flag.kind.metavar else ""
    return f"{indent}{flag.display_name}{value}"


def format_columns(rows: Iterable[tuple[str, str]], *, left_width: int = 0) -> str:
    """Format two columns. The first is at least `left_width` wide, and the second wraps to the terminal."""
    pairs = list(rows)
    left_width = max(left_width, *(len(name) for name, _ in pairs), 0)
    # On a very narrow terminal, overflow rather than wrap after every word.
    right_width = max(_get_help_width() - left_width - 5, 24)
    lines = []
    for name, text in pairs:
        first, *rest = textwrap.wrap(text, right_width, break_on_hyphens=False) or [""]
        lines.append(f"  {name:<{left_width}}   {first}".rstrip())
        lines += [" " * (left_width + 5) + line for line in rest]
    return "\n".join(lines)


def format_flag_help(flag: Flag) -> str:
    if flag.is_required:
        return f"{flag.help} (required)"
    if flag.default:
        return f"{flag.help} (default {flag.default})"
    return flag.help


def _wrap(text: str, *, indent: int = 0) -> str:
    """Wrap text to the terminal width, preserving existing line breaks."""
    wrapper = textwrap.TextWrapper(_get_help_width(), subsequent_indent=" " * indent, break_on_hyphens=False)
    return "\n".join(map(wrapper.fill, text.splitlines()))


def _get_help_width() -> int:
    """Return the terminal width, capped at 120 columns for readability."""
    return min(get_terminal_width(), 120)
