"""`project history` and `rollback`: the revisions of the Compose project in the current directory.

They do what `stack history` and `stack rollback` do, and describe it in the words of the Compose file.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import zip_longest

from shoal.cli.commands.projects.project import PROJECT_FLAGS, confirm_project, resolve_project_name
from shoal.cli.commands.stacks import stack_revisions
from shoal.cli.framework.command import Command, Waits
from shoal.cli.output import get_terminal_width
from shoal.cli.session import Session
from shoal.cli.text_width import display_width, wrap_to_width
from shoal.client.connection.client import Json
from shoal.client.flags.parser import ParsedArguments
from shoal.client.util import humanize
from shoal.deploy.revisions import describe_outcome, format_commit
from shoal_common.api.stacks.deployments import REQUEST_CODES, RevisionOutcome
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion

_MAX_USER_WIDTH = 16
_MIN_CHANGE_WIDTH = 20


def _history(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    project = resolve_project_name(session, flags)
    if flags.has_any("revision", "quiet") or flags.text("format") not in ("", "table"):
        stack_revisions.print_history(session, project, flags)
        return
    revisions = stack_revisions.fetch_history(
        session, project, {"drift": True, "check": True, "changes": True}
    )
    width = get_terminal_width() if session.is_terminal and not flags.is_enabled("no-trunc") else 0
    for line in format_history(revisions, now=humanize.utc_now(), width=width):
        session.print_line(line)
    if not revisions:
        session.warn(
            f"Project {project} has no revisions. Its history starts with the next `{Suggestion('up')}`."
        )


def format_history(revisions: Sequence[Json], *, now: datetime, width: int) -> Iterator[str]:
    """Yield a table that fits `width`, with the live revision marked. With 0, each row is one line."""
    digits = max((len(str(revision["Revision"])) for revision in revisions), default=1)
    rows: list[list[list[str]]] = [[[""], ["WHEN"], ["BY"], ["RESULT"], ["CHANGE"]]]
    for revision, previous in zip_longest(revisions, revisions[1:]):
        outcome = revision["Outcome"]
        user = escape_control_chars(_get_user(revision))
        rows.append(
            [
                [f"{'*' if outcome == RevisionOutcome.LIVE else ' '}{revision['Revision']:>{digits}}"],
                [_format_age((now - datetime.fromisoformat(revision["CreatedAt"])).total_seconds())],
                wrap_to_width(user, _MAX_USER_WIDTH) if width else [user],
                [describe_outcome(revision)],
                [escape_control_chars(text) for text in _describe(revision, previous)],
            ]
        )
    widths = [max(display_width(text) for row in rows for text in row[column]) + 2 for column in range(4)]
    room = max(width - sum(widths), _MIN_CHANGE_WIDTH)
    for *cells, texts in rows:
        change = [line for text in texts for line in wrap_to_width(text, room, indent=2)]
        for *parts, last in zip_longest(*cells, change if width else ["; ".join(texts)], fillvalue=""):
            padded = (
                part + " " * (size - display_width(part)) for part, size in zip(parts, widths, strict=True)
            )
            yield ("".join(padded) + last).rstrip()


def _get_user(revision: Json) -> str:
    if revision["RollbackCause"]:
        return "Shoal"
    return str(revision.get("User") or ("Git" if revision["Source"] == "git" else revision["Author"]))


def _format_age(seconds: float) -> str:
    for unit, length in (("day", 86400), ("hour", 3600)):
        if seconds >= length:
            return format_count(int(seconds // length), unit)
    return f"{seconds // 60:.0f} min" if seconds >= 60 else "now"


def _describe(revision: Json, previous: Json) -> Iterator[str]:
    """Yield what tells a revision from its predecessor, and why it failed."""
    commit = format_commit(revision)
    changes = revision["Changes"] if "Changes" in revision else stack_revisions.summarize_services(revision)
    is_new_commit = commit and (previous is None or format_commit(previous) != commit)
    if revision["RolledBackTo"]:
        yield f"rollback to {revision['RolledBackTo']}{commit and f': {commit}'}"
    elif is_new_commit and revision["Source"] != "drift":
        yield commit
        # The commit stands for the new images, but a list must be complete.
        if not all(change.endswith(": image changed") for change in changes):
            yield from changes
    else:
        yield from changes or ["no service changed"]
        if revision["Source"] == "drift":
            yield "changed outside a deployment"
        elif revision.get("IsDirty"):
            yield "with uncommitted changes"
    if health := revision.get("Health"):
        yield f"{health['Service']}: {health['Message']}".removeprefix(f"{revision['Stack']}_")
    if revision["State"] == "failed" or revision.get("Code") in REQUEST_CODES:
        yield " ".join(revision["Message"].removeprefix(f"{revision['Stack']}_").split())
    if missing := revision.get("Unavailable"):
        yield f"cannot be restored: {' '.join(filter(None, (missing['Kind'], missing['Name'])))} is missing"


def _rollback(session: Session, parsed: ParsedArguments) -> None:
    project = resolve_project_name(session, parsed.flags)
    if not parsed.flags.is_enabled("dry-run"):
        confirm_project(session, parsed.flags)
    stack_revisions.roll_back(session, project, parsed.flags, is_project=True)


history = Command(
    "history",
    _history,
    help="Show the project's revisions",
    flags=(*PROJECT_FLAGS, *stack_revisions.HISTORY_FLAGS),
)
rollback = Command(
    "rollback",
    _rollback,
    help="Restore the project's previous revision",
    flags=(*PROJECT_FLAGS, *stack_revisions.ROLLBACK_FLAGS),
    waits=Waits.SERVICES,
    scope="cluster",
    usage_hint="To choose the revision, run `<rollback --to REVISION>`",
)
