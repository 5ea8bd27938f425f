"""Docker's progress display for a service.

A terminal gets bars that are redrawn in place. A file or pipe gets one line per change.
"""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Mapping
from math import ceil
from typing import Any, NamedTuple, TextIO

from shoal.cli.services.progress_line import DEADLINE_COUNTDOWN, describe_wait
from shoal.cli.text_width import truncate_to_width, wrap_to_width
from shoal.client.tasks import PROGRESS_STATES
from shoal.client.util.humanize import format_time_in_zone
from shoal.client.util.redraw import format_redraw
from shoal.deploy.progress import Progress, Replica, Result
from shoal_common.api.services.exit_reasons import PROCESS_EXITED, PROMOTION_COUNTDOWN, format_task_error
from shoal_common.api.services.progress import MAX_LISTED_REPLICAS, ProgressCode, ProgressState
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion

STATE_WIDTH = 9
"""Length of "preparing", used to align the bars."""
MAX_ERRORS = 3
"""Maximum number of distinct errors shown for a service with too many replicas for a bar each."""
MAX_ERROR_WIDTH = 400
"""An error can quote process output of any length."""
VERIFY_PREFIX = "Waiting "
"""Prefix of Docker's countdown message while verifying that tasks are stable."""


class ProgressBar(NamedTuple):
    """One line of progress output. If `steps` is 0, a replica's `text` is its error."""

    label: str
    text: str
    step: int = 0
    steps: int = 0


class ProgressView(NamedTuple):
    overall: tuple[ProgressBar, ...]
    bars: tuple[ProgressBar, ...] = ()
    note: ProgressBar | None = None


def build_view(result: Result, rejections: str = "", *, is_rollback: bool = False) -> ProgressView:
    """Return the lines for a service. `rejections` says why nodes cannot run a global service."""
    row = result.progress
    if row.runs is not None:
        return ProgressView((), note=ProgressBar("", describe_next_run(row.runs)))
    label = "job progress" if row.is_job else "overall progress"
    if row.code == ProgressCode.NO_TASKS and result.is_done:
        return ProgressView((ProgressBar(label, f"no tasks: {rejections}"),))
    if row.mode.startswith("global") and not row.replicas and not row.healthy:
        overall = [ProgressBar(label, "waiting for new tasks")]
    elif row.is_job:
        overall = [
            ProgressBar(label, f"{row.healthy} out of {row.desired} complete", row.healthy, row.desired)
        ]
    else:
        is_rollback = row.is_rolled_back or (is_rollback and row.update_state.startswith("rollback"))
        prefix = "rolling back update: " if is_rollback else ""
        overall = [ProgressBar(label, f"{prefix}{row.healthy} out of {row.desired} tasks")]
    if row.max_concurrent:
        limit = min(row.max_concurrent, row.desired - row.healthy)
        overall.append(ProgressBar("active tasks", f"{row.active} out of {limit} tasks"))
    if row.skipped and result.is_done:
        overall.append(
            ProgressBar("skipped", "; ".join(filter(None, (format_count(row.skipped, "node"), rejections))))
        )
    return ProgressView(tuple(overall), _build_bars(row), _build_note(result))


def describe_next_run(runs: Mapping[str, Any]) -> str:
    """Return a message about when the job will run next."""
    if "Next" not in runs:
        return f"runs on demand with `{Suggestion('service run')}`"
    upcoming = runs.get("Upcoming") or [runs["Next"]]
    times = [format_time_in_zone(due, runs["Timezone"]) for due in upcoming]
    return f"next run at {', '.join(times)}"


def _build_note(result: Result) -> ProgressBar | None:
    row = result.progress
    if result.is_failed:
        return None
    if row.has_canaries or row.code in ("disruption_budget", ProgressCode.AWAITING_CLIENTS):
        return ProgressBar("", row.update_message.removeprefix("update in progress; "))
    if row.code in (ProgressCode.MONITORING_ERRORS, ProgressCode.AWAITING_OLD_TASKS):
        return ProgressBar("verify", row.message)
    if result.is_done:
        return (
            ProgressBar("", "job complete")
            if row.is_job
            else ProgressBar("verify", f"Service {row.id} converged")
        )
    if result.remaining:
        return ProgressBar(
            "verify", f"{VERIFY_PREFIX}{ceil(result.remaining)} seconds to verify that tasks are stable..."
        )
    if row.update_state == "rollback_started":
        return ProgressBar("rollback", row.update_message)
    if result.has_relapsed:
        return ProgressBar("verify", "Detected task failure")
    return _build_wait_note(result)


def _build_wait_note(result: Result) -> ProgressBar | None:
    """Name what the service waits for: another service at once, and anything else once it is slow."""
    row = result.progress
    if result.time_left is None and row.state != ProgressState.WAITING:
        return None
    # The other lines show the counts and the replicas' errors.
    is_shown = row.message.endswith(f"out of {row.desired} tasks") or any(
        replica.error and format_task_error(replica.error) == row.message for replica in row.replicas
    )
    cause = "" if is_shown else row.message.removeprefix("waiting for ")
    text = "; ".join(filter(None, (cause, describe_wait(result).strip("()"))))
    return ProgressBar("waiting", text) if text else None


