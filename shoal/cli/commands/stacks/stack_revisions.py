"""Revision commands: `stack history`, `stack status` and `stack rollback`.

They work for any stack: from a stack file, a Compose project, a Git repository or Docker's CLI.
"""

from collections.abc import Iterable
from functools import partial

from shoal.cli.formatting.columns import CellContext, Column, print_objects
from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import (
    FORMAT,
    JSON_FORMAT,
    NO_TRUNC,
    QUIET,
    format_fitted_table,
    is_json_format,
    truncate,
)
from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.prompts import YES
from shoal.cli.services.convergence import wait_for_convergence
from shoal.cli.services.deployment_progress import build_service_table, format_headline, watch_deployment
from shoal.cli.services.outages import send_rollback
from shoal.cli.services.unrecorded_changes import wait_for_unrecorded_changes
from shoal.cli.services.verdict import check_not_degraded, wait_for_verdict
from shoal.cli.services.wrapping import print_wrapped
from shoal.cli.session import Session
from shoal.client.connection.client import Json, Query
from shoal.client.errors import CliError, DaemonUnavailable
from shoal.client.flags.parser import SWITCH, UINT, Flag, Flags, ParsedArguments
from shoal.client.util import humanize
from shoal.deploy.changed_keys import IGNORED_LABELS, RERUN_PATH
from shoal.deploy.field_names import describe_change
from shoal.deploy.origin import get_local_user
from shoal.deploy.progress import Target, WaitOptions
from shoal.deploy.revisions import describe_live, describe_state, format_commit
from shoal.deploy.stack_name import validate_stack_name
from shoal.deploy.wait import check_outcome, fetch_deployment, stack_path, wait_for_deployment
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion
from stack_specs.writing.difference import FieldChange

_SYMBOLS = {"create": "+", "update": "~", "remove": "-"}
_MAX_LISTED_SERVICES = 3


def _get_revision_number(flags: Flags, name: str) -> int:
    """Return the flag's revision number, or 0 if it is not set."""
    number: int = flags.value(name, 0)
    if name in flags and not 0 < number < 2**63:
        raise CliError(
            f'invalid argument "{number}" for --{name}: expected a revision number from the history'
        )
    return number


# -- history -------------------------------------------------------------------------------------------------
def _describe_revision(revision: Json) -> str:
    """Summarize what a revision changed, and why it failed."""
    parts = []
    if missing := revision.get("Unavailable"):
        parts.append(f"cannot be restored: {missing['Kind']} missing")
    if revision["RolledBackTo"]:
        kind = "automatic rollback" if revision["RollbackCause"] else "rollback"
        parts.append(f"{kind} to {revision['RolledBackTo']}")
    if revision["Source"] != "drift" and (commit := format_commit(revision)):
        parts.append(commit)
    if revision["State"] == "failed":
        return "; ".join((*parts, revision["Message"]))
    return "; ".join((*parts, *summarize_services(revision))) or "no spec changes"


def summarize_services(revision: Json) -> list[str]:
    """Return phrases such as "updated web, worker"."""
    parts = []
    for action, services in revision["Summary"].items():
        names = [name.removeprefix(f"{revision['Stack']}_") for name in services]
        if names:
            listed = (
                ", ".join(names)
                if len(names) <= _MAX_LISTED_SERVICES
                else format_count(len(names), "service")
            )
            parts.append(f"{action.lower()} {listed}")
    return parts


def _format_description(revision: Json, context: CellContext) -> str:
    text = " ".join(_describe_revision(revision).split())
    return text if context.no_trunc else truncate(text, 70)


COLUMNS = (
    Column("Revision", "REVISION", lambda row, _: str(row["Revision"])),
    Column(
        "CreatedSince", "CREATED", lambda row, cell: humanize.format_time_ago(row["CreatedAt"], now=cell.now)
    ),
    Column("CreatedAt", "CREATED AT", lambda row, _: row["CreatedAt"]),
    Column("FinishedAt", "FINISHED AT", lambda row, _: row["FinishedAt"] or ""),
    Column("Author", "AUTHOR", lambda row, _: row["Author"]),
    Column("User", "USER", lambda row, _: row.get("User", "")),
    Column("Source", "SOURCE", lambda row, _: row["Source"]),
    Column("Commit", "COMMIT", lambda row, cell: row["Commit"] if cell.no_trunc else row["Commit"][:7]),
    Column("CommitSubject", "COMMIT SUBJECT", lambda row, _: row["CommitSubject"]),
    Column("Dirty", "DIRTY", lambda row, _: bool(row.get("IsDirty"))),
    Column("State", "STATE", lambda row, _: describe_state(row)),
    Column("Outcome", "OUTCOME", lambda row, _: row["Outcome"]),
    Column("Code", "CODE", lambda row, _: row["Code"]),
    Column("Message", "MESSAGE", lambda row, _: row["Message"]),
    Column("Current", "CURRENT", lambda row, _: row["IsCurrent"]),
    Column("Description", "DESCRIPTION", _format_description),
)


