"""Progress display for pull, push, load and build.

On a terminal, each layer has one line that is redrawn in place. A file or pipe gets only status changes,
because progress updates would produce thousands of lines.
"""

import shutil
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import TextIO

from shoal.client.connection.client import Json, Query
from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal.client.util import humanize
from shoal.client.util.files import open_output_file
from shoal.client.util.redraw import format_redraw
from shoal_common.text.escape import escape_control_chars

REDRAW_INTERVAL = 0.1
"""Minimum seconds between redraws."""
BAR_WIDTH = 30


# -- progress streams ----------------------------------------------------------------------------------------
def display_progress(out: TextIO, messages: Iterable[Json]) -> list[Json]:
    """Display a JSON message stream and return its `aux` payloads, such as a push digest or image ID.

    Raises CliError on an error message. Errors arrive in-band because the HTTP status has already been sent.
    """
    display = _TerminalDisplay(out) if out.isatty() else _PlainDisplay(out)
    results = []
    try:
        for message in messages:
            if error_message := get_error_message(message):
                raise CliError(error_message)
            if "aux" in message:
                results.append(message["aux"])
            else:
                display.show(message)
    finally:
        display.finish()
    return results


def get_error_message(message: Json) -> str:
    """Return a message's error text. Older engines send `error`, and some newer ones only `errorDetail`."""
    return str((message.get("errorDetail") or {}).get("message") or message.get("error") or "")


@contextmanager
def notify_if_slow(session: ClientContext, text: str, *, delay: float = 1.0) -> Iterator[threading.Timer]:
    """Print `text` if the block runs longer than `delay` seconds and stderr is a terminal.

    Cancel the yielded timer once output starts.
    """
    timer = threading.Timer(delay, session.warn, (text,))
    # Do not let the timer delay process exit.
    timer.daemon = True
    if session.is_interactive:
        timer.start()
    try:
        yield timer
    finally:
        timer.cancel()


def download_archive(
    session: ClientContext, path: str, query: Query | None, name: str, waiting_message: str
) -> None:
    """Stream an archive from the daemon to the file `name`, or to stdout for "-".

    `waiting_message` is shown if the download is slow.
    """
    with (
        open_output_file(name) as file,
        notify_if_slow(session, waiting_message),
        session.client.stream(path, query) as response,
    ):
        while chunk := response.read1():
            file.write(chunk)


# -- displays ------------------------------------------------------------------------------------------------
class _PlainDisplay:
    """Line-by-line progress output for a pipe or file."""

    def __init__(self, out: TextIO) -> None:
        self._out = out

    def show(self, message: Json) -> None:
        """Write a message, skipping progress updates."""
        if "stream" in message:
            self._out.write(escape_control_chars(message["stream"], keep="\n\t"))
        elif not message.get("progressDetail"):
            self._out.write(_format_status(message) + "\n")

    def finish(self) -> None:
        self._out.flush()


class _TerminalDisplay:
    """Terminal progress output that redraws each layer's line in place."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._lines: dict[str, str] = {}
        self._drawn_lines = 0
        self._next_redraw = 0.0

    def show(self, message: Json) -> None:
        """Update a layer's line, or write a general message below the layers."""
        if name := message.get("id"):
            self._lines[name] = _format_status(message) + _format_progress_bar(
                message.get("progressDetail") or {}
            )
            if time.monotonic() >= self._next_redraw:
                self._draw()
            return
        self.finish()
        if "stream" in message:
            self._out.write(escape_control_chars(message["stream"], keep="\n\t"))
        else:
            self._out.write(_format_status(message) + "\n")
        self._out.flush()

    def finish(self) -> None:
        """Finalize the current lines, so that later output appears below them."""
        self._draw(final=True)
        self._lines, self._drawn_lines = {}, 0

    def _draw(self, *, final: bool = False) -> None:
        """Redraw the last lines that fit on the screen, or write all lines if `final` is set."""
        columns, rows = shutil.get_terminal_size((80, 24))
        lines = [line[: columns - 1] for line in self._lines.values()]
        visible_lines = (
            lines if final else lines[-(rows - 2) :]
        )  # lines that have scrolled off cannot be redrawn
        # The lines overflow the screen, so erase the previous frame first.
        if len(lines) > len(visible_lines) or (final and len(lines) > rows - 2):
            self._out.write(format_redraw(min(self._drawn_lines, rows - 2), []))
            self._drawn_lines = 0
        self._out.write(format_redraw(self._drawn_lines, visible_lines))
        self._out.flush()
        self._drawn_lines, self._next_redraw = len(visible_lines), time.monotonic() + REDRAW_INTERVAL


def _format_status(message: Json) -> str:
    name = message.get("id")
    return escape_control_chars(f"{name}: {message.get('status', '')}" if name else message.get("status", ""))


def _format_progress_bar(detail: Json) -> str:
    """Format a progress bar with byte counts, or only the current count if the total is unknown."""
    current, total = detail.get("current") or 0, detail.get("total") or 0
    if not current:
        return ""
    if total <= 0 or current > total:
        return f"  {humanize.format_decimal_size(current)}"
    filled = BAR_WIDTH * current // total
    return (
        f" [{'=' * (filled - 1)}{'>' if filled else ''}{' ' * (BAR_WIDTH - filled)}] "
        f"{humanize.format_decimal_size(current)}/{humanize.format_decimal_size(total)}"
    )
