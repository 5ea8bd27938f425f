"""`shoal cluster restore` and `activate`, and the progress and report that `cluster create --restore` shares.

The leader restores the data, so an interrupted command can simply be repeated.
"""

from collections.abc import Iterator

import msgspec

from shoal.cli.commands.cluster import swarm
from shoal.cli.commands.volumes.volume_backup import (
    SKIP_DAMAGED,
    announcing_repository_wait,
    parse_skip_damaged,
)
from shoal.cli.formatting.columns import Column, print_objects
from shoal.cli.framework.command import Command, Waits
from shoal.cli.services.progress_line import ProgressDisplay
from shoal.cli.services.restarts import Affected, wait_for_restart
from shoal.cli.session import Session
from shoal.client.connection.client import Client, Json
from shoal.client.errors import CliError, ConvergenceError
from shoal.client.flags.parser import COUNT, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.flags.swarm import JOIN_FLAGS
from shoal.client.recovery_file import read_recovery_file
from shoal.client.util.humanize import format_decimal_size, format_time_ago, utc_now
from shoal.client.waiting import Waiter
from shoal.deploy.progress import Target
from shoal_common.api.access.teams import REVIVED_CREDENTIALS
from shoal_common.api.storage.cluster_backups import RecoveryFile
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion, repeat_flag

_PATH = "/shoal/cluster/restore"
_COLUMNS = (
    Column("Name", "VOLUME", lambda volume, _: volume["Name"]),
    Column("State", "STATE", lambda volume, _: volume["State"]),
    Column(
        "Age",
        "DATA FROM",
        lambda volume, context: format_time_ago(volume["At"], now=context.now) if volume["At"] else "",
    ),
    Column("Size", "SIZE", lambda volume, _: format_decimal_size(volume["Size"]) if volume["At"] else ""),
    Column("Node", "NODE", lambda volume, _: volume["Node"]),
)