def _build_bars(row: Progress) -> tuple[ProgressBar, ...]:
    """Return a bar for each replica or, for a large service, its most common errors."""
    bars = [_build_bar(row, replica, position) for position, replica in enumerate(row.replicas, 1)]
    if row.desired > MAX_LISTED_REPLICAS:
        errors = Counter(bar.text for bar in bars if bar.text and not bar.steps)
        return tuple(
            ProgressBar(format_count(count, "task"), text) for text, count in errors.most_common(MAX_ERRORS)
        )
    if row.mode == "replicated":
        bars += [
            ProgressBar(f"{position + 1}/{row.desired}", "") for position in range(len(bars), row.desired)
        ]
    # After a scale-down, there are temporarily more tasks than replicas.
    return tuple(bars[: row.desired])


def _build_bar(row: Progress, replica: Replica, position: int) -> ProgressBar:
    label = f"{replica.slot if row.is_job else position}/{row.desired}"
    if row.mode.startswith("global"):
        label = replica.node_id[:12]
    # The error of a completed task may be left over from an earlier failure.
    is_finishing = row.is_job and (replica.state == "complete" or replica.error == PROCESS_EXITED)
    if replica.error and not is_finishing:
        error = " ".join(format_task_error(replica.error).split())
        return ProgressBar(label, truncate_to_width(error, MAX_ERROR_WIDTH))
    steps = len(PROGRESS_STATES) - (not row.is_job)
    if replica.state in PROGRESS_STATES:
        return ProgressBar(label, replica.state, PROGRESS_STATES.index(replica.state), steps)
    return ProgressBar(label, replica.state, steps, steps) if row.is_job else ProgressBar(label, "")


class LineDisplay:
    """Display for a file or pipe that writes each new line once.

    Omits per-replica progress, which changes too often.
    """

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._last_texts: dict[str, str] = {}
        """Last text written, keyed by line label."""
        self._shown_errors: set[str] = set()
        """Replica errors already written. Replicas usually fail the same way, so each error is written once.
        """

    def show(self, view: ProgressView) -> None:
        """Write the lines that have changed, deduplicating errors across replicas."""
        bars = list(view.overall)
        errors: dict[str, ProgressBar] = {}
        for bar in reversed(view.bars):  # reversed, so that the first replica's label wins
            if bar.text and not bar.steps and bar.text not in self._shown_errors:
                errors[bar.text] = bar
        self._shown_errors |= errors.keys()
        bars += reversed(errors.values())
        if view.note:
            bars.append(view.note)

        for bar in bars:
            text = _strip_countdown(bar)
            if self._last_texts.get(bar.label) != text:
                self._last_texts[bar.label] = text
                self._out.write(_format_line(bar.label, bar.text) + "\n")
        self._out.flush()


class TerminalDisplay:
    """Display for a terminal that redraws all lines in place."""

    def __init__(self, out: TextIO) -> None:
        self._out = out
        self._line_count = 0

    def show(self, view: ProgressView) -> None:
        """Redraw the display. Omits the per-replica bars if they do not fit on the screen."""
        width, height = shutil.get_terminal_size((80, 24))
        overall = [_format_line(bar.label, bar.text) for bar in view.overall]
        replicas = [_render_bar(bar, width) for bar in view.bars]
        notes = [_format_line(view.note.label, view.note.text)] if view.note else []
        if len(overall) + len(replicas) + len(notes) >= height:
            replicas = []  # lines that scroll off the screen cannot be redrawn
        texts = (*overall, *replicas, *notes)
        lines = [part for text in texts for part in wrap_to_width(text, width - 1, indent=2)]
        if len(lines) >= height:
            lines = [truncate_to_width(text, width - 1, ellipsis="") for text in texts]
        self._out.write(format_redraw(self._line_count, lines))
        self._out.flush()
        self._line_count = len(lines)


def _render_bar(bar: ProgressBar, width: int) -> str:
    """Render a replica's progress bar to fit the terminal width."""
    if not bar.steps:
        return _format_line(bar.label, bar.text)
    bar_width = max(min(width - len(bar.label) - STATE_WIDTH - 8, 50), 10)
    filled = bar_width * bar.step // bar.steps
    fill = "=" * (filled - 1) + ">" if filled else ""
    return f"{_format_line(bar.label, bar.text):<{len(bar.label) + 2 + STATE_WIDTH}} [{fill:<{bar_width}}]"


def _format_line(label: str, text: str) -> str:
    """Format a labeled line. Escapes control characters, because task errors are untrusted."""
    return escape_control_chars(f"{label}: {text}" if label else text)


def _strip_countdown(bar: ProgressBar) -> str:
    """Return the bar's text without its countdown, so that each tick does not count as a new line."""
    if bar.text.startswith(VERIFY_PREFIX):
        return VERIFY_PREFIX
    return bar.text.partition(PROMOTION_COUNTDOWN)[0].partition(DEADLINE_COUNTDOWN)[0]
