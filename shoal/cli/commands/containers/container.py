"""`shoal container` commands and their top-level aliases.

They act on the engine of the daemon's node. Most also accept a task (`web.2`), which may be on another node;
the manager then proxies the request.
"""

from contextlib import suppress

from shoal.cli.cmdutil.batch import fetch_each
from shoal.cli.cmdutil.inspection import inspect_each
from shoal.cli.cmdutil.prune import FORCE, confirm, print_reclaimed_space, print_removed, read_prune_filters
from shoal.cli.cmdutil.simple_command import per_name_command
from shoal.cli.containers.resolve_target import inspect_container
from shoal.cli.formatting.render import INSPECT_FORMAT, format_table
from shoal.cli.framework.command import ONE_OR_MORE, Command, CommandGroup, LazyCommand, Names
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.client.connection.client import Json, encode_filters
from shoal.client.errors import CliError
from shoal.client.flags.key_values import FILTER
from shoal.client.flags.parser import LIST, SECONDS, SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.images.progress import download_archive
from shoal.client.images.references import build_tag_query
from shoal.client.util.parallel import start_parallel
from shoal_common.text.suggestion import Suggestion
from stack_specs.names import NAMESPACE_LABEL

# -- commands that send one request per name -----------------------------------------------------------------
SIGNAL = Flag("signal", TEXT, "Signal to send", short="s")
TIMEOUT = Flag("timeout", SECONDS, "Grace period before the container is killed", short="t")
TIME = Flag("time", SECONDS, "Deprecated alias for --timeout (renamed in Docker 28)", hidden=True)
CHANGE_KIND_LETTERS = {0: "C", 1: "A", 2: "D"}
"""Maps the API's change kinds to the letters that `diff` prints: changed, added, deleted."""

STOP_PARAMETERS = {SIGNAL: "signal", TIMEOUT: "t", TIME: "t"}
"""Maps the flags of `stop` and `restart` to query parameters."""

_stop_each = per_name_command(
    "stop", "POST /containers/{}/stop", "Stop one or more running containers", STOP_PARAMETERS
)
restart = per_name_command(
    "restart",
    "POST /containers/{}/restart",
    "Restart one or more containers",
    STOP_PARAMETERS,
    names=Names("container", "forward", "project restart"),
)
kill = per_name_command(
    "kill",
    "POST /containers/{}/kill",
    "Kill one or more running containers",
    {SIGNAL: "signal"},
    names=Names("container", "advise", "project kill"),
)
pause = per_name_command(
    "pause",
    "POST /containers/{}/pause",
    "Pause one or more containers",
    names=Names("container", "advise", "project pause"),
)
unpause = per_name_command(
    "unpause",
    "POST /containers/{}/unpause",
    "Resume one or more paused containers",
    names=Names("container", "advise", "project unpause"),
)
rm = per_name_command(
    "rm",
    "DELETE /containers/{}",
    "Remove one or more containers",
    {
        Flag("force", SWITCH, "Kill running containers before removing them", short="f"): "force",
        Flag("link", SWITCH, "Remove the named link instead of the container", short="l"): "link",
        Flag("volumes", SWITCH, "Also remove the container's anonymous volumes", short="v"): "v",
    },
    aliases=("remove",),
    names=Names("container", "advise", "project rm", force_skips_missing=True),
)


def _stop(session: Session, parsed: ParsedArguments) -> None:
    """Stop containers, and warn about those that a service will replace.

    Users may stop a database to copy its files, and the replacement task would write to them.
    """
    hints = []
    for name in parsed.args:
        with suppress(CliError):  # the stop request reports the error
            hints.append(format_replacement_hint(name, inspect_container(session.client, name)))
    _stop_each.handler(session, parsed)
    for hint in filter(None, hints):
        session.warn(hint)


def format_replacement_hint(name: str, container: Json) -> str:
    """Return a hint on how to stop the container's service, or an empty string for a standalone container."""
    labels = (container.get("Config") or {}).get("Labels") or {}
    service, project = labels.get("com.docker.swarm.service.name"), labels.get(NAMESPACE_LABEL)
    if not service:
        return ""
    command = Suggestion("service scale", f"{service}=0")
    if project:
        command = Suggestion("project stop", service.removeprefix(f"{project}_"), project=project)
    return f"The swarm may start a new container to replace {name}. To stop the service, run `{command}`"


stop = Command(
    "stop",
    _stop,
    help=_stop_each.help,
    arguments=_stop_each.arguments,
    flags=tuple(STOP_PARAMETERS),
    complete=_stop_each.complete,
    names=Names("container", "advise", "project stop"),
)