def _restore(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    request_restore(
        session, session.client, read_recovery_file(parsed.args[0]), flags, nodes=flags.number("nodes") or 0
    )
    if flags.is_enabled("dry-run"):
        session.print_line("Dry run: no changes were made.")
    elif not flags.is_enabled("detach"):
        follow_restore(session, flags)


def request_restore(
    session: Session, client: Client, recovery: RecoveryFile, flags: Flags, *, nodes: int
) -> Json:
    """Start or resume the restore or, with --dry-run, print what it would bring back."""
    init = swarm.build_init_request(flags)
    body = {
        "Recovery": msgspec.to_builtins(recovery),
        "Backup": flags.text("backup"),
        "Nodes": nodes,
        "Init": init,
        **parse_skip_damaged(flags),
    }
    with announcing_repository_wait(session):
        status = client.post(_PATH, body, query={"dryRun": flags.is_enabled("dry-run")})
    session.report_progress(
        f"Backup {status['BackupID']} of cluster {status['SourceClusterID']}, "
        f"{format_time_ago(status['At'], now=utc_now()).lower()}: "
        f"{format_count(len(status['Services']), 'service')}, "
        f"{format_count(len(status['Volumes']), 'volume')}"
    )
    if flags.is_enabled("dry-run"):
        _print_report(session, {**status, "Addresses": []}, flags)
    else:
        swarm.report_encryption(session, init, client.get("/swarm"))
    return status


def follow_restore(session: Session, flags: Flags) -> None:
    """Wait for the data and the services, and print the result. Raises CliError unless all are back."""
    display = ProgressDisplay(session)
    ongoing = "The restore continues in the background. Run the same command again to follow it."
    with Waiter(session, ongoing) as waiter:
        while not (status := waiter.get(_PATH))["Ended"]:
            display.show(*_format_progress(status))
            waiter.pause()
    display.clear()
    errors = [f"image {name}: {error}" for name, error in status["ImageErrors"].items()]
    errors += (
        f"volume {volume['Name']}: {volume['Message']}" for volume in status["Volumes"] if volume["Message"]
    )
    targets = {
        name: Target(service_id)
        for name, service_id in sorted(status["Services"].items())
        if name not in status["UnplacedServices"]
    }
    try:
        if targets and not errors:
            session.report_progress(f"waiting for {format_count(len(targets), 'service')}")
            wait_for_restart(session, Affected(targets), "the cluster was restored")
    finally:
        _print_report(session, status, flags)
        _print_next_steps(session, status)
    if errors:
        lines = ["the restore is incomplete:", *errors, "Fix the cause, then run the same command again."]
        raise CliError("\n".join(map(escape_control_chars, lines)))
    check_placed(status)


def check_placed(status: Json) -> None:
    """Raise ConvergenceError if a service or a copy of a volume still waits for a node."""
    if unplaced := status["UnplacedServices"]:
        raise ConvergenceError(f"{format_count(len(unplaced), 'service')} cannot be placed")
    if waiting := _list_volumes(status, "no node"):
        raise ConvergenceError(f"no node can take {escape_control_chars(', '.join(waiting))}")


def _list_volumes(status: Json, state: str) -> list[str]:
    return [volume["Name"] for volume in status["Volumes"] if volume["State"] == state]


def _format_progress(status: Json) -> tuple[str, str]:
    """Return the progress with and without byte counts."""
    volumes = [volume for volume in status["Volumes"] if volume["At"]]
    restored = sum(volume["State"] in ("restored", "partly restored") for volume in volumes)
    brief = f"restored {restored} of {format_count(len(volumes), 'volume')}"
    if status["PendingImages"]:
        brief += f", {format_count(len(status['PendingImages']), 'image')} left"
    if reason := next(filter(None, (volume["Message"] for volume in volumes)), status["WaitsFor"]):
        brief += f"; waiting: {reason}"
    if status["MissingNodes"]:
        brief = f"waiting for {format_count(status['MissingNodes'], 'more node')} to join"
    done, size = (format_decimal_size(sum(volume[key] for volume in volumes)) for key in ("Done", "Size"))
    return f"{brief} ({done} of {size})", brief


def _print_report(session: Session, status: Json, flags: Flags) -> None:
    if status["Volumes"]:
        session.print_line()
        print_objects(
            session, _COLUMNS, [column.field for column in _COLUMNS], status["Volumes"], flags, key="Name"
        )
    _print_data_warnings(session, status)
    skipped = {
        volume["Name"]: backup for volume in status["Volumes"] if (backup := volume.get("SkippedBackup"))
    }
    if skipped:
        session.print_text("\nVolumes with a newer backup that is not restored:")
    for name, backup in skipped.items():
        age = format_time_ago(backup["At"], now=utc_now()).lower()
        session.print_line(f"  {name}: backup {backup['ID']} from {age} is skipped: {backup['Reason']}")
        if backup["Command"]:
            session.print_line(f"    To restore it, run `{backup['Command']}`")
    if not_covered := status.get("NotCovered", {}):
        session.print_text(
            '\nNot in the backup. Tasks wait for those marked "no backup", and start without the rest:'
        )
    for name, reason in not_covered.items():
        session.print_line(f"  {name} ({reason})")
    if status["UnplacedServices"]:
        session.print_text("\nServices that cannot be placed:")
    for name, reason in status["UnplacedServices"].items():
        session.print_line(f"  {name}: {reason}")
    if status["Hostnames"]:
        session.print_text("\nDNS records to change:")
    for hostname in status["Hostnames"]:
        session.print_line(f"  {hostname} -> {', '.join(status['Addresses']) or 'the new ingress nodes'}")
    session.print_line()


def _print_data_warnings(session: Session, status: Json) -> None:
    if damaged := status.get("DamagedSnapshots", ()):
        session.print_line()
        session.print_line(
            f"Backup {status['BackupID']} is the newest that can be read. These damaged files in the "
            "repository may have held a newer one:"
        )
    for snapshot_id in damaged:
        session.print_line(f"  snapshots/{snapshot_id}")
    volumes = {volume["Name"]: volume for volume in status["Volumes"]}
    if omitted := {name: volume["Omitted"] for name, volume in volumes.items() if volume.get("Omitted")}:
        session.print_text("\nVolumes that were restored without their damaged files:")
    for name, files in omitted.items():
        session.print_line(f"  {name}: {files}")
    if groups := status.get("MixedAges", ()):
        session.print_text("\nVolumes that are used together, but differ in age:")
    for names in groups:
        ages = (f"{name} ({format_time_ago(volumes[name]['At'], now=utc_now()).lower()})" for name in names)
        session.print_line(f"  {', '.join(ages)}")


def _print_next_steps(session: Session, status: Json) -> None:
    for step in _iter_next_steps(status):
        session.print_line(step)


def _iter_next_steps(status: Json) -> Iterator[str]:
    for name in _list_volumes(status, "no backup"):
        if is_host_path(name):
            # A task is rejected on a node that lacks the path, and may still wait for another one.
            yield (
                f"To start the tasks that mount {name}, copy or create that path on a node, and run "
                f"`{Suggestion('volume set-primary --detach', name, 'NODE')}`."
            )
        else:
            yield f"To start without the data of {name}, run `{Suggestion('volume forget', name)}`."
    for name in _list_volumes(status, "no node"):
        yield (
            f"Each node that could take {name} has another copy, or can't run its service. It is restored "
            f"when a suitable node joins. To give it up, run `{Suggestion('volume forget', name)}`."
        )
    for name, labels in status.get("NodeLabels", {}).items():
        options = repeat_flag("--label-add", map("=".join, labels.items()))
        yield f"To give a node the labels of {name}, run `{Suggestion('node update', *options, 'NODE')}`."
    if status.get("HasTeams"):
        yield REVIVED_CREDENTIALS
        yield (
            "A backup has no daemon settings. For team members and CI to connect, set team-hosts in "
            "/etc/shoal/daemon.json on the managers, and restart shoald."
        )
    if status["AutoLock"]:
        yield f"Autolock is on. Save the key that `{Suggestion('swarm unlock-key')}` prints."
    yield "Scheduled jobs, Git syncs, image updates, certificate renewals, alerts and backups are paused."
    yield f"Once the original cluster is shut down, run `{Suggestion('cluster activate')}`."


def _activate(session: Session, parsed: ParsedArguments) -> None:
    session.client.post("/shoal/cluster/activate", query={"force": parsed.flags.is_enabled("force")})
    session.print_line("The cluster is active.")


BACKUP_FLAG = Flag("backup", TEXT, "ID of the cluster backup to restore (default: the latest)")
restore = Command(
    "restore",
    _restore,
    help="Create a cluster from a backup on this daemon, or continue its restore",
    arguments="RECOVERY-FILE",
    complete="file",
    flags=(
        *JOIN_FLAGS,
        *(flag for flag in swarm.init.flags if flag.name == "web-address"),
        BACKUP_FLAG,
        Flag("detach", SWITCH, "Exit once the cluster state is restored", short="d"),
        Flag("dry-run", SWITCH, "Read the backup and list its contents without changing anything"),
        Flag("nodes", COUNT, "Number of nodes to wait for before placing the data", default="1"),
        SKIP_DAMAGED,
    ),
    waits=Waits.SERVICES,
)
activate = Command(
    "activate",
    _activate,
    help="Start the scheduled jobs, Git syncs, alerts and backups of a restored cluster",
    flags=(Flag("force", SWITCH, "Activate even if some data is not restored", short="f"),),
)
