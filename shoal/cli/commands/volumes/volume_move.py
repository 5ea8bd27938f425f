"""`volume move`: move a volume and its tasks to another node.

The cluster performs the move. This command starts it, shows its progress and waits for the tasks.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

from shoal.cli.cmdutil.replica_volumes import with_first_replica_hint
from shoal.cli.framework.command import Arity, Command, Names, Waits
from shoal.cli.services.progress_line import ProgressDisplay
from shoal.cli.services.restarts import fetch_volume_users, print_result, wait_for_restart
from shoal.cli.session import Session
from shoal.client.connection.client import Json, escape_path_segment
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.flags.service import DETACH
from shoal.client.util import humanize
from shoal.client.waiting import Waiter
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import humanize_duration
from shoal_common.text.suggestion import Suggestion

RETRY_TIMEOUT = 3.0
"""Seconds without a retry after which a drain's volume moves are considered failed."""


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
            f"cannot move {describe_volume(name)}: no destination node specified. Run "
            f"`{Suggestion('volume move', name, 'NODE')}`"
        )
    is_detached = parsed.flags.is_enabled("detach")
    volumes = () if is_detached else session.client.list("/shoal/volumes")
    # The move continues even if this command exits.
    force = {"Force": True} if parsed.flags.is_enabled("force") else {}
    response = session.client.post(path, {"Node": node[0], **force})
    session.report_warnings(response)
    if not is_detached:
        ongoing = (
            f"The move continues in the background. To follow it, run `{Suggestion('volume ls --long')}`. To "
            f"cancel it, run `{Suggestion('volume move --stop', name)}`"
        )
        with Waiter(session, ongoing) as waiter:
            _check_move(name, _follow_move(session, waiter, name, response["ID"]))
        affected = fetch_volume_users(session, name, volumes)
        wait_for_restart(session, affected, f"{describe_volume(name)} was moved")
        print_result(session, name, f"Moved {describe_volume(name)} to {node[0]}.")
    else:
        session.print_line(name)


def _follow_move(session: Session, waiter: Waiter, name: str, move_id: str) -> Json:
    """Show progress until the move ends, and return the last status."""
    path = f"/shoal/volumes/{escape_path_segment(name)}/move"
    display, estimator = ProgressDisplay(session), EtaEstimator()
    while (status := waiter.get(path))["ID"] == move_id and not status["Ended"]:
        display.show(
            format_move_progress(status, estimator.estimate_remaining(status, time.monotonic())),
            format_move_progress(status, None, brief=True),
        )
        waiter.pause()
    display.clear()
    return status


def _check_move(name: str, status: Json) -> None:
    if status["Ended"] and status["Error"]:
        raise CliError(f"failed to move {describe_volume(name)}: {escape_control_chars(status['Error'])}")


def wait_for_drain_moves(
    session: Session, waiter: Waiter, node_id: str, *, clock: Callable[[], float] = time.monotonic
) -> None:
    """Show the progress of a drained node's volume moves until none are left.

    Raises CliError if some volumes cannot be moved.
    """
    last_attempt_at = clock()
    while moves := waiter.get(f"/shoal/nodes/{node_id}/volume-moves"):
        active = next((move for move in moves if not move["Ended"]), None)
        if active is not None:
            # After a failure, the cluster retries with another node.
            with suppress(ApiError):
                _follow_move(session, waiter, active["Name"], active["ID"])
        if active is not None or not all(move["Error"] for move in moves):
            last_attempt_at = clock()
        elif clock() - last_attempt_at >= RETRY_TIMEOUT:
            reasons = [
                (
                    f"failed to move {describe_volume(move['Name'])} and its tasks: "
                    f"{escape_control_chars(move['Error'])}"
                )
                for move in moves
            ]
            raise CliError("\n".join(reasons))
        waiter.pause()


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
    waits=Waits.SERVICES,
    scope="cluster",
    names=Names("volume", "confirm", limit=1, takes_service=True),
)
