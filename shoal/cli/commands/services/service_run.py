"""`service run` and `service runs`: run a one-off command, trigger a job, and list a job's runs.

A scheduled job has one run per scheduled time. The list also includes skipped times, with the reason.
"""

from datetime import datetime

from shoal.cli.containers import one_off
from shoal.cli.formatting.render import FORMAT, NO_TRUNC, Listing, get_output_format, print_listing, truncate
from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.services.convergence import wait_for_convergence
from shoal.cli.services.one_off_copy import copy_service
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import UsageError
from shoal.client.flags.parser import ParsedArguments
from shoal.client.flags.service import DETACH, QUIET_PROGRESS
from shoal.client.services.create_spec import build_environment
from shoal.client.services.extensions import encode_extensions_header
from shoal.client.services.feature_gate import require_shoal
from shoal.client.util import humanize
from shoal.client.util.files import read_file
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
    if len(parsed.args) > 1 or "entrypoint" in parsed.flags:
        _run_command(session, parsed)
    elif unused := [flag.name for flag in one_off.FLAGS if flag.name in parsed.flags]:
        raise UsageError(f"--{unused[0]} requires a command")
    else:
        _trigger_job(session, parsed)


def _run_command(session: Session, parsed: ParsedArguments) -> None:
    """Run a command in a one-off copy of the deployed service, and exit with its exit code."""
    flags, (name, *command) = parsed.flags, parsed.args
    tty = one_off.should_allocate_tty(session, flags)
    require_shoal(session.client, new_feature="service run with a command")
    service = session.client.get(f"/services/{name}")
    variables = build_environment((), flags.get_list("env"), read=read_file, env=session.env)
    spec, options = copy_service(service, flags, command, variables, tty=tty)
    created = session.client.post("/services/create", spec, headers=encode_extensions_header(options))
    # The service's own deployment has shown any warnings about its spec.
    one_off.follow_job(session, flags, created["ID"], spec["Name"], tty=tty)


def _trigger_job(session: Session, parsed: ParsedArguments) -> None:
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
    help="Run a job now, or a one-off command",
    arguments="SERVICE [COMMAND] [ARG...]",
    flags=(DETACH, QUIET_PROGRESS, *one_off.FLAGS),
    interspersed="after-first",
    complete="service",
    waits=Waits.SERVICES,
    names=Names("service", "confirm", limit=1),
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