# -- commands with custom handlers ---------------------------------------------------------------------------
def _rename(session: Session, parsed: ParsedArguments) -> None:
    container, name = parsed.args
    if not name.strip():
        raise CliError("cannot rename the container: the new name is empty")
    session.client.post(f"/containers/{container}/rename", query={"name": name})


def _wait(session: Session, parsed: ParsedArguments) -> None:
    """Wait for containers and print their exit codes in argument order."""

    def ask(name: str) -> Json:
        with session.open_client() as client:
            if response := client.post(f"/containers/{name}/wait"):
                return response
            raise CliError(
                f"the daemon returned no exit code for {name}. Run `{Suggestion('inspect', name)}` to check "
                "its state"
            )

    # Wait concurrently, because a --rm container disappears as soon as it exits.
    with start_parallel(parsed.args, ask) as result_of:
        codes, errors = fetch_each(parsed.args, result_of)
    for code in codes:
        session.print_line(str(code["StatusCode"]))
    if errors:
        raise CliError("\n".join(errors))


def _port(session: Session, parsed: ParsedArguments) -> None:
    """List a container's port mappings, or only those of the specified port."""
    container, *port_args = parsed.args
    ports = (inspect_container(session.client, container).get("NetworkSettings") or {}).get("Ports") or {}
    for line in format_port_bindings(ports, container, port_args[0] if port_args else ""):
        session.print_line(line)


def format_port_bindings(ports: Json, container: str, requested_port: str) -> list[str]:
    """Format port mappings as lines. Raises CliError if the requested port is not published."""
    if requested_port:
        key = requested_port if "/" in requested_port else f"{requested_port}/tcp"
        if not ports.get(key):
            raise CliError(f"container {container} does not publish port {key}")
        return [_format_binding(binding) for binding in ports[key]]
    keys = sorted(ports, key=lambda key: (int(key.partition("/")[0]), key))
    # The value is null for a port that is exposed but not published.
    return [f"{key} -> {_format_binding(binding)}" for key in keys for binding in ports[key] or ()]


def _format_binding(binding: Json) -> str:
    """Format a binding as IP:PORT. An empty host IP means all interfaces."""
    address = binding.get("HostIp") or "0.0.0.0"
    if ":" in address:
        return f"[{address}]:{binding['HostPort']}"
    return f"{address}:{binding['HostPort']}"


def _top(session: Session, parsed: ParsedArguments) -> None:
    """List a container's processes, passing extra arguments to the node's `ps`."""
    container, *options = parsed.args
    query = {"ps_args": " ".join(options)} if options else None
    processes = session.client.get(
        f"/containers/{inspect_container(session.client, container)['Id']}/top", query
    )
    session.out.write(format_table([processes["Titles"], *(processes["Processes"] or ())], min_width=20))


def _diff(session: Session, parsed: ParsedArguments) -> None:
    container = inspect_container(session.client, parsed.args[0])["Id"]
    for change in session.client.get(f"/containers/{container}/changes") or ():
        session.print_line(f"{CHANGE_KIND_LETTERS.get(change['Kind'], '?')} {change['Path']}")


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    query = {"size": True} if parsed.flags.is_enabled("size") else None
    inspect_each(
        session, parsed, lambda name: inspect_container(session.client, name, query), kind="ContainerFacts"
    )


def _export(session: Session, parsed: ParsedArguments) -> None:
    (name,) = parsed.args
    path = f"/containers/{inspect_container(session.client, name)['Id']}/export"
    download_archive(
        session, path, None, parsed.flags.text("output") or "-", f"Exporting the filesystem of {name}"
    )


def _prune(session: Session, parsed: ParsedArguments) -> None:
    confirm(session, parsed, "container", "This will remove all stopped containers.")
    report = session.client.post(
        "/containers/prune", query=encode_filters(read_prune_filters(session, parsed))
    )
    print_removed(session, "Deleted Containers:", report.get("ContainersDeleted") or ())
    print_reclaimed_space(session, report.get("SpaceReclaimed") or 0)


def _commit(session: Session, parsed: ParsedArguments) -> None:
    """Create an image from a container's filesystem, pausing the container by default for consistency."""
    flags, (container, *image) = parsed.flags, parsed.args
    reference_query = build_tag_query(image[0] if image else "")
    query: dict[str, object] = {
        "container": container,
        **reference_query,
        "comment": flags.text("message"),
        "author": flags.text("author"),
    }
    # --pause=false is the legacy form of --no-pause.
    query |= {
        "changes": flags.get_list("change"),
        "pause": flags.value("pause", not flags.is_enabled("no-pause")),
    }
    session.print_line(session.client.post("/commit", {}, query=query)["Id"])


