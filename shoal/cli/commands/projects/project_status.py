"""`project status`: the output of `status` for a project that flags select, and that must be deployed."""

from shoal.cli.commands.projects.project import PROJECT_FLAGS, resolve_project_name
from shoal.cli.commands.status import SINCE, print_report, print_summary
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.errors import SilentExit
from shoal.client.flags.parser import ParsedArguments
lazy from shoal.cli.views.timeline import print_timeline


def _show_status(session: Session, parsed: ParsedArguments) -> None:
    name = resolve_project_name(session, parsed.flags)
    if "since" in parsed.flags:
        print_timeline(session, parsed.flags, stack=name)
        return
    report = session.client.get("/shoal/status", {"urls": "wait"})
    print_report(session, report)
    if not print_summary(session, name) or report.get("Troubles"):
        raise SilentExit(1)


status = Command(
    "status",
    _show_status,
    help="Show cluster problems and a summary of the project",
    flags=(*PROJECT_FLAGS, SINCE),
)
