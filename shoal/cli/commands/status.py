"""`status`: show cluster problems, their causes and how to fix them.

The managers make the diagnosis, and this command only renders it. Exits with 1 if there is a problem, for use
in scripts and monitoring. In a project's directory, a summary of the project follows. With --since, it
prints the timeline instead, and exits with 0.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime

from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import JSON_FORMAT, format_page, is_json_format
from shoal.cli.framework.command import Command
from shoal.cli.output import get_terminal_width
from shoal.cli.project_directory import find_project_name
from shoal.cli.session import Session
from shoal.cli.text_width import display_width, wrap_words
from shoal.cli.views.explanations import format_problem_details
from shoal.client.connection.client import Json
from shoal.client.errors import CliError, SilentExit
from shoal.client.flags.parser import TEXT, Flag, ParsedArguments
from shoal.client.util.humanize import format_decimal_size, format_time_ago, utc_now
from shoal_common.text.humanize import format_count, humanize_future_time
lazy from shoal.cli.views.timeline import print_timeline
lazy from shoal.deploy.summary import StackSummary, build_services_request, build_summary, list_requests

SINCE = Flag("since", TEXT, "Show what happened after a timestamp or relative time (e.g. 12h or yesterday)")
MAX_SERVICE_NAMES = 10
MAX_RELAYED_PAIRS = 10
"""Maximum number of relayed node pairs to show, highest traffic first."""


def format_status(report: Json, now: datetime, width: int = 0) -> Iterator[str]:
    """Yield the status report as lines: problems (with cause, impact and fix), notes and upcoming problems.

    Without a leader the list may be incomplete, so no problem count is shown. `now` is in the user's time
    zone. Lines are wrapped at `width`, unless it is 0.
    """
    problems, notes = report.get("Troubles") or [], report.get("Notes") or []
    unavailable = report.get("UnavailableServices") or []
    unconfirmed = [name for note in notes for name in note.get("Details", {}).get("unconfirmed_services", ())]
    if (affected := unavailable or unconfirmed) and not problems:
        names = ", ".join(affected[:MAX_SERVICE_NAMES]) + (", ..." if affected[MAX_SERVICE_NAMES:] else "")
        state = f"{'has' if len(affected) == 1 else 'have'} no ready tasks" if unavailable else "may be down"
        yield from wrap_words(f"{format_count(len(affected), 'service')} {state}: {names}", width, indent=2)
    elif not problems:
        yield (
            f"Cluster is healthy: {_format_field_count(report, 'Nodes', 'node')}, "
            f"{_format_field_count(report, 'Services', 'service')}, "
            f"{_format_field_count(report, 'ServingTasks', 'task')} ready"
        )
    elif report.get("Leader"):
        yield (
            "1 problem needs attention" if len(problems) == 1 else f"{len(problems)} problems need attention"
        )
        yield ""
    # Notes are rendered like problems, but are not counted.
    for index, problem in enumerate((*problems, *notes)):
        if index or not problems:
            yield ""
        yield from wrap_words(
            f"{'' if index < len(problems) else 'Note: '}{problem['Title']}", width, indent=4
        )
        yield from format_problem_details(problem, width)
    upcoming = report.get("Soon") or []
    if upcoming:
        yield ""
        yield "Upcoming problems"
    for problem in upcoming:
        yield from wrap_words(f"  {_format_title(problem, now)}", width, indent=4)
        yield from format_problem_details(problem, width, indent="    ")
    if backups := report.get("ClusterBackup"):
        yield ""
        yield from wrap_words(format_backup_times(backups, now), width)
    yield from _format_relayed_pairs(report.get("Relayed") or [])


def format_backup_times(backups: Json, now: datetime) -> str:
    if not backups["Active"]:
        return "Cluster backups are paused until the cluster is activated"
    backup, verification = (
        format_time_ago(backups[key], now=now).lower() if backups[key] else "never"
        for key in ("BackedUpAt", "VerifiedAt")
    )
    return f"Last complete cluster backup: {backup}. Last successful verification: {verification}"


def _format_relayed_pairs(pairs: Sequence[Json]) -> Iterator[str]:
    """Yield a line for each pair of nodes that communicate through a relay node, which may incur bandwidth
    charges.
    """
    if pairs:
        yield ""
        yield "Relayed connections"
    for pair in pairs[:MAX_RELAYED_PAIRS]:
        names, rate = " and ".join(pair["Nodes"]), format_decimal_size(pair["BytesPerSecond"])
        yield f"  {names} via {pair['Relay']}: {rate}/s"
    if len(pairs) > MAX_RELAYED_PAIRS:
        yield f"  and {format_count(len(pairs) - MAX_RELAYED_PAIRS, 'pair')} with less traffic"


def _format_title(problem: Json, now: datetime) -> str:
    """Return the problem's title with its timestamp in the user's time zone."""
    title: str = problem["Title"]
    if not problem.get("At"):
        return title
    local_time = datetime.fromisoformat(problem["At"]).astimezone(now.tzinfo)
    # The managers embed the time in the title without knowing the user's time zone.
    return title.replace(problem["When"], humanize_future_time(local_time, now))


def _format_field_count(report: Json, field: str, noun: str) -> str:
    return format_count(report.get(field) or 0, noun)


def print_report(session: Session, report: Json) -> None:
    width = get_terminal_width() if session.is_terminal else 0
    session.print_advice(format_page([*format_status(report, datetime.now().astimezone(), width)]))
    session.flush()


def print_summary(session: Session, name: str) -> bool:
    """Print a project's summary after a blank line. Returns False if the project is not deployed."""
    services = session.client.get(*build_services_request(name))
    responses: dict[str, Json | CliError] = {}
    for subject, request in list_requests(name, services).items():
        try:
            responses[subject] = session.client.get(*request)
        except CliError as error:
            responses[subject] = error
    summary = build_summary(name, services, responses, utc_now())
    width = get_terminal_width() if session.is_terminal else 0
    session.print_advice(format_page(["", *format_summary(summary, width)]))
    return bool(summary.services)


