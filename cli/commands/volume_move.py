"""`volume move`: move a volume and its tasks to another node.

The cluster performs the move. This command only starts it and shows its progress.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from shlex import quote
from typing import Any

from cli.cmdutil.replica_volumes import with_first_replica_hint
from cli.framework.command import Arity, Command
from cli.session import Session
from client.connection.client import Query, escape_path_segment
from client.errors import ApiError, CliError, DaemonUnavailable
from client.flags.parser import SWITCH, Flag, ParsedArguments
from client.flags.service import DETACH
from client.util import humanize
from client.util.redraw import format_redraw
from cluster.api.sticky_paths import describe_volume
from cluster.text.escape import escape_control_chars
from cluster.text.humanize import humanize_duration
from deploy.wait import OUTAGE_TIMEOUT

POLL_INTERVAL = 0.3
TASK_START_TIMEOUT = 30.0
"""Seconds to wait for tasks to start after a move. After that, `service ps` shows why they haven't."""
MAX_FAILED_POLLS = 10
"""Consecutive polls without a retry after which a drain's volume moves are considered failed."""


@with_first_replica_hint
def _move(session: Session, parsed: ParsedArguments) -> None:
    name, *node = parsed.args
    path = f"/shoal/volumes/{escape_path_segment(name)}/move"
    if parsed.flags.is_enabled("stop"):
        if node:
            raise CliError("--stop does not accept a NODE argument: the volume remains on its current node")
        session.client.delete(path)
        session.print_line(name)
        return
    if not node:
        raise CliError(
            f"cannot move {describe_volume(name)}: no destination node specified. Run `shoal volume move "
            f"{quote(name)} NODE`"
        )
    # The move continues even if this command exits.
    force = {"Force": True} if parsed.flags.is_enabled("force") else {}
    response = session.client.post(path, {"Node": node[0], **force})
    session.report_warnings(response)
    if not parsed.flags.is_enabled("detach"):
        try:
            wait_for_move(session, name, response["ID"])
        except KeyboardInterrupt:
            session.print_line(
                "The move continues in the background. To cancel it, run `shoal volume move --stop "
                f"{quote(name)}`"
            )
            return
    session.print_line(name)


def wait_for_move(
    session: Session, name: str, move_id: str, *, sleep: Callable[[float], None] = time.sleep
) -> None:
    """Show progress until the move finishes. Raises CliError if it fails."""
    path = f"/shoal/volumes/{escape_path_segment(name)}/move"
    display, estimator = ProgressDisplay(session), EtaEstimator()
    status = fetch_with_retry(session, path, sleep)
    while status["ID"] == move_id and not status["Ended"]:
        display.show(
            format_move_progress(status, estimator.estimate_remaining(status, time.monotonic())),
            format_move_progress(status, None, brief=True),
        )
        sleep(POLL_INTERVAL)
        status = fetch_with_retry(session, path, sleep)

    deadline = time.monotonic() + TASK_START_TIMEOUT
    # The data has moved. Wait for the tasks to start on the new node.
    while status["ID"] == move_id and _is_starting(status) and time.monotonic() < deadline:
        sleep(POLL_INTERVAL)
        status = fetch_with_retry(session, path, sleep)
    display.clear()
    # During a drain, the status may belong to a later attempt with another node.
    if status["Ended"] and status["Error"]:
        raise CliError(f"failed to move {describe_volume(name)}: {escape_control_chars(status['Error'])}")


def _is_starting(move: Mapping[str, Any]) -> bool:
    """Return True if the move succeeded and the tasks are still starting on the new node."""
    return bool(move["Ended"] and move["Starting"] and not move["Error"])


def wait_for_drain_moves(
    session: Session, node_id: str, *, sleep: Callable[[float], None] = time.sleep
) -> None:
    """Show the progress of a drained node's volume moves until none are left.

    Raises CliError if some volumes cannot be moved.
    """
    failed_polls = 0
    while moves := fetch_with_retry(session, f"/shoal/nodes/{node_id}/volume-moves", sleep):
        active = next((move for move in moves if not move["Ended"]), None)
        if active is not None:
            with suppress(CliError):  # the cluster retries with another node
                wait_for_move(session, active["Name"], active["ID"], sleep=sleep)
        has_failed = active is None and all(move["Error"] for move in moves)
        failed_polls = failed_polls + 1 if has_failed else 0
        if failed_polls == MAX_FAILED_POLLS:
            reasons = [
                (
                    f"failed to move {describe_volume(move['Name'])} and its tasks: "
                    f"{escape_control_chars(move['Error'])}"
                )
                for move in moves
            ]
            raise CliError("\n".join(reasons))
        sleep(POLL_INTERVAL)


