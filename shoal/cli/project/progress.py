"""Progress display for the services of a project.

On a terminal, each service has a status line that is redrawn in place. A file or pipe gets one line per
result.
"""

import shutil
import time
from collections.abc import Callable, Collection, Mapping
from math import inf

from shoal.cli.services.convergence import fetch_node_rejections
from shoal.cli.services.progress_line import describe_wait
from shoal.cli.session import Session
from shoal.cli.text_width import wrap_to_width
from shoal.client.util.redraw import format_redraw
from shoal.deploy.progress import Result
from shoal_common.api.services.exit_reasons import WAITING_FOR_SERVICE
from shoal_common.api.services.progress import ProgressCode, ProgressState
from shoal_common.text.escape import escape_control_chars

PROGRESS_INTERVAL = 5.0
"""Seconds without output after which pending services' states are written to a file or pipe."""
OUTAGE_NOTICE_DELAY = 10.0
"""Seconds for which an update may leave a service without a ready task before that is called an outage."""


class ProjectProgressDisplay:
    """Progress display with one line per service. An `unchanged` one gets none while it is healthy.

    `rollback` is the command that cancels the deployment, if there is one.
    """

    def __init__(
        self,
        session: Session,
        project: str,
        clock: Callable[[], float] = time.monotonic,
        *,
        unchanged: Collection[str] = (),
        rollback: str = "",
    ) -> None:
        self._session, self._project, self._clock = session, project, clock
        self._hidden = {*unchanged}
        self._rollback = rollback
        self._down_since: dict[str, float] = {}
        self._line_count = 0
        self._last_lines: dict[str, str] = {}
        """Last line written for each service, when the output is not a terminal."""
        self._last_output_at = clock()

    def show(self, results: Mapping[str, Result]) -> None:
        self._hidden -= {name for name, result in results.items() if not _is_healthy(result)}
        results = {name: result for name, result in results.items() if name not in self._hidden}
        self._down_since = {
            name: self._down_since.get(name, self._clock())
            for name, result in results.items()
            if result.progress.is_down and result.progress.update_state == "updating"
        }
        width = max(map(len, results), default=0)
        lines = {name: self._format_line(name, result, width) for name, result in results.items()}
        if self._session.is_terminal:
            columns, rows = shutil.get_terminal_size((80, 24))
            blocks = {
                name: wrap_to_width(
                    f"{line} {describe_wait(results[name])}".rstrip(), columns - 1, indent=width + 4
                )
                for name, line in lines.items()
            }
            visible_lines = _fit_to_screen(blocks, results, rows - 1)
            self._session.out.write(format_redraw(self._line_count, visible_lines))
            self._session.out.flush()
            self._line_count = len(visible_lines)
            return
        # Write intermediate states to a file or pipe only occasionally, to show that the command is not
        # stuck.
        is_progress_due = self._clock() - self._last_output_at >= PROGRESS_INTERVAL
        for name, line in lines.items():
            result, note = results[name], describe_wait(results[name])
            # The countdown alone does not make a new line.
            key = f"{line}{bool(note)}"
            if (result.is_done or result.is_failed or is_progress_due) and self._last_lines.get(name) != key:
                self._last_lines[name] = key
                self._last_output_at = self._clock()
                self._session.print_line(f"{line} {note}" if note else line)
        self._session.out.flush()

    def _format_line(self, name: str, result: Result, width: int) -> str:
        row, marker = result.progress, "=" if result.is_done else " "
        text = " ".join(row.message.split())
        if result.is_failed:
            marker, text = "x", "failed"  # the reason is printed later, after the logs
        elif row.is_rolled_back:
            text = f"rolling back: {text}"
        elif row.has_canaries and row.update_message.startswith(row.message):
            text = row.update_message  # adds when the canaries are promoted
        elif result.is_done and row.is_job and row.desired:
            text = "done"
        elif result.is_done and row.code == ProgressCode.NO_TASKS:
            text = f"no tasks: {fetch_node_rejections(self._session.client, row)}"
        elif text.startswith(WAITING_FOR_SERVICE):
            # Omit the dependency's progress, which has a separate line.
            dependency = text.removeprefix(WAITING_FOR_SERVICE).partition(" (")[0]
            text = WAITING_FOR_SERVICE + dependency.removeprefix(f"{self._project}_")
        down_for = self._clock() - self._down_since.get(name, inf)
        if self._rollback and down_for >= OUTAGE_NOTICE_DELAY and not (result.is_done or result.is_failed):
            text += f". The service is down meanwhile. To cancel the release, run `{self._rollback}`"
        return escape_control_chars(f"{marker} {name:<{width}}  {text}")


def _is_healthy(result: Result) -> bool:
    row = result.progress
    return row.state == ProgressState.HEALTHY and not row.code and not result.is_failed


def _fit_to_screen(blocks: Mapping[str, list[str]], results: Mapping[str, Result], room: int) -> list[str]:
    """Join the blocks. Lines off the screen cannot be redrawn, so whole services are omitted."""
    if sum(map(len, blocks.values())) <= room:
        return [line for block in blocks.values() for line in block]
    lines: list[str] = []
    for count, name in enumerate(sorted(blocks, key=lambda name: results[name].is_done)):
        if lines and len(lines) + len(blocks[name]) >= room:
            return [*lines[: room - 1], f"  ... and {len(blocks) - count} more"]
        lines += blocks[name]
    return lines[:room]
