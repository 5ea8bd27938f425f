"""`logs`: shows the logs of a container or of all tasks of a service.

If no container has the name, it is treated as a service, as in `service logs`.
"""

from contextlib import suppress

from shoal.cli.containers import terminal
from shoal.cli.containers.resolve_target import inspect_container
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json, get_or_none, iter_output
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.flags.timestamps import parse_time_range
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion
lazy from shoal.cli.commands.services.service_logs import logs_command
lazy from shoal.cli.project.logs import find_exited_predecessor

FLAGS = (
    Flag("details", SWITCH, "Show extra attributes from the logging driver"),
    Flag("follow", SWITCH, "Stream new log output", short="f"),
    Flag("grep", TEXT, "Show only lines matching a pattern (`grep -E` syntax, evaluated on the nodes)"),
    Flag(
        "since", TEXT, "Show logs after a timestamp (e.g. 2013-01-02T13:23:37Z) or relative time (e.g. 42m)"
    ),
    Flag("tail", TEXT, "Number of most recent lines to show", short="n", default='"all"'),
    Flag("timestamps", SWITCH, "Prefix each line with its timestamp", short="t"),
    Flag("until", TEXT, "Show logs before a timestamp or relative time"),
)


def _logs(session: Session, parsed: ParsedArguments) -> None:
    """Show logs. Services are looked up only if no container matches, which saves two requests."""
    flags, (name,) = parsed.flags, parsed.args
    container = get_or_none(session.client, f"/containers/{name}/json")
    # A node that is not in a swarm responds with 503.
    if container is None and get_or_none(session.client, f"/services/{name}", not_found_statuses=(404, 503)):
        _show_service_logs(session, parsed)
        return
    # The name may also refer to a task on any node.
    try:
        container = container or inspect_container(session.client, name)
    except ApiError as error:
        if error.status != 404:
            raise
        # Or to a removed task or service whose logs were retained.
        try:
            _show_service_logs(session, parsed)
        except CliError:
            raise error from None
        return
    if flags.text("grep"):
        if not (task_id := (container["Config"].get("Labels") or {}).get("com.docker.swarm.task.id")):
            raise CliError(
                f"--grep searches services and their tasks. Pipe the logs of {name} to grep instead"
            )
        _show_service_logs(session, parsed._replace(args=(task_id,)))
        return
    with (
        session.client.stream(f"/containers/{container['Id']}/logs", _build_query(flags)) as response,
        # Ctrl-C is the normal way to stop --follow.
        suppress(KeyboardInterrupt),
    ):
        # Logs bypass the text buffer, so flush it first to preserve ordering.
        session.out.flush()
        if container["Config"]["Tty"]:
            terminal.copy_output(response, framed=False)
        else:
            is_empty = True
            for stream, chunk in iter_output(response):
                is_empty = False
                _write_log_chunk(session, stream, chunk)
            if is_empty and not flags.has_any("since", "until") and flags.text("tail") != "0":
                _explain_empty_log(session, name, container)


def _explain_empty_log(session: Session, name: str, container: Json) -> None:
    """Point to the previous task's log in a crash loop, where Docker would have reused the container."""
    labels = container["Config"].get("Labels") or {}
    if not (service := labels.get("com.docker.swarm.service.name")):
        return
    with suppress(CliError):  # only managers list tasks
        tasks = session.client.list("/tasks", {"service": [service]})
        task = next((task for task in tasks if task["ID"] == labels.get("com.docker.swarm.task.id")), None)
        if task and find_exited_predecessor(task, tasks):
            session.warn(
                escape_control_chars(
                    f"{name} has no output yet. To see that of the container it replaced, run "
                    f"`{Suggestion('service logs', service)}`"
                )
            )


def _show_service_logs(session: Session, parsed: ParsedArguments) -> None:
    logs_command.handler(session, parsed)


def _build_query(flags: Flags) -> dict[str, object]:
    query: dict[str, object] = {"stdout": True, "stderr": True, "tail": flags.text("tail", "all")}
    query |= {name: True for name in ("details", "follow", "timestamps") if flags.is_enabled(name)}
    return query | parse_time_range(flags)


def _write_log_chunk(session: Session, stream: int, chunk: bytes) -> None:
    """Write a log chunk to stdout or stderr.

    On a terminal, control characters other than colors are escaped so that a container cannot alter its
    state. Files and pipes get the raw bytes.
    """
    target = session.err if stream == 2 else session.out
    if target.isatty():
        text = chunk.decode("utf-8", "replace").replace("\r\n", "\n").replace("\r", "\n")
        target.write(escape_control_chars(text, keep="\n\t", allow_colors=True))
    else:
        target.buffer.write(chunk)
    target.flush()
    session.flush()


logs = Command(
    "logs",
    _logs,
    help="Show the logs of a container or service",
    arguments="CONTAINER|SERVICE[.SLOT]",
    flags=FLAGS,
    complete="container",
    names=Names("container", "resolve", "project logs"),
    scope="cluster",
)