def fetch_with_retry(
    session: Session, path: str, sleep: Callable[[float], None], query: Query | None = None
) -> Any:
    """GET `path`, retrying while the daemon is unavailable, for example during a restart."""
    deadline = time.monotonic() + OUTAGE_TIMEOUT
    while True:
        try:
            return session.client.get(path, query)
        except (DaemonUnavailable, ApiError) as error:
            # 5xx errors may be transient. Other API errors are permanent.
            is_permanent = isinstance(error, ApiError) and error.status < 500
            if is_permanent or time.monotonic() >= deadline:
                raise
        sleep(POLL_INTERVAL)


class ProgressDisplay:
    """Progress output: a single redrawn line on a terminal, or one line per phase otherwise."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._last_brief = ""
        self._lines_drawn = 0

    def show(self, text: str, brief: str) -> None:
        """Show `text` on a terminal. Otherwise, print `brief` (without counters) whenever it changes."""
        if self._session.is_terminal:
            self._session.out.write(format_redraw(self._lines_drawn, [escape_control_chars(text)]))
            self._session.out.flush()
            self._lines_drawn = 1
        elif brief != self._last_brief:
            self._last_brief = brief
            self._session.print_line(brief)
            self._session.out.flush()

    def clear(self) -> None:
        self._session.out.write(format_redraw(self._lines_drawn, []))


class EtaEstimator:
    """Estimates the remaining time of a move from its average transfer rate."""

    def __init__(self) -> None:
        self._baseline: tuple[float, int] | None = None

    def estimate_remaining(self, status: Mapping[str, Any], timestamp: float) -> float | None:
        """Return the estimated seconds left in the first pass, or None if unknown."""
        done, size = _count_bytes(status)
        # A lower byte count means that the copy has restarted.
        if self._baseline is None or done < self._baseline[1]:
            self._baseline = (timestamp, done)
        baseline_time, baseline_bytes = self._baseline
        if done <= baseline_bytes or timestamp <= baseline_time or done >= size:
            return None
        return (size - done) * (timestamp - baseline_time) / (done - baseline_bytes)


def _count_bytes(status: Mapping[str, Any]) -> tuple[int, int]:
    """Return (copied, total) bytes across all volumes of a move."""
    done, total = 0, 0
    for volume in status["Volumes"]:
        size = volume["Size"]
        total += size
        # Count a volume as fully copied after its first pass, because only deltas remain.
        done += size if volume["Passes"] else min(volume["Done"], size)
    return done, total


def format_move_progress(
    status: Mapping[str, Any], seconds_left: float | None, *, brief: bool = False
) -> str:
    """Format the progress of a move. `brief` omits the running byte count and the ETA."""
    done, size = _count_bytes(status)
    route = f"{status['From']} -> {status['To']}"
    if status["WaitsFor"]:
        reason = status["WaitsFor"]
        return f"{route}: {reason}" if reason.startswith("waiting ") else f"{route}: waiting: {reason}"
    if status["Phase"] == "switching":
        return f"{route}: tasks stopped, copying final changes"
    if done >= size and size:
        return f"{route}: copying incremental changes"
    if brief:
        if size:
            return f"{route}: copying {humanize.format_decimal_size(size)}"
        return f"{route}: checking source and destination disks"
    time_left = ""
    if seconds_left is not None:
        time_left = f", {humanize_duration(timedelta(seconds=seconds_left)).lower()} left"
    return (
        f"{route}: copied {humanize.format_decimal_size(done)} of "
        f"{humanize.format_decimal_size(size)}{time_left}"
    )


MOVE_FLAGS = (
    DETACH,
    Flag("force", SWITCH, "Stop the volume's tasks even if that exceeds their disruption budget"),
    Flag("stop", SWITCH, "Cancel a running move and leave the volume on its current node"),
)
move = Command(
    "move",
    _move,
    help="Move a volume and its tasks to another node",
    arguments="VOLUME NODE",
    arity=Arity(1, 2),
    flags=MOVE_FLAGS,
    complete="volume",
)
