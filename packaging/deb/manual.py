"""Generate man pages from --help for `shoald` and each `shoal` command (`man shoal-service-create`)."""

import gzip
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from testkit.inventory.command_tree import CommandHelp, describe_shoal, describe_shoald


def write_manual(directory: Path) -> None:
    """Write all man pages under `directory`, in the layout of /usr/share/man."""
    for section, path, text in [
        *((1, command.path, _render_command_page(command)) for command in describe_shoal().walk()),
        (8, "shoald", _render_daemon_page(describe_shoald())),
    ]:
        name = path.replace(" ", "-")
        file = directory / f"man{section}" / f"{name}.{section}.gz"
        file.parent.mkdir(parents=True, exist_ok=True)
        page = f'.TH "{name.upper()}" "{section}" "" "Shoal" "Shoal"\n{text}\n'
        file.write_bytes(gzip.compress(page.encode(), mtime=0))  # fixed mtime for reproducible builds


def _render_command_page(command: CommandHelp) -> str:
    parent = command.path.rpartition(" ")[0].replace(" ", "-")
    return "\n".join(
        [
            *_render_heading(command),
            *(".SH DESCRIPTION", _escape_roff(command.description)),
            *_render_commands(command),
            *_render_options(command),
            *_render_examples(command),
            *(".SH SEE ALSO", f"{parent}(1)" if parent else "shoald(8)"),
        ]
    )


def _render_daemon_page(command: CommandHelp) -> str:
    files = {
        "/etc/shoal/daemon.json": (
            "Configuration file. Keys are the option names above, without the leading dashes"
        ),
        "/var/lib/shoal": "State directory",
    }
    return "\n".join(
        [
            *_render_heading(command),
            *_render_options(command),
            *_render_commands(command),
            *(".PP", _escape_roff("Run 'shoald COMMAND --help' for more information on a command.")),
            *(".SH FILES", *_render_items(files.items())),
            *(".SH SEE ALSO", "shoal(1), /usr/share/doc/shoal/docs/reference/daemon.md"),
        ]
    )


def _render_heading(command: CommandHelp) -> tuple[str, ...]:
    summary = command.description.partition("\n")[0].rstrip(".")
    return (
        ".SH NAME",
        _escape_roff(f"{command.path.replace(' ', '-')} - {summary}"),
        ".SH SYNOPSIS",
        _escape_roff(command.usage),
    )


def _render_commands(command: CommandHelp) -> Iterator[str]:
    for title, subcommands in command.commands.items():
        yield f".SH {title.upper()}"
        yield from _render_items((subcommand.name, subcommand.summary) for subcommand in subcommands)


def _render_options(command: CommandHelp) -> Iterator[str]:
    for title, options in command.options.items():
        yield f".SH {title.upper()}"
        yield from _render_items((option.syntax, option.description) for option in options)


def _render_examples(command: CommandHelp) -> Iterator[str]:
    if text := "\n\n".join(filter(None, (command.note, command.examples))):
        yield from (".SH EXAMPLES", ".nf", _escape_roff(text), ".fi")


def _render_items(rows: Iterable[tuple[str, str]]) -> Iterator[str]:
    for name, text in rows:
        yield f".TP\n.B {_escape_roff(name)}\n{_escape_roff(text)}"


def _escape_roff(text: str) -> str:
    """Escape the characters that are special in roff: backslashes, hyphens, and leading dots and quotes."""
    return re.sub(r"^([.'])", r"\\&\1", text.replace("\\", r"\e").replace("-", r"\-"), flags=re.MULTILINE)
