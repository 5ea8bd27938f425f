"""Terminal tables with width fitting and status colors.

A table that fits has the Docker CLI's layout. A wider one is fitted in three steps, and no cell is ever cut:

1. The gaps shrink, and empty columns and those in `OPTIONAL_COLUMNS` are hidden until the rest fits.
2. The widest column of text continues on further lines, if enough room is left for it.
3. Otherwise it moves to its own line below each row, and step 2 is repeated.

Output to a pipe or file always has every column; see `render.format_table`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import NamedTuple

from shoal.cli.text_width import display_width, split_words, wrap_words

NAME_COLUMNS = frozenset({"NAME", "NAMES", "VOLUME NAME", "HOSTNAME", "CONTAINER"})
"""Columns that identify a row, and therefore stay in it."""
OPTIONAL_COLUMNS: dict[str, frozenset[str]] = {
    **dict.fromkeys(("COMMAND", "COMMENT", "ENGINE VERSION"), frozenset()),
    **dict.fromkeys(("ID", "CONTAINER ID", "NETWORK ID"), NAME_COLUMNS),
    "CREATED": frozenset({"STATUS", "IMAGE ID"}),
    "IMAGE ID": NAME_COLUMNS,
    "SERVICE": NAME_COLUMNS,
    **dict.fromkeys(("MODE", "DESIRED STATE", "SOURCE", "DRIVER", "MADE ON"), frozenset()),
    **dict.fromkeys(("PIDS", "BLOCK I/O", "NET I/O", "MEM %"), frozenset()),
    "RESERVED": frozenset(),
    "TASKS": frozenset({"BACKUP"}),
    "IMAGE": NAME_COLUMNS,
    "BY": frozenset({"CHANGES"}),
    "AUTHOR": frozenset(),
}
"""The columns that may be hidden, least useful first, each with the columns that can stand in for it.

If it has any, the table must have one of them. For example, an ID stays if the rows have no name.
"""
MIN_WRAPPED_WIDTH = 28
"""Text is hard to read in a narrower column."""
_GAP, _NARROW_GAP, _MIN_PADDED_WIDTH = 3, 2, 10
_INDENT = "    "
RED, GREEN, YELLOW, GRAY = "31", "32", "33", "90"
_STATE_COLORS = {
    **dict.fromkeys(("up", "running", "ready", "healthy", "successful"), GREEN),
    **dict.fromkeys(("complete", "shutdown", "exited (0)", "created", "remove", "superseded"), GRAY),
    **dict.fromkeys(("exited", "dead", "down", "failed", "rejected", "orphaned", "unreachable"), RED),
}
"""Color for each state prefix. Unlisted states are transitional and shown in yellow."""
_STATE_COLUMNS = frozenset({"STATUS", "CURRENT STATE", "STATE", "MANAGER STATUS"})


def get_cell_color(header: str, cell: str) -> str:
    """Return a cell's ANSI color code based on its column, or an empty string for the default."""
    if header == "ERROR":
        return RED if cell else ""
    if header == "REPLICAS":
        return _get_replicas_color(cell)
    if header not in _STATE_COLUMNS or not cell:
        return ""
    state = cell.lower()
    # Check first, because an unhealthy container also matches "Up".
    if "unhealthy" in state:
        return RED
    if "starting" in state or "paused" in state or "not ready" in state:
        return YELLOW
    for prefix, color in _STATE_COLORS.items():
        if state.startswith(prefix):
            return color
    return "" if header == "MANAGER STATUS" else YELLOW


def _get_replicas_color(cell: str) -> str:
    """Return the color for a replica count such as `2/3 (max 1 per node)`."""
    running, _, desired = cell.partition(" ")[0].partition("/")
    if running == desired or not desired.isdigit():
        return ""
    return RED if running == "0" else YELLOW


class Layout(NamedTuple):
    """The placement of a table's columns, by index. A column that is in neither field is hidden."""

    widths: dict[int, int]
    """The width of each column in the row, including the gap after it."""
    gap: int
    below: tuple[int, ...] = ()


