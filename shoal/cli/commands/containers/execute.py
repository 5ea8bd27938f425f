"""`shoal exec`: runs a command in a container or task on any node.

Tasks are addressed by service and slot, as in `shoal exec web.2 sh`. Unlike Docker, which reaches only one
engine's containers, the manager proxies the connection to the task's node.
"""

from collections.abc import Callable, Mapping

from shoal.cli.containers import attach, terminal
from shoal.cli.containers.detach_keys import DetachKeyFilter, parse_key_sequence
from shoal.cli.containers.exec_result import fetch_finished_exec
from shoal.cli.containers.resolve_target import resolve_container
from shoal.cli.framework.command import Arity, Command, Names, Waits
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import SilentExit
from shoal.client.flags.parser import LIST, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.tasks import NO_SHELL_HINT
from shoal.client.util.files import read_file
from shoal_common.text.suggestion import fill_template
lazy from shoal.cli.containers.debug import debug_task
lazy from shoal.client.services.create_spec import build_environment

FLAGS = (
    Flag("detach", SWITCH, "Run the command in the background", short="d"),
    Flag(
        "detach-keys",
        TEXT,
        "Key sequence for detaching from the command",
        default='"ctrl-p,ctrl-q"',
        config_key="detachKeys",
    ),
    Flag("env", LIST, "Set environment variables", short="e"),
    Flag("env-file", LIST, "Files to read environment variables from", complete="file"),
    Flag(
        "image",
        TEXT,
        "Run the command from this image, in the task's network and process namespaces",
        complete="image",
    ),
    Flag("interactive", SWITCH, "Attach standard input to the command", short="i"),
    Flag("privileged", SWITCH, "Run the command with all capabilities"),
    Flag("slot", TEXT, "Task slot, or node for a global service"),
    Flag("tty", SWITCH, "Allocate a TTY", short="t"),
    Flag("user", TEXT, "User and optional group to run as (name|uid[:group|gid])", short="u"),
    Flag("workdir", TEXT, "Working directory for the command", short="w"),
)


def _exec(session: Session, parsed: ParsedArguments) -> None:
    flags, (target, *command) = parsed.flags, parsed.args
    if "image" not in flags:
        run_in_container(session, parsed)
        return
    request = build_exec_request(flags, command, read=read_file, env=session.env)
    debug_task(session, flags, target, command, request["Env"])


def run_in_container(session: Session, parsed: ParsedArguments) -> None:
    """Run a command and propagate its exit code.

    One request creates the exec instance. A second starts it, and its hijacked connection carries stdin and
    stdout.
    """
    flags, (target, *command) = parsed.flags, parsed.args
    request = build_exec_request(flags, command, read=read_file, env=session.env)
    stdin_fd = session.stdin.fileno()
    if flags.is_enabled("interactive") and not flags.is_enabled("detach"):
        attach.check_tty_input(session, attach.AttachOptions(("stdin",), flags.is_enabled("tty")))
    container = resolve_container(session.client, target, slot=flags.text("slot"))
    exec_id = session.client.post(f"/containers/{container}/exec", request)["Id"]
    if flags.is_enabled("detach"):
        session.client.post(f"/exec/{exec_id}/start", {"Detach": True, "Tty": flags.is_enabled("tty")})
        return
    if not _run_attached(session, flags, exec_id, stdin_fd):
        return
    exec_state = fetch_finished_exec(session, session.client, exec_id)
    has_not_started = exec_state.get("ExitCode") in (126, 127) and not exec_state.get("Pid")
    if has_not_started and command[0].rpartition("/")[2] in ("sh", "bash"):
        session.warn(fill_template(NO_SHELL_HINT))
    if exec_state.get("ExitCode"):
        raise SilentExit(int(exec_state["ExitCode"]))


def build_exec_request(
    flags: Flags, command: list[str], *, read: Callable[[str], bytes], env: Mapping[str, str]
) -> Json:
    """Build the body of the exec create request."""
    attached = not flags.is_enabled("detach")
    # A bare name takes its value from the client's environment, and is omitted if unset.
    variables = [
        variable if "=" in variable else f"{variable}={env[variable]}"
        for variable in flags.get_list("env")
        if "=" in variable or variable in env
    ]
    if files := flags.get_list("env-file"):
        variables = build_environment(files, variables, read=read, env=env)
    return {
        "Cmd": command,
        "AttachStdin": attached and flags.is_enabled("interactive"),
        "AttachStdout": attached,
        "AttachStderr": attached,
        "Tty": flags.is_enabled("tty"),
        "Privileged": flags.is_enabled("privileged"),
        "User": flags.text("user"),
        "WorkingDir": flags.text("workdir"),
        "DetachKeys": flags.text("detach-keys"),
        "Env": variables,
    }


def _run_attached(session: Session, flags: Flags, exec_id: str, stdin_fd: int) -> bool:
    """Start the exec instance and attach the terminal until it exits. Return False if the user detaches."""
    keys = DetachKeyFilter(parse_key_sequence(attach.resolve_detach_keys(flags)))
    tty = flags.is_enabled("tty")
    response = session.client.hijack(f"/exec/{exec_id}/start", {"Detach": False, "Tty": tty})
    # The output bypasses the text buffer, so flush it first to preserve ordering.
    session.out.flush()

    terminal.stream_stdio(
        response,
        tty=tty,
        stdin_fd=stdin_fd if flags.is_enabled("interactive") else None,
        resize=lambda rows, columns: session.client.post(
            f"/exec/{exec_id}/resize", query={"h": rows, "w": columns}
        ),
        keys=keys,
    )
    return not keys.detached


exec_command = Command(
    "exec",
    _exec,
    help="Run a command in a container or task on any node",
    arguments="TASK|SERVICE[.SLOT]|CONTAINER COMMAND [ARG...]",
    arity=Arity(2, None, replaced_by="image"),
    flags=FLAGS,
    interspersed=False,
    complete="service",
    scope="cluster",
    waits=Waits.OTHER,
    waits_with="image",
    names=Names("container", "resolve", "project exec", limit=1),
)
