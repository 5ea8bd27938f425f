"""`node reboot`: reboot hosts one at a time.

The leader performs the reboots. This command previews them, asks if necessary, and shows their progress. It
keeps polling while the node that it is connected to reboots.
"""

from collections.abc import Iterator

from shoal.cli.framework.command import Command, Waits
from shoal.cli.prompts import confirm_destructive_action
from shoal.cli.services.maintenance_progress import OperationKind, check_services, watch_operation
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import UsageError
from shoal.client.flags.parser import POSITIVE_DURATION, SWITCH, Flag, Flags, ParsedArguments
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_count, join_names
from shoal_common.text.suggestion import Suggestion

PATH = "/shoal/reboot"
REBOOT = OperationKind(
    path=PATH,
    noun="reboot",
    participle="rebooted",
    resume_command=Suggestion("node reboot --resume"),
    cancel_command=Suggestion("node reboot --cancel"),
)
_START_FLAGS = ("dry-run", "force", "timeout")


def _reboot(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    modes = [name for name in ("all", "required", "cancel", "resume") if flags.is_enabled(name)]
    if len(modes) + bool(parsed.args) != 1:
        raise UsageError("specify either nodes or one of --all, --required, --cancel and --resume.")
    if modes in (["cancel"], ["resume"]):
        if unused := [name for name in _START_FLAGS if name in flags]:
            raise UsageError(f"--{unused[0]} cannot be combined with --{modes[0]}.")
        response = session.client.post(f"{PATH}/{modes[0]}")
        session.report_warnings(response)
        if modes == ["cancel"]:
            session.print_line("The reboot was canceled.")
            return
        affected = check_services(session, flags)
    elif (request := _confirm(session, parsed.args, flags)) is not None:
        affected = check_services(session, flags)
        response = session.client.post(PATH, request)
    else:
        return
    if not flags.is_enabled("detach"):
        watch_operation(session, REBOOT, response["ID"], affected)


def _confirm(session: Session, names: tuple[str, ...], flags: Flags) -> Json:
    """Show the plan, and return the request that starts it, or None if nothing is to be started."""
    body = {
        "Nodes": list(names),
        "All": flags.is_enabled("all"),
        "Required": flags.is_enabled("required"),
        "Force": flags.is_enabled("force"),
        "Timeout": flags.value("timeout"),
    }
    preview = session.client.post(PATH, body, {"dryRun": True})
    session.report_warnings(preview)
    if not preview["Nodes"]:
        session.print_line("No node needs a reboot.")
        return None
    for line in _format_plan(preview["Nodes"]):
        session.print_line(line)
    managers = [node["Name"] for node in preview["Nodes"] if node["InterruptsControlPlane"]]
    if managers:
        outage = (
            "With fewer than three managers, the cluster cannot be changed and failed tasks are not replaced "
            f"during the reboot of {escape_control_chars(join_names(managers))}"
        )
        if flags.is_enabled("yes") or flags.is_enabled("dry-run"):
            session.print_line(f"{outage}.")
        else:
            confirm_destructive_action(session, outage, "Continue?")
    if flags.is_enabled("dry-run"):
        return None
    # Reboot exactly the nodes that were shown.
    shown = {"Nodes": [node["ID"] for node in preview["Nodes"]], "All": False, "Required": False}
    return {**body, **shown, "AllowOutage": bool(managers)}


def _format_plan(nodes: list[Json]) -> Iterator[str]:
    yield "Nodes to reboot, one at a time:"
    for node in nodes:
        yield f"  {node['Name']}: {format_count(node['MovedTasks'], 'task')} to reschedule"
        until = "it is back" if node["Availability"] == "active" else "you activate the node"
        for task in node["PinnedTasks"]:
            yield f"    {task['Name']} is down until {until} ({task['Reason']})"
        for service in node["ExceededBudgets"]:
            yield f"    {service} exceeds its disruption budget, which requires --force"


reboot = Command(
    "reboot",
    _reboot,
    help="Drain, reboot and reactivate nodes, one at a time",
    arguments="[NODE...]",
    flags=(
        Flag("all", SWITCH, "Reboot all nodes", short="a"),
        Flag("cancel", SWITCH, "Cancel the reboot that is running or halted"),
        Flag("detach", SWITCH, "Exit without waiting for the reboots", short="d"),
        Flag("dry-run", SWITCH, "Show the order of the nodes and the tasks that would be down"),
        Flag(
            "force",
            SWITCH,
            "Proceed if pinned replicas exceed a disruption budget, or if the DNS provider fails",
        ),
        Flag("required", SWITCH, "Reboot the nodes whose host needs a reboot"),
        Flag("resume", SWITCH, "Continue a halted reboot, or follow a running one"),
        Flag("timeout", POSITIVE_DURATION, "Maximum time for each step of a node (ms|s|m|h) (default 15m)"),
        Flag("yes", SWITCH, "Confirm an interruption of the control plane", short="y"),
    ),
    complete="node",
    waits=Waits.SERVICES,
)
