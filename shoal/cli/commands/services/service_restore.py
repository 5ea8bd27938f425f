"""`service restore`: restore all volumes of a service together, or undo that.

The cluster performs the restore. This command previews it, asks, and waits until the services are healthy.
"""

from collections.abc import Sequence
from decimal import Decimal

from shoal.cli.commands.volumes.volume_backup import (
    NO_UNDO,
    SKIP_DAMAGED,
    announcing_repository_wait,
    describe_restore_source,
    parse_restore_switches,
    wait_for_restored_data,
)
from shoal.cli.framework.command import ONE, Command, Names, Waits
from shoal.cli.prompts import YES, confirm_destructive_action
from shoal.cli.services.restarts import Affected, fetch_targets, print_result, wait_for_restart
from shoal.cli.services.wrapping import print_wrapped
from shoal.cli.session import Session
from shoal.client.connection.client import Json, escape_path_segment
from shoal.client.errors import CliError, UsageError
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.flags.service import DETACH
from shoal.client.flags.timestamps import parse_timestamp
from shoal.deploy.stack_name import validate_stack_name
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion


def _restore(session: Session, parsed: ParsedArguments) -> None:
    (name,) = parsed.args
    undo = Suggestion("service restore --undo", name)
    restore_services(session, [name], parsed.flags, subject=("service", name), undo=undo)


def restore_services(
    session: Session, services: Sequence[str], flags: Flags, *, subject: tuple[str, str], undo: Suggestion
) -> None:
    """Restore the services in one job. `subject` is the kind and the name of what the user has selected."""
    (first, *others), (kind, name) = services, subject
    path = f"/shoal/services/{escape_path_segment(first)}"
    selection = _parse_selection(flags) | ({"Services": others} if others else {})
    with announcing_repository_wait(session):
        preview = session.client.post(f"{path}/restore", selection, query={"dryRun": True})
    if others and "Services" not in preview:
        raise CliError(
            "this manager cannot restore several services together. Upgrade it, or name one service"
        )
    is_copied = any("Source" in volume for volume in preview["Volumes"])
    if "From" in selection and not selection["Undo"] and not is_copied:
        raise CliError("this manager cannot restore another project's backups. Upgrade it")
    _print_preview(session, preview)
    if flags.is_enabled("dry-run"):
        return
    owners = join_names(preview.get("Services") or [first])
    has_undo = not flags.is_enabled(NO_UNDO.name)
    if not flags.is_enabled("yes"):
        summary = f"All tasks that use these volumes will stop, and the data of {owners} will be replaced"
        summary += "" if has_undo else ". This cannot be undone"
        confirm_destructive_action(session, escape_control_chars(summary), "Continue?")
    confirmed = [volume["Backup"]["ID"] for volume in preview["Volumes"] if "Backup" in volume]
    with announcing_repository_wait(session):
        job = session.client.post(f"{path}/restore", {**selection, "Backups": confirmed})
    if flags.is_enabled("detach"):
        session.print_line(name)
        return
    wait_for_restored_data(
        session, [volume["Name"] for volume in job["Volumes"]], job["ID"], f"{kind} {name}"
    )
    way_back = f"The replaced data is retained for a day. To bring it back, run `{undo}`" if has_undo else ""
    affected = Affected(fetch_targets(session, {*job["Services"], *job["OtherServices"]}))
    wait_for_restart(session, affected, f"the data of {owners} was restored", undo=way_back)
    if way_back:
        print_wrapped(session, way_back)
    print_result(session, name, f"Restored the data of {kind} {name}.")


def _parse_selection(flags: Flags) -> Json:
    selection: Json = {"Undo": flags.is_enabled("undo"), "Swarm": flags.text("swarm")}
    if selection["Undo"] and selection["Swarm"]:
        raise UsageError("--undo cannot be combined with --swarm.")
    if flags.is_enabled("latest"):
        selection["Latest"] = True
    if "from" in flags:
        selection["From"] = validate_stack_name(flags.text("from"))
    if "at" in flags:
        try:
            seconds = parse_timestamp(flags.text("at"))
        except ValueError as error:
            hint = 'expected a value such as 2h, "yesterday 14:00" or 2026-01-31T15:04'
            raise CliError(f'invalid value for "at": {error}; {hint}') from None
        selection["At"] = int(Decimal(seconds).scaleb(9))
    return {**selection, **parse_restore_switches(flags)}


def _print_preview(session: Session, preview: Json) -> None:
    for volume in preview["Volumes"]:
        content = describe_restore_source(volume["Backup"]) if "Backup" in volume else "starts empty"
        origin = f", of {volume['Source']}" if "Source" in volume else ""
        print_wrapped(session, f"{volume['Name']} on {volume['Node']}: {content}{origin}")
    if preview["SourceReplica"] and len(preview["Volumes"]) > 1:
        session.print_line(f"Source replica: {preview['SourceReplica']:d}")
    session.report_warnings(preview)


FROM = Flag("from", TEXT, "Use the backups of this other project or stack", complete="stack")
RESTORE_FLAGS = (
    Flag("at", TEXT, 'Use the last backup before this time (e.g. 2h, "yesterday 14:00")'),
    DETACH,
    Flag("dry-run", SWITCH, "Show what would be replaced, without changing anything"),
    Flag("latest", SWITCH, "Use the newest backups, even if they are suspect"),
    NO_UNDO,
    SKIP_DAMAGED,
    Flag("swarm", TEXT, "Use the backups of the swarm with this ID"),
    Flag("undo", SWITCH, "Bring back the data that the last restore replaced"),
    YES,
)
restore = Command(
    "restore",
    _restore,
    help="Restore all volumes of a service from backups",
    arguments="SERVICE",
    arity=ONE,
    flags=RESTORE_FLAGS,
    complete="service",
    waits=Waits.SERVICES,
    names=Names("service", "confirm"),
)
