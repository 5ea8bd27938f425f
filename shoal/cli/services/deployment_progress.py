"""Progress display for a stack's deployment.

A terminal gets a table that is redrawn in place. A file or pipe gets one line per change.
"""

import shutil
from datetime import datetime

from shoal.cli.formatting.render import format_table
from shoal.cli.session import Session
from shoal.cli.text_width import truncate_to_width, wrap_to_width
from shoal.client.connection.client import Json
from shoal.client.util.redraw import format_redraw
from shoal.deploy.revisions import describe_state
from shoal.deploy.wait import is_awaiting_promotion, wait_for_deployment
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion


def watch_deployment(
    session: Session,
    stack: str,
    revision: int = 0,
    *,
    quiet: bool = False,
    until_promotion: bool = False,
    is_project: bool = False,
) -> Json:
    """Display a deployment's progress until it ends. See `wait_for_deployment` for arguments and errors.

    With `is_project`, services have their Compose names, and the caller prints the headline.
    """
    display = _Display(session, is_project=is_project)
    status = wait_for_deployment(
        session,
        stack,
        revision,
        until_promotion=until_promotion,
        on_status=(lambda _: None) if quiet else display.show,
    )
    if not quiet and is_awaiting_promotion(status):
        session.print_advice(f"Canaries are awaiting promotion with `{Suggestion('service promote')}`.")
    return status


def format_headline(status: Json) -> str:
    """Return a line such as "Revision 4 of stack shop (rollback to 2): running"."""
    note = f" (rollback to {status['RolledBackTo']})" if status["RolledBackTo"] else ""
    return f"Revision {status['Revision']} of stack {status['Stack']}{note}: {describe_state(status)}"


def build_service_table(status: Json, *, with_old_tasks: bool = False) -> list[list[str]]:
    """Return the header and one row per service."""
    restarts = {restart["Service"]: ", ".join(restart["After"]) for restart in status["PendingRestarts"]}
    rows = [["SERVICE", "STATE", "UPDATED", "HEALTHY", "MESSAGE"]]
    for service in status["Services"]:
        name, desired = service["Name"], service["Desired"]
        message = f"restarts after {restarts[name]}" if name in restarts else service["Message"]
        if with_old_tasks and (count := service.get("OldServing")):
            message = f"{format_count(count, 'old task')} still serving; {message}"
        if service["State"] == "failed" and service.get("IsRolledBack"):
            is_done = service["Healthy"] >= desired
            message = f"{'rolled' if is_done else 'rolling'} back: {message}"
        state = service["State"].replace("_", " ")
        rows.append(
            [name, state, f"{service['Updated']}/{desired}", f"{service['Healthy']}/{desired}", message]
        )
    return rows


class _Display:
    def __init__(self, session: Session, *, is_project: bool = False) -> None:
        self._session, self._is_project = session, is_project
        self._line_count = 0
        self._last_lines: dict[str, str] = {}
        """Last line written for each service, and for the headline under the empty name."""

    def show(self, status: Json) -> None:
        if self._session.is_terminal:
            self._redraw(status)
        else:
            self._append(status)
        self._session.out.flush()

    def _build_table(self, status: Json) -> list[list[str]]:
        prefix = f"{status['Stack']}_" if self._is_project else ""
        return [[name.removeprefix(prefix), *cells] for name, *cells in build_service_table(status)]

    def _redraw(self, status: Json) -> None:
        width, height = shutil.get_terminal_size((80, 24))
        header, *rows = self._build_table(status)
        # Lines that scroll off the screen cannot be redrawn, so show the unfinished services first.
        room = max(height - 4, 1)
        hidden = [f"... and {len(rows) - room} more"] if len(rows) > room else []
        if hidden:
            rows = sorted(rows, key=lambda row: row[1] == "healthy")[:room]
        table = format_table([header, *rows]).splitlines() if rows else []
        headlines = [] if self._is_project else [escape_control_chars(format_headline(status))]
        if status["State"] == "running" and status.get("Deadline"):
            deadline = (
                f"(progress deadline at {datetime.fromisoformat(status['Deadline']).astimezone():%H:%M:%S})"
            )
            headlines = [" ".join((*headlines, deadline))]
        texts = [*headlines, *table, *hidden]
        indent = table[0].rfind("MESSAGE") if table else 0
        lines = [part for text in texts for part in wrap_to_width(text, width - 1, indent=indent)]
        if len(lines) >= height:
            lines = [truncate_to_width(text, width - 1, ellipsis="") for text in texts]
        self._session.out.write(format_redraw(self._line_count, lines))
        self._line_count = len(lines)

    def _append(self, status: Json) -> None:
        lines = {
            name: f"{name}: {state}, {healthy} healthy" + (f" ({message})" if message else "")
            for name, state, _, healthy, message in self._build_table(status)[1:]
        }
        headline = {} if self._is_project else {"": format_headline(status)}
        for name, line in (headline | lines if status["State"] == "running" else lines | headline).items():
            if self._last_lines.get(name) != line:
                self._last_lines[name] = line
                self._session.print_line(line)
