"""`service ps`: list the tasks of services, newest first within each slot."""

from collections.abc import Iterable, Sequence

from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.cli.views.task_table import TASK_TABLE_FLAGS, resolve_task_filters, show_tasks
from shoal.client.errors import CliError
from shoal.client.flags.key_values import group_filters
from shoal.client.flags.parser import ParsedArguments


def _ps(session: Session, parsed: ParsedArguments) -> None:
    """List the tasks of the named services. Unknown names are reported after the table."""
    flags = parsed.flags
    services, missing = resolve_service_ids(session, parsed.args)
    if services:
        task_filters = group_filters(flags.get_list("filter"))
        query = resolve_task_filters(session, task_filters) | {
            "service": [*task_filters.get("service", []), *services]
        }
        show_tasks(session, session.client.list("/tasks", query), flags, no_trunc=flags.is_enabled("quiet"))
    raise_for_missing_services(missing)


def raise_for_missing_services(names: Sequence[str]) -> None:
    """Raise a "no such service" CliError if `names` is not empty."""
    if names:
        raise CliError("\n".join(f"no such service: {name}" for name in names))


def resolve_service_ids(session: Session, names: Iterable[str]) -> tuple[list[str], list[str]]:
    """Resolve service names and ID prefixes. Return the IDs and the unresolved names.

    An exact name or ID takes precedence over an ID prefix. Raises CliError if a prefix is ambiguous.
    """
    unique = list(dict.fromkeys(names))
    service_names = {}
    # The API ANDs different filters, so IDs and names need separate requests.
    for filter_key in ("id", "name"):
        for service in session.client.list("/services", {filter_key: unique}):
            service_names[service["ID"]] = service["Spec"]["Name"]

    ids, missing = [], []
    for reference in unique:
        # The filters match by prefix, so prefer exact matches.
        matches = (
            [service_id for service_id, name in service_names.items() if name == reference]
            or [service_id for service_id in service_names if service_id == reference]
            or [service_id for service_id in service_names if service_id.startswith(reference)]
        )
        if len(matches) > 1:
            raise CliError(f'multiple services found with provided prefix: "{reference}"')
        if not matches:
            missing.append(reference)
        ids += matches
    return ids, missing


ps = Command(
    "ps",
    _ps,
    help="List the tasks of one or more services",
    arguments="SERVICE [SERVICE...]",
    flags=TASK_TABLE_FLAGS,
    complete="service",
    names=Names("service", "resolve"),
)
