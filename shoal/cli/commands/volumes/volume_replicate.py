"""`volume replicate`: replicate a volume to another node.

The cluster performs the replication. This command only waits for the first sync.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from shoal.cli.cmdutil.replica_volumes import with_first_replica_hint
from shoal.cli.framework.command import ONE, Command, Names, Waits
from shoal.cli.services.progress_line import ProgressDisplay
from shoal.cli.session import Session
from shoal.client.connection.client import escape_path_segment
from shoal.client.errors import CliError
from shoal.client.flags.parser import LONG_DURATION, SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.flags.service import DETACH
from shoal.client.util import humanize
from shoal.client.waiting import Waiter
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import humanize_duration
from shoal_common.text.suggestion import Suggestion

NANOS_PER_SECOND = 10**9
"""The API expresses durations in nanoseconds."""


@with_first_replica_hint
def _replicate(session: Session, parsed: ParsedArguments) -> None:
    (name,), flags = parsed.args, parsed.flags
    path = f"/shoal/volumes/{escape_path_segment(name)}/copy"
    # As in the swarm settings, an interval of 0 means disabled.
    if flags.is_enabled("rm") or flags.value("every") == 0:
        if flags.is_enabled("rm") and flags.has_any("every", "node", "failover-after"):
            raise CliError(
                "--rm disables replication and cannot be used with --every, --node or --failover-after"
            )
        session.client.delete(path)
        session.print_line(name)
        return
    # Omitted fields keep their current values, so don't send defaults.
    request: dict[str, Any] = {}
    if flags.has_any("every"):
        request["Every"] = flags.value("every") * NANOS_PER_SECOND
    if flags.has_any("node"):
        request["Node"] = flags.text("node")
    if flags.has_any("failover-after"):
        request["TakeOver"] = flags.value("failover-after") * NANOS_PER_SECOND
    response = session.client.post(path, request)
    session.report_warnings(response)
    if flags.is_enabled("detach"):
        session.print_line(name)
        return
    ongoing = (
        f"The sync continues in the background. To follow it, run `{Suggestion('volume ls --long')}`. To "
        "disable replication and delete the volume replica, run "
        f"`{Suggestion('volume replicate --rm', name)}`"
    )
    display = ProgressDisplay(session)
    with Waiter(session, ongoing) as waiter:
        # The ID changes if the next sync has already started.
        while (status := waiter.get(path))["ID"] == response["ID"] and not status["Ended"]:
            display.show(_format_progress(status), _format_progress(status, brief=True))
            waiter.pause()
    display.clear()
    if status["Error"]:
        raise CliError(
            f"failed to replicate {describe_volume(name)}: {escape_control_chars(status['Error'])}\n"
            "Replication stays enabled, and will try again. To disable it and delete the volume replica, run "
            f"`{Suggestion('volume replicate --rm', name)}`"
        )
    session.print_line(format_sync_result(status))


def _format_progress(status: Mapping[str, Any], *, brief: bool = False) -> str:
    """Format the progress of a sync. `brief` omits the byte counts."""
    if not status["Node"]:
        return "selecting a node"
    # Only the initial sync reports progress. Later ones are quick.
    if status["At"] or not status["Size"] or brief:
        return f"syncing to {status['Node']}"
    done = humanize.format_decimal_size(min(status["Done"], status["Size"]))
    return f"syncing to {status['Node']}: {done} of {humanize.format_decimal_size(status['Size'])}"


def format_sync_result(status: Mapping[str, Any]) -> str:
    """Summarize a completed sync and the time until the next one."""
    interval = humanize_duration(timedelta(seconds=status["Interval"] / NANOS_PER_SECOND)).lower()
    freeze_note = f"containers frozen for {status['StoodStill']:.2g} s"
    return f"Synced the replica on {status['Node']} ({freeze_note}). Next sync in {interval}."


replicate = Command(
    "replicate",
    _replicate,
    help="Replicate a volume to another node",
    arguments="VOLUME",
    arity=ONE,
    flags=(
        Flag("every", LONG_DURATION, "Sync interval, at least 1m (required to enable replication)"),
        Flag("node", TEXT, "Node that stores the replica (default: chosen automatically)", complete="node"),
        Flag(
            "failover-after",
            LONG_DURATION,
            "Time the primary node must be down before automatic failover (e.g. 2m, or 0 to disable)",
        ),
        Flag("rm", SWITCH, "Disable replication and remove the replica"),
        DETACH,
    ),
    aliases=("copy",),
    complete="volume",
    waits=Waits.OTHER,
    scope="cluster",
    names=Names("volume", "confirm", limit=1),
)