def _history(session: Session, parsed: ParsedArguments) -> None:
    print_history(session, validate_stack_name(parsed.args[0]), parsed.flags)


def fetch_history(session: Session, stack: str, query: Query) -> list[Json]:
    return list(session.client.get(f"{stack_path(stack)}/deployments", query))


def print_history(session: Session, stack: str, flags: Flags) -> None:
    if number := _get_revision_number(flags, "revision"):
        revisions = [fetch_deployment(session, stack, number)]
    else:
        query = {} if flags.is_enabled("quiet") else {"drift": True, "check": True}
        revisions = fetch_history(session, stack, query)
    if number and not flags.is_enabled("quiet") and flags.text("format") in ("", "json"):
        diff = session.client.get(f"{stack_path(stack)}/deployments/{number}/diff")
        if is_json_format(flags):
            session.print_text(format_compact_json({**revisions[0], **diff}))
        else:
            _print_revision(session, revisions[0], diff)
        return
    fields = ("Revision", "CreatedSince", "Author", "Source", "State", "Description")
    print_objects(session, COLUMNS, fields, revisions, flags, key="Revision")
    for revision in revisions:
        if missing := revision.get("Unavailable"):
            session.warn(f"WARNING: {missing['Message']}")
    if not revisions:
        session.warn(f"Stack {stack} has no revisions. Its history starts with its next deployment.")


def _print_revision(session: Session, revision: Json, diff: Json) -> None:
    _print_summary(session, revision)
    session.print_line()
    if diff["From"]:
        session.print_line(f"Changes since revision {diff['From']}:" if diff["Steps"] else "No spec changes.")
    elif revision["Revision"] > 1:
        session.print_line("Changes (without details, because the previous revision has expired):")
    _print_steps(session, diff["Steps"])


def _print_summary(session: Session, status: Json) -> None:
    now = humanize.utc_now()
    cause = status["RollbackCause"]
    fields = {
        "Message": status["Message"],
        "Cause": cause and f"revision {cause['Revision']} failed: {cause['Message']}",
        "Live": _describe_own_rollback(status),
        "Author": status["Author"],
        "User": status.get("User"),
        "Source": status["Source"],
        "Commit": format_commit(status),
        "Created": humanize.format_time_ago(status["CreatedAt"], now=now),
        "Finished": status["FinishedAt"] and humanize.format_time_ago(status["FinishedAt"], now=now),
        "Deadline": status["Deadline"] and humanize.truncate_to_seconds(status["Deadline"]),
    }
    session.print_line(format_headline(status))
    for name, value in fields.items():
        if value:
            print_wrapped(session, f"{name + ':':<10}{value}", indent=10)


def _describe_own_rollback(status: Json) -> str:
    live = status.get("LiveRevision")
    is_undone = live and status["IsCurrent"] and live != status["Revision"]
    return f"revision {live}, because this one was rolled back automatically" if is_undone else ""


def _print_steps(session: Session, steps: Iterable[Json], *, project: str = "") -> None:
    """With `project`, objects have the names that its Compose file gives them."""
    for step in steps:
        subject = f"{step['Kind']} {step['Name'].removeprefix(project and f'{project}_')}"
        if step["Kind"] == "file":
            subject = "stored Compose file" if project else "stack file"
        session.print_line(
            f"{_SYMBOLS[step['Action']]} {subject}{' (restarts tasks)' if step['Restarts'] else ''}"
        )
        for change in step["Changes"]:
            if change["Path"] in (*IGNORED_LABELS, RERUN_PATH):
                continue
            if change["Path"] == "mounted files":
                session.print_line("    mounted files changed")
                continue
            field = FieldChange(change["Path"], change["Before"], change["After"])
            commits = change.get("BeforeCommit", ""), change.get("AfterCommit", "")
            text = describe_change(field, commits) if step["Kind"] == "service" else field
            print_wrapped(session, f"    {text}")


# -- status --------------------------------------------------------------------------------------------------
def _status(session: Session, parsed: ParsedArguments) -> None:
    stack, flags = validate_stack_name(parsed.args[0]), parsed.flags
    is_json, should_wait = is_json_format(flags), flags.is_enabled("wait")
    if "wait-timeout" in flags and not should_wait:
        raise CliError("--wait-timeout requires --wait")
    if should_wait and not wait_for_unrecorded_changes(session, stack, is_json=is_json):
        return
    statuses: list[Json] = []
    try:
        if not should_wait:
            statuses.append(fetch_deployment(session, stack))
            check_outcome(statuses[0])
        elif is_json:
            status = wait_for_deployment(session, stack, on_status=partial(_replace, statuses))
            _replace(statuses, wait_for_verdict(session, stack, status["Revision"]))
        else:
            check_not_degraded(wait_for_verdict(session, stack, watch_deployment(session, stack)["Revision"]))
        for status in statuses:
            check_not_degraded(status)
    finally:
        # A failed deployment is printed too.
        for status in statuses:
            _print_status(session, status, is_json=is_json)


