"""`attach` and `start`: attach the terminal to an existing container.

`attach` also accepts a service or one of its slots (`web.2`). Without --attach, `start` only starts the
containers.
"""

from shoal.cli.cmdutil.batch import run_for_each
from shoal.cli.containers import attach as main_process
from shoal.cli.containers import terminal
from shoal.cli.containers.attach import AttachOptions
from shoal.cli.containers.resolve_target import inspect_container
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError, SilentExit
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal_common.text.suggestion import Suggestion

DETACH_KEYS = Flag(
    "detach-keys",
    TEXT,
    "Key sequence for detaching from the container",
    default='"ctrl-p,ctrl-q"',
    config_key="detachKeys",
)
SIG_PROXY = Flag("sig-proxy", SWITCH, "Forward signals to the container", default="true")


def _attach(session: Session, parsed: ParsedArguments) -> None:
    """Attach to a running container.

    Stopped containers are rejected, because the engine would return an empty stream that looks like a process
    with no output.
    """
    flags, (name,) = parsed.flags, parsed.args
    container = inspect_container(session.client, name)
    state = container["State"]
    for is_in_state, state_name in (
        (not state["Running"], "stopped"),
        (state["Paused"], "paused"),
        (state["Restarting"], "restarting"),
    ):
        if is_in_state:
            raise CliError(
                f"cannot attach to {name}: container is {state_name}"
                + (f". Start it with `{Suggestion('start -a', name)}`" if state_name == "stopped" else "")
            )
    _attach_until_exit(session, container, flags, attach_stdin=not flags.is_enabled("no-stdin"))


def _start(session: Session, parsed: ParsedArguments) -> None:
    """Start containers. --attach and --interactive require a single container."""
    flags, names = parsed.flags, parsed.args
    if not flags.has_any("attach", "interactive"):
        run_for_each(session, names, lambda name: session.client.post(f"/containers/{name}/start"))
        return
    if len(names) > 1:
        raise CliError("you cannot start and attach multiple containers at once")
    container = session.client.get(f"/containers/{names[0]}/json")
    _attach_until_exit(
        session, container, flags, attach_stdin=flags.is_enabled("interactive"), should_start=True
    )


def _attach_until_exit(
    session: Session, container: Json, flags: Flags, *, attach_stdin: bool, should_start: bool = False
) -> None:
    """Stay attached until the container exits, and propagate its exit code."""
    config = container["Config"]
    # Stdin can be attached only if the container was created with OpenStdin.
    stream_names = ("stdout", "stderr", *(("stdin",) if attach_stdin and config["OpenStdin"] else ()))
    streams = AttachOptions(
        stream_names,
        config["Tty"],
        main_process.resolve_detach_keys(flags),
        bool(flags.value("sig-proxy", True)),
    )
    main_process.check_tty_input(session, streams)

    def begin() -> None:
        rows, columns = terminal.get_tty_size()
        if should_start:
            session.client.post(f"/containers/{container['Id']}/start")
        elif streams.tty and rows:
            # Force a redraw by changing the size. `terminal.stream_stdio` restores the real size immediately
            # afterward.
            main_process.resize_tty(session, container["Id"], rows + 1, columns)

    # The exit code of a --rm container cannot be queried after it exits.
    auto_remove = bool((container.get("HostConfig") or {}).get("AutoRemove"))
    if code := main_process.attach_and_wait(
        session, container["Id"], streams, start=begin, auto_remove=auto_remove
    ):
        raise SilentExit(code)


attach = Command(
    "attach",
    _attach,
    help="Attach the terminal to a running container",
    arguments="CONTAINER|SERVICE[.SLOT]",
    flags=(DETACH_KEYS, Flag("no-stdin", SWITCH, "Do not attach standard input"), SIG_PROXY),
    complete="container",
    names=Names("container", "resolve", "project attach", limit=1),
)
start = Command(
    "start",
    _start,
    help="Start one or more stopped containers",
    arguments="CONTAINER [CONTAINER...]",
    flags=(
        Flag("attach", SWITCH, "Attach to the container's output and forward signals", short="a"),
        DETACH_KEYS,
        Flag("interactive", SWITCH, "Attach standard input to the container", short="i"),
        SIG_PROXY._replace(hidden=True),
    ),
    complete="container",
    names=Names("container", "forward", "project start"),
)