# -- command definitions -------------------------------------------------------------------------------------
rename = Command(
    "rename", _rename, help="Rename a container", arguments="CONTAINER NEW_NAME", complete="container"
)
wait = Command(
    "wait",
    _wait,
    help="Wait for containers to stop and print their exit codes",
    arguments="CONTAINER [CONTAINER...]",
    complete="container",
    names=Names("container", "advise", "project wait"),
)
port = Command(
    "port",
    _port,
    help="List a container's published ports",
    arguments="CONTAINER [PORT[/PROTOCOL]]",
    complete="container",
    names=Names("container", "resolve", "project port", limit=1),
)
top = Command(
    "top",
    _top,
    help="List the processes running in a container",
    arguments="CONTAINER [PS OPTIONS]",
    arity=ONE_OR_MORE,
    # In `top web -ef`, options after the container are passed to `ps`.
    interspersed=False,
    complete="container",
    names=Names("container", "resolve", "project top"),
)
diff = Command(
    "diff",
    _diff,
    help="List filesystem changes in a container",
    arguments="CONTAINER",
    complete="container",
    names=Names("container", "resolve", without_names="up --dry-run"),
)
inspect = Command(
    "inspect",
    _inspect,
    help="Show details of one or more containers",
    arguments="CONTAINER [CONTAINER...]",
    flags=(
        INSPECT_FORMAT,
        Flag("size", SWITCH, "Include the size of each container's writable layer", short="s"),
    ),
    complete="container",
    names=Names("container", "resolve"),
)
prune = Command(
    "prune",
    _prune,
    help="Remove stopped containers",
    flags=(Flag("filter", FILTER, "Filter the containers to remove (e.g. until=24h)"), FORCE, YES),
)
commit = Command(
    "commit",
    _commit,
    help="Create an image from a container's changes",
    arguments="CONTAINER [REPOSITORY[:TAG]]",
    flags=(
        Flag("author", TEXT, "Image author (e.g. 'Ada <ada@example.com>')", short="a"),
        Flag("change", LIST, "Dockerfile instruction to apply to the image", short="c"),
        Flag("message", TEXT, "Commit message", short="m"),
        Flag("no-pause", SWITCH, "Do not pause the container during the commit"),
        Flag(
            "pause", SWITCH, "Pause the container during the commit", short="p", default="true", hidden=True
        ),
    ),
    complete="container",
    scope="host",
    names=Names("container", "advise", "project commit", limit=1),
)
export = Command(
    "export",
    _export,
    help="Export a container's filesystem to a tar file",
    arguments="CONTAINER",
    flags=(Flag("output", TEXT, "Output file (default: standard output)", short="o", complete="file"),),
    complete="container",
    names=Names("container", "resolve", "project export", limit=1),
)

group = CommandGroup(
    "container",
    {
        "attach": LazyCommand(
            "shoal.cli.commands.containers.attach", "attach", "Attach the terminal to a running container"
        ),
        "commit": commit,
        "cp": LazyCommand(
            "shoal.cli.commands.containers.copy",
            "cp",
            "Copy files between a container and the local filesystem",
        ),
        "create": LazyCommand(
            "shoal.cli.commands.containers.run", "create", "Create a container without starting it"
        ),
        "diff": diff,
        "exec": LazyCommand(
            "shoal.cli.commands.containers.execute",
            "exec_command",
            "Run a command in a container or task on any node",
        ),
        "export": export,
        "inspect": inspect,
        "kill": kill,
        "logs": LazyCommand(
            "shoal.cli.commands.containers.container_logs", "logs", "Show the logs of a container or service"
        ),
        "ls": LazyCommand(
            "shoal.cli.commands.containers.container_list", "ls", "List containers", aliases=("ps", "list")
        ),
        "pause": pause,
        "port": port,
        "prune": prune,
        "rename": rename,
        "restart": restart,
        "rm": rm,
        "run": LazyCommand("shoal.cli.commands.containers.run", "run", "Run a new container from an image"),
        "start": LazyCommand(
            "shoal.cli.commands.containers.attach", "start", "Start one or more stopped containers"
        ),
        "stop": stop,
        "stats": LazyCommand(
            "shoal.cli.commands.containers.stats", "stats", "Show live resource usage of containers"
        ),
        "top": top,
        "unpause": unpause,
        "update": LazyCommand(
            "shoal.cli.commands.containers.container_update",
            "update",
            "Update the resource limits of one or more containers",
        ),
        "wait": wait,
    },
    help="Manage containers on this node",
    scope="node",
)
