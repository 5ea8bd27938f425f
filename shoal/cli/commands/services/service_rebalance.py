"""`service rebalance`: spread tasks evenly across nodes. Each task stops only after its replacement is ready.

As in Docker, running tasks are not rescheduled unless --rebalance is set on the service or the cluster. A new
node therefore stays empty until the next update or this command.
"""

from shoal.cli.commands.services.service_ps import resolve_service_ids
from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.services import restarts
from shoal.cli.session import Session
from shoal.client.connection.client import Client, Json
from shoal.client.errors import CliError, ConvergenceError
from shoal.client.flags.parser import UINT, Flag, ParsedArguments
from shoal.client.flags.service import DETACH
from shoal.client.waiting import Waiter
from shoal_common.text.suggestion import Suggestion


def _rebalance(session: Session, parsed: ParsedArguments) -> None:
    """Rebalance the named services, or all replicated services.

    The managers reject some services, such as those with tasks pinned to volumes. A rejection is an error for
    a named service, and a warning otherwise.
    """
    client, flags = session.client, parsed.flags
    if parsed.args:
        services, missing = resolve_service_ids(session, parsed.args)
    else:
        services, missing = _fetch_replicated_service_ids(client), []
    errors = [f"no such service: {name}" for name in missing]
    parallelism = flags.number("parallelism")
    query = {"atOnce": 1 if parallelism is None else parallelism}
    is_detached = flags.is_enabled("detach")
    affected = restarts.Affected(restarts.fetch_targets(session, () if is_detached else services))
    if not parsed.args:
        affected = restarts.check_beforehand(session, affected.targets)
    accepted = []
    for service_id in services:
        try:
            client.post(f"/shoal/services/{service_id}/rebalance", query=query)
        except CliError as error:
            if parsed.args:
                errors.append(error.message)
            else:
                session.warn(error.cause)
        else:
            accepted.append(service_id)
    # Wait only after sending all requests, so that the services rebalance concurrently.
    targets = {name: target for name, target in affected.targets.items() if target.id in accepted}
    try:
        restarts.wait_for_restart(
            session, affected._replace(targets=targets), "the rebalance was started", is_maintenance=True
        )
    except ConvergenceError as error:
        raise ConvergenceError("\n".join([*errors, error.message])) from error
    awaited = {target.id for name, target in targets.items() if name not in affected.unhealthy}
    ongoing = (
        f"The rebalance continues in the background. To follow it, run `{Suggestion('service ps SERVICE')}`"
    )
    with Waiter(session, ongoing) as waiter:
        for service_id in accepted:
            # The wait above ends early if some replicas have no node.
            while _is_rebalancing(service := waiter.get(f"/services/{service_id}")) and service_id in awaited:
                waiter.pause()
            session.print_line(service["Spec"]["Name"])
    if errors:
        raise CliError("\n".join(errors))


def _fetch_replicated_service_ids(client: Client) -> list[str]:
    return [str(service["ID"]) for service in client.list("/services", {"mode": ["replicated"]})]


def _is_rebalancing(service: Json) -> bool:
    return bool((service.get("Shoal") or {}).get("Rebalancing"))


rebalance = Command(
    "rebalance",
    _rebalance,
    help="Redistribute service tasks evenly across nodes",
    arguments="[SERVICE...]",
    flags=(
        DETACH,
        Flag("parallelism", UINT, "Maximum number of tasks to move concurrently per service", default="1"),
    ),
    complete="service",
    waits=Waits.SERVICES,
    names=Names("service", "confirm"),
)
