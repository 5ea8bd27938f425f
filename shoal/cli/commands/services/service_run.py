"""`service run` and `service runs`: trigger a job and list its runs.

A scheduled job has one run per scheduled time. The list also includes skipped times, with the reason.
"""

from datetime import datetime

from shoal.cli.formatting.render import FORMAT, NO_TRUNC, Listing, get_output_format, print_listing, truncate
from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.services.convergence import wait_for_convergence
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.flags.parser import ParsedArguments
from shoal.client.flags.service import DETACH, QUIET_PROGRESS
from shoal.client.util import humanize
from shoal.deploy.progress import Target, WaitOptions
from shoal_common.text.humanize import humanize_duration

HEADERS = {
    "Run": "RUN",
    "State": "STATE",
    "Due": "DUE",
    "Started": "STARTED",
    "Duration": "DURATION",
    "ExitCode": "EXIT CODE",
    "Reason": "REASON",
}
LISTING = Listing({**HEADERS, "StartedAt": "STARTED AT"}, tuple(HEADERS))
"""`StartedAt` is the exact timestamp."""


def _run(session: Session, parsed: ParsedArguments) -> None:
    """Trigger a run and wait for it to finish.

    If another run is active, the job's --schedule-overlap policy applies, and the new run may be queued.
    """
    name = parsed.args[0]
    run_number = session.client.post(f"/shoal/services/{name}/run")["Run"]
    if not run_number:
        session.print_line(f"{name}: queued until the current run finishes")
        return
    session.print_line(f"{name}: run {run_number}")
    if not parsed.flags.is_enabled("detach"):
        target = Target(session.client.get(f"/services/{name}")["ID"])
        wait_for_convergence(
            session, target, WaitOptions(follow_run=True), quiet=parsed.flags.is_enabled("quiet")
        )


def _list_runs(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    response = session.client.get(f"/shoal/services/{parsed.args[0]}/runs")
    now, zone = humanize.utc_now(), response.get("Timezone", "UTC")
    rows = [
        build_run_row(run, zone, now=now, no_trunc=flags.is_enabled("no-trunc")) for run in response["Runs"]
    ]
    print_listing(session, LISTING, rows, get_output_format(flags), no_trunc=flags.is_enabled("no-trunc"))


def build_run_row(run: Json, zone: str, *, now: datetime, no_trunc: bool) -> dict[str, str]:
    """Build the table row for a run or for a skipped scheduled time."""
    due = humanize.format_time_in_zone(run["Due"], zone) if "Due" in run else "manual"
    if "Since" in run:  # a range of skipped times
        due = f"{humanize.format_time_in_zone(run['Since'], zone)} to {due}"
    reason = str(run.get("Reason") or "")
    cells = {
        "Run": str(run.get("Run", "")),
        "State": run["State"],
        "Due": due,
        "StartedAt": "",
        "Started": "",
        "Duration": "",
        "ExitCode": ", ".join(map(str, run.get("ExitCodes") or ())),
        "Reason": reason if no_trunc else truncate(reason, 60),
    }
    if started := run.get("StartedAt"):
        cells["StartedAt"] = started
        cells["Started"] = humanize.format_time_ago(started, now=now)
        if run["State"] != "replaced":
            end = datetime.fromisoformat(run["EndedAt"]) if "EndedAt" in run else now
            cells["Duration"] = humanize_duration(end - datetime.fromisoformat(started))
    return cells


run_command = Command(
    "run",
    _run,
    help="Run a job now",
    arguments="SERVICE",
    flags=(DETACH, QUIET_PROGRESS),
    complete="service",
    waits=Waits.SERVICES,
    names=Names("service", "confirm"),
)
runs = Command(
    "runs",
    _list_runs,
    help="List the runs of a job",
    arguments="SERVICE",
    flags=(FORMAT, NO_TRUNC),
    complete="service",
    names=Names("service", "resolve"),
)
