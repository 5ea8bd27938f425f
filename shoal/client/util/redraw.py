"""Redraws lines of progress output in place."""

from collections.abc import Sequence


def format_redraw(previous_count: int, lines: Sequence[str]) -> str:
    """Return the ANSI output that overwrites the last `previous_count` lines with `lines`."""
    # `A` moves the cursor up, and `2K` clears a line.
    up = f"\x1b[{previous_count}A" if previous_count else ""
    redrawn = "".join(f"\x1b[2K\r{line}\n" for line in lines)
    surplus = previous_count - len(lines)
    if surplus <= 0:
        return up + redrawn
    # Clear the surplus lines, then move the cursor back to the end of the new output.
    return up + redrawn + "\x1b[2K\n" * surplus + f"\x1b[{surplus}A"
