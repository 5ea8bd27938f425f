"""One line of progress for an operation that the cluster performs, such as a backup, a move or a drain."""

from math import ceil
lazy import shutil

from shoal.cli.session import Session
from shoal.cli.text_width import wrap_to_width
from shoal.client.util.redraw import format_redraw
from shoal_common.text.escape import escape_control_chars
lazy from shoal.deploy.progress import Result

DEADLINE_COUNTDOWN = "progress deadline in "


def describe_wait(result: Result) -> str:
    """Return a note in parentheses on how long a slow service has left, and on who serves meanwhile."""
    if result.time_left is None:
        return ""
    row, (minutes, seconds) = result.progress, divmod(ceil(result.time_left), 60)
    serving = "the old version is still serving; " if row.is_old_version_serving else ""
    if row.is_down and row.update_state in ("updating", "rollback_started"):
        serving = "no task is ready; "  # one on standby may be serving
    left = f"{minutes}m{seconds}s" if minutes else f"{seconds}s"
    if minutes >= 60:
        return serving and f"({serving.removesuffix('; ')})"  # such a countdown only looks like an estimate
    return f"({serving}{DEADLINE_COUNTDOWN}{left})"


class ProgressDisplay:
    """Progress output: redrawn in place on a terminal, or one line per phase otherwise."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._last_brief = ""
        self._lines_drawn = 0

    def show(self, text: str, brief: str = "") -> None:
        """Show `text` on a terminal. Otherwise, print `brief` (without counters) whenever it changes."""
        if self._session.is_terminal:
            columns, rows = shutil.get_terminal_size((80, 24))
            lines = wrap_to_width(escape_control_chars(text), columns - 1)[: rows - 1]
            self._session.out.write(format_redraw(self._lines_drawn, lines))
            self._session.out.flush()
            self._lines_drawn = len(lines)
        elif (brief or text) != self._last_brief:
            self._last_brief = brief or text
            self._session.print_line(self._last_brief)
            self._session.out.flush()

    def clear(self) -> None:
        self._session.out.write(format_redraw(self._lines_drawn, []))
        self._lines_drawn = 0