def format_summary(summary: StackSummary, width: int) -> Iterator[str]:
    """Yield the lines of a summary, wrapped at `width` unless it is 0."""
    if not summary.services:
        yield f"Project {summary.name} is not deployed"
        return
    yield f"Project {summary.name}"
    for revision in summary.revisions:
        yield from wrap_words(f"  {revision.state}, {revision.age}", width, indent=2)
        if revision.commit:
            yield from wrap_words(f"    {revision.commit}", width)
    name_width = max(display_width(service.name) for service in summary.services)
    indent = min(name_width, 16) + 4
    for service in summary.services:
        start = f"  {service.name}{' ' * (name_width - display_width(service.name))}  "
        yield from _fill(
            start, [f"{service.replicas} {service.nodes}".rstrip(), *service.addresses], width, indent=indent
        )
        volumes = [f"volume {volume.label}: {volume.backup}" for volume in service.volumes]
        for detail in filter(None, (*service.url_checks, *service.rollout, service.requests, *volumes)):
            yield from wrap_words(" " * indent + detail, width, indent=2)
    for note in summary.notes:
        yield from wrap_words(f"  {note}", width, indent=2)


def _fill(start: str, items: Sequence[str], width: int, *, indent: int) -> Iterator[str]:
    """Yield lines that begin with `start` and hold as many whole items as fit."""
    line = start + items[0]
    for item in items[1:]:
        if width and display_width(f"{line}  {item}") > width:
            yield from wrap_words(line, width, indent=2)
            line = " " * indent + item
        else:
            line += f"  {item}"
    yield from wrap_words(line, width, indent=2)


def _add_project_summary(session: Session) -> None:
    """In a project's directory, print its summary. No failure of it may change the exit status."""
    try:
        if name := find_project_name(session):
            print_summary(session, name)
    except Exception as error:  # noqa: BLE001 - monitoring depends on the exit status
        session.warn(
            f"Cannot summarize the project: {error.cause if isinstance(error, CliError) else repr(error)}"
        )


def _show_status(session: Session, parsed: ParsedArguments) -> None:
    """Print the status report, and exit with 1 if there are problems."""
    flags = parsed.flags
    if "since" in flags:
        print_timeline(session, flags, stack=flags.text("stack"), service=flags.text("service"))
        return
    if flags.has_any("stack", "service"):
        raise CliError("--stack and --service filter the timeline. Specify its period, as in --since 12h")
    use_json = is_json_format(parsed.flags)
    report = session.client.get("/shoal/status", {"urls": "wait"})
    if use_json:
        session.print_line(format_compact_json(report))
    else:
        print_report(session, report)
        # Without a leader, each further request would only wait for one.
        if report.get("Leader"):
            _add_project_summary(session)
    if report.get("Troubles"):
        raise SilentExit(1)


status = Command(
    "status",
    _show_status,
    help="Show cluster problems with their causes and fixes",
    flags=(
        JSON_FORMAT,
        Flag("service", TEXT, "With --since, show only this service's part", complete="service"),
        SINCE,
        Flag("stack", TEXT, "With --since, show only this stack's or project's part", complete="stack"),
    ),
    scope="cluster",
    usage_hint="For one service, run `<service why SERVICE>`",
)