def _replace(statuses: list[Json], status: Json) -> None:
    statuses[:] = [status]


def _print_status(session: Session, status: Json, *, is_json: bool) -> None:
    if is_json:
        session.print_text(format_compact_json(status))
        return
    _print_summary(session, status)
    session.print_line()
    session.out.write(format_fitted_table(session, build_service_table(status, with_old_tasks=True)))


# -- rollback ------------------------------------------------------------------------------------------------
def _rollback(session: Session, parsed: ParsedArguments) -> None:
    roll_back(session, validate_stack_name(parsed.args[0]), parsed.flags)


def roll_back(session: Session, stack: str, flags: Flags, *, is_project: bool = False) -> None:
    subject = f"project {stack} on {session.cluster_name}" if is_project else f"stack {stack}"
    is_dry_run, is_quiet = flags.is_enabled("dry-run"), flags.is_enabled("quiet")
    body = {"To": _get_revision_number(flags, "to"), "DryRun": is_dry_run, "User": get_local_user()}
    path = f"{stack_path(stack)}/rollback"
    try:
        response = send_rollback(session, flags, lambda guard: session.client.post(path, body, guard))
    except DaemonUnavailable as error:
        if is_dry_run:
            raise
        # Repeating a rollback would undo it.
        command = (
            Suggestion("project history", project=stack) if is_project else Suggestion("stack history", stack)
        )
        raise CliError(f"{error.message} Check `{command}` before you try again") from error
    session.report_warnings(response)
    target = response["RolledBackTo"]
    if not response["Changed"]:
        session.print_line(f"{subject[0].upper()}{subject[1:]} already matches revision {target}")
        if not is_dry_run and not flags.is_enabled("detach"):
            _wait_for_unchanged(session, stack)
            wait_for_verdict(session, stack)
            # A failed revision stays current after its services have rolled themselves back.
            if not is_quiet and (status := fetch_deployment(session, stack))["State"] == "successful":
                print_wrapped(session, describe_live(status))
        return
    if is_dry_run:
        effect = "make these changes:" if response["Steps"] else "only record a new revision"
        session.print_line(f"A rollback of {subject} to revision {target} would {effect}")
    else:
        session.print_line(f"Rolling back {subject} to revision {target} as revision {response['Revision']}")
    if is_dry_run or not is_quiet:
        _print_steps(session, response["Steps"], project=stack if is_project else "")
    if not is_dry_run and not flags.is_enabled("detach"):
        status = watch_deployment(session, stack, response["Revision"], quiet=is_quiet, is_project=is_project)
        status = wait_for_verdict(session, stack, status["Revision"])
        if not is_quiet:
            print_wrapped(session, describe_live(status))
            session.print_line("Data and migrations were not rolled back.")


def _wait_for_unchanged(session: Session, stack: str) -> None:
    status = fetch_deployment(session, stack)
    rows = [row for row in status["Services"] if row["Code"] != "service_removed"]
    # Nothing was restarted, so a failure that persists is final.
    if status["State"] == "failed" and any(row["State"] not in ("healthy", "degraded") for row in rows):
        check_outcome(status)
    targets = {row["Name"]: Target(row["ID"]) for row in rows}
    options = WaitOptions(stack=stack)
    wait_for_convergence(session, targets, options, quiet=True)


HISTORY_FLAGS = (
    FORMAT,
    NO_TRUNC,
    QUIET._replace(help="Print only revision numbers"),
    Flag("revision", UINT, "Show the details and changes of one revision"),
)
ROLLBACK_FLAGS = (
    Flag("detach", SWITCH, "Do not wait for the rollback to finish", short="d"),
    Flag("dry-run", SWITCH, "Preview the changes without applying them"),
    Flag("quiet", SWITCH, "Suppress progress output", short="q"),
    YES,
    Flag("to", UINT, "Revision to restore (default: the last successful one before the latest change)"),
)
history = Command(
    "history",
    _history,
    help="Show the revisions of a stack",
    arguments="STACK",
    flags=HISTORY_FLAGS,
    complete="stack",
    names=Names("stack", "resolve"),
)
status = Command(
    "status",
    _status,
    help="Show the progress of a stack's current deployment",
    arguments="STACK",
    flags=(JSON_FORMAT, Flag("wait", SWITCH, "Wait for the deployment to finish", short="w")),
    complete="stack",
    waits=Waits.SERVICES,
    names=Names("stack", "resolve"),
)
rollback = Command(
    "rollback",
    _rollback,
    help="Restore a previous revision of a stack",
    arguments="STACK",
    flags=ROLLBACK_FLAGS,
    complete="stack",
    waits=Waits.SERVICES,
    names=Names("stack", "confirm"),
)
