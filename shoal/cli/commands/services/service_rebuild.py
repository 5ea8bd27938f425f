"""`service rebuild`: start one replica of a stateful service over, so that it copies the data from its peers.

The cluster performs the rebuild. This command previews it, asks, and shows the new task's progress.
"""

from shoal.cli.framework.command import Arity, Command, Names, Waits
from shoal.cli.prompts import YES, confirm_destructive_action
from shoal.cli.services.restarts import Affected, fetch_targets, wait_for_restart
from shoal.cli.session import Session
from shoal.client.connection.client import Json, escape_path_segment
from shoal.client.errors import UsageError
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.flags.service import DETACH
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import join_names


def _rebuild(session: Session, parsed: ParsedArguments) -> None:
    name, slot = _parse_replica(*parsed.args)
    flags = parsed.flags
    path = f"/shoal/services/{escape_path_segment(name)}/rebuild"
    query = {"replica": slot, "force": flags.is_enabled("force")}
    preview = session.client.post(path, query={**query, "dryRun": True})
    session.report_warnings(preview)
    summary = escape_control_chars(_summarize(f"{name}.{slot}", preview))
    if flags.is_enabled("yes") or flags.is_enabled("force"):
        session.report_progress(f"{summary}.")
    else:
        confirm_destructive_action(session, summary, "Continue?")
    service_id = session.client.get(f"/services/{escape_path_segment(name)}")["ID"]
    session.client.post(path, query=query)
    if not flags.is_enabled("detach"):
        # Other replicas may still be down.
        affected = Affected(fetch_targets(session, {service_id}), replica=slot)
        wait_for_restart(session, affected, f"the data of {name}.{slot} was replaced")
    session.print_line(f"{name}.{slot}")


def _parse_replica(service: str, replica: str = "") -> tuple[str, int]:
    """Parse `SERVICE N` or `SERVICE.N`."""
    if not replica:
        service, _, replica = service.rpartition(".")
    if not service or not (replica.isascii() and replica.isdecimal() and len(replica) < 10):
        raise UsageError("specify a service and the number of a replica, such as `db 2` or `db.2`.")
    return service, int(replica)


def _summarize(replica: str, preview: Json) -> str:
    volumes = [f"{volume['Name']} on {volume['Node']}" for volume in preview.get("Volumes") or ()]
    if not volumes:
        return f"Replica {replica} has no data in volumes, and will be replaced with a new task"
    return (
        f"Replica {replica} will start empty and give up its data in {join_names(volumes)}. That data is "
        "kept as a stale copy until you remove it"
    )


rebuild = Command(
    "rebuild",
    _rebuild,
    help="Start a replica of a stateful service over with empty volumes",
    arguments="SERVICE REPLICA",
    arity=Arity(1, 2),
    flags=(
        DETACH,
        Flag(
            "force",
            SWITCH,
            "Rebuild without confirmation, even if no other replica is ready or the budget is exhausted",
        ),
        YES,
    ),
    complete="service",
    waits=Waits.SERVICES,
    names=Names("service", "advise", limit=1),
)
