"""`service why` and `task why`: explain why tasks are not running, including resource shortfalls.

A pending task only reports "no suitable node". Any manager can rerun the scheduler's checks and report what
each node lacks. The `reasons` module formats the response.
"""

from collections.abc import Callable, Iterator, Sequence

from shoal.cli.cmdutil.batch import fetch_each
from shoal.cli.commands.services.service_ps import raise_for_missing_services, resolve_service_ids
from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import JSON_FORMAT, format_page, is_json_format
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.cli.views.explanations import (
    format_connection,
    format_service_explanation,
    format_task_explanation,
)
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import TEXT, UINT, Flag, ParsedArguments
from shoal_common.text.suggestion import Suggestion
lazy from shoal.cli.services.mount_owners import explain_denied_writes

FLAGS = (
    JSON_FORMAT,
    Flag("nodes", UINT, "Maximum number of lines listing ineligible nodes (0 for all)", default="10"),
)


def _service_why(session: Session, parsed: ParsedArguments) -> None:
    """Explain the given services. Accepts names and ID prefixes, like `service ps`."""
    services, missing = resolve_service_ids(session, parsed.args)
    if "to" in parsed.flags:
        _print_connections(session, parsed, services)
    else:
        _print_explanations(session, parsed, services, "services", format_service_explanation)
    raise_for_missing_services(missing)


def _print_connections(session: Session, parsed: ParsedArguments, services: Sequence[str]) -> None:
    use_json, query = is_json_format(parsed.flags), {"to": parsed.flags.text("to")}
    for service in services:
        connection = session.client.post(f"/shoal/services/{service}/reach", query=query)
        if use_json:
            session.print_line(format_compact_json(connection))
        else:
            session.print_advice(format_page([*format_connection(connection)]))


def _task_why(session: Session, parsed: ParsedArguments) -> None:
    _print_explanations(session, parsed, list(parsed.args), "tasks", format_task_explanation)


def _print_explanations(
    session: Session,
    parsed: ParsedArguments,
    names: list[str],
    kind: str,
    format_lines: Callable[..., Iterator[str]],
) -> None:
    """Fetch and print an explanation for each name. An unknown name does not suppress the others."""
    use_json = is_json_format(parsed.flags)
    explanations, errors = fetch_each(names, lambda name: session.client.get(f"/shoal/{kind}/{name}/why"))
    if kind == "services" and explanations:
        _add_problems(session, explanations)
    for explanation in explanations:
        if use_json:
            session.print_line(format_compact_json(explanation))
        else:
            _drop_repeated_causes(explanation)
            _add_mount_owners(session, explanation)
            session.print_advice(
                format_page([*format_lines(explanation, max_node_lines=parsed.flags.value("nodes", 10))])
            )
    if errors:
        raise CliError("\n".join(errors))


def _drop_repeated_causes(explanation: Json) -> None:
    contexts = tuple(filter(None, (item.get("Meanwhile") for item in explanation.get("Troubles", ()))))
    explanation["Reasons"] = [
        text for text in explanation.get("Reasons") or () if not text.endswith(contexts)
    ]


def _add_mount_owners(session: Session, explanation: Json) -> None:
    tasks = explanation.get("Tasks", [explanation]) or ()
    if failed := next((task for task in tasks if task.get("State") in ("failed", "complete")), None):
        owners = explain_denied_writes(session.client, failed["ID"])
        explanation["Reasons"] = [*(explanation.get("Reasons") or ()), *owners]


def _add_problems(session: Session, explanations: Sequence[Json]) -> None:
    """Add each service's entries from `shoal status`, so that the two commands cannot disagree."""
    try:
        query = {"service": [explanation["ID"] for explanation in explanations]}
        problems = session.client.get("/shoal/status", query).get("Troubles") or ()
    except ApiError as error:
        session.warn(
            f"WARNING: the explanation omits the problems in `{Suggestion('status')}`: {error.message}"
        )
        return
    for explanation in explanations:
        explanation["Troubles"] = [item for item in problems if explanation["ID"] in item.get("IDs", ())]


service_why = Command(
    "why",
    _service_why,
    help="Explain why services are not running, or cannot reach a host",
    arguments="SERVICE [SERVICE...]",
    flags=(
        *FLAGS,
        Flag("to", TEXT, "Try a TCP connection from a task to a service or an outside host (HOST[:PORT])"),
    ),
    complete="service",
    names=Names("service", "resolve"),
)
task_why = Command(
    "why",
    _task_why,
    help="Explain why tasks are not running",
    arguments="TASK [TASK...]",
    flags=FLAGS,
    complete="task",
    names=Names("service", "resolve"),
)