def choose_layout(lines: Sequence[Sequence[str]], max_width: int) -> Layout:
    """Return a layout that fits `max_width`, unless a name alone is wider. 0 is unlimited."""
    headers, columns = lines[0], list(zip(*lines, strict=True))
    widths = {index: max(map(display_width, column)) for index, column in enumerate(columns)}
    padded = {index: max(width + _GAP, _MIN_PADDED_WIDTH) for index, width in widths.items()}
    last = len(headers) - 1
    if not max_width or sum(padded.values()) - padded[last] + widths[last] <= max_width:
        return Layout(padded, _GAP)

    room = max_width + _NARROW_GAP  # the last column needs no gap
    longest_words = [
        max((display_width(word.lstrip()) for cell in column for word in split_words(cell)), default=0)
        for column in columns
    ]
    # One long message should not hide columns that a wide terminal has room for.
    wanted = {
        i: min(width, max(max_width // 2, longest_words[i])) + _NARROW_GAP for i, width in widths.items()
    }
    shown = {index: widths[index] + _NARROW_GAP for index in _select_columns(columns, wanted, room)}
    below: list[int] = []
    while (excess := sum(shown.values()) - room) > 0:
        movable = [index for index in list(shown)[1:] if headers[index] not in NAME_COLUMNS]
        if not movable:
            break
        widest = max(movable, key=lambda index: (headers[index] not in _STATE_COLUMNS, widths[index]))
        if widths[widest] - excess >= max(MIN_WRAPPED_WIDTH, longest_words[widest]):
            shown[widest] -= excess
        else:
            below.append(widest)
            del shown[widest]
    return Layout(shown, _NARROW_GAP, tuple(sorted(below)))


def _select_columns(columns: Sequence[Sequence[str]], widths: dict[int, int], room: int) -> list[int]:
    """Return the indexes of the required columns, and of the most useful optional ones that fit."""
    headers = [column[0] for column in columns]
    empty = [index for index, column in enumerate(columns) if index and not any(column[1:])]
    optional = [
        index
        for name, substitutes in OPTIONAL_COLUMNS.items()
        for index, header in enumerate(headers)
        if header == name and (not substitutes or not substitutes.isdisjoint(headers))
    ]
    selected = [index for index in widths if index not in (*empty, *optional)]
    for index in (*(index for index in reversed(optional) if index not in empty), *empty):
        if sum(widths[other] for other in (*selected, index)) <= room:
            selected.append(index)
    return sorted(selected)


def format_terminal_table(lines: Sequence[Sequence[str]], *, max_width: int, use_color: bool) -> str:
    """Format a table to fit `max_width`, where 0 is unlimited. The first line holds the headers."""
    headers, layout = lines[0], choose_layout(lines, max_width)
    output = [*_format_row(headers, [""] * len(headers), layout)]
    for row in lines[1:]:
        colors = [get_cell_color(*pair) if use_color else "" for pair in zip(headers, row, strict=True)]
        output += _format_row(row, colors, layout)
        for index in layout.below:
            if row[index] not in ("", "-"):
                text = f"{_INDENT}{headers[index].capitalize()}: {row[index]}"
                output += (_paint(line, colors[index]) for line in wrap_words(text, max_width, indent=2))
    return "".join(f"{line}\n" for line in output)


def _format_row(row: Sequence[str], colors: Sequence[str], layout: Layout) -> Iterator[str]:
    cells = [wrap_words(row[i], width - layout.gap, keep_code=False) for i, width in layout.widths.items()]
    for texts in zip_longest(*cells, fillvalue=""):
        line = padding = ""
        for text, (index, width) in zip(texts, layout.widths.items(), strict=True):
            # Add color last, so that escape codes do not count toward the width.
            line += padding + _paint(text, colors[index])
            padding = " " * (width - display_width(text))
        yield line


def _paint(text: str, color: str) -> str:
    return f"\x1b[{color}m{text}\x1b[0m" if color and text else text
