"""Entry point of the `shoal` CLI: global flags, command table, error reporting and exit codes.

An invocation parses the global flags, creates a `Session` from them and the environment, and calls the
command. Command modules are imported lazily, so `shoal --help` imports none and `service ls` imports only its
own.

Commands raise exceptions. Only this module prints them and sets the exit code.
"""

import errno
import gc
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from functools import cache

from shoal.cli import output
from shoal.cli.framework.command import (
    HELP,
    Command,
    CommandGroup,
    Invocation,
    LazyCommand,
    UnknownCommand,
    find_scope,
    resolve_command,
    run_invocation,
    to_long_flags,
)
from shoal.cli.session import Session
from shoal.client.connection.endpoint import DEFAULT_HOST, TlsConfig
from shoal.client.errors import (
    CliError,
    DaemonUnavailable,
    Interrupted,
    SilentExit,
    TypographicDash,
    UsageError,
)
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags, ParsedArguments, UnknownFlag, parse_args
from shoal.client.util.environment import Environment
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Reader, addressing, join_words
from shoal_common.version import VERSION
lazy from shoal.cli.advice import describe_selection, select_cluster, select_project
lazy from shoal.cli.commands.projects.project import group
lazy from shoal.cli.framework import plugins, usage
lazy from shoal.cli.framework.completion import run_completion
lazy from shoal.cli.framework.suggestions import advise_on_usage, suggest
lazy from shoal.cli.project_directory import find_tie
lazy from shoal.cli.short_names import run_with_short_names
lazy from shoal.cli.text_width import wrap_words
lazy from shoal.client.connection.contexts import ContextStore
lazy from shoal_common.text.confusables import find_confusable

PROGRAM = "shoal"
EXIT_BROKEN_PIPE = 141
"""Shell exit code for SIGPIPE (128 + 13). Python ignores the signal, so the client returns the code
explicitly.
"""
GC_THRESHOLD = 200_000
"""Net allocations between garbage collections. Python's default is 700. Loading `up` takes over 50,000."""
_DAEMON_DIRECTORIES = ("/run/shoal", "/var/lib/shoal")

# -- global flags --------------------------------------------------------------------------------------------
GLOBAL_FLAGS = (
    Flag(
        "config",
        TEXT,
        "Client configuration directory, including registry credentials",
        default='"~/.docker"',
        complete="file",
    ),
    Flag("context", TEXT, "Name of the context to connect to", short="c"),
    Flag("debug", SWITCH, "Print a stack trace on client errors", short="D"),
    Flag(
        "host",
        TEXT,
        "Daemon address: unix:///PATH, tcp://HOST:PORT or ssh://HOST",
        short="H",
        default=f'"{DEFAULT_HOST}"',
    ),
    Flag("tls", SWITCH, "Connect over TLS (implied by --tlsverify)"),
    Flag(
        "tlscacert",
        TEXT,
        "CA certificate used to verify the daemon",
        default='"~/.docker/ca.pem"',
        complete="file",
    ),
    Flag("tlscert", TEXT, "TLS client certificate file", default='"~/.docker/cert.pem"', complete="file"),
    Flag("tlskey", TEXT, "Private key file for --tlscert", default='"~/.docker/key.pem"', complete="file"),
    Flag("tlsverify", SWITCH, "Connect over TLS and verify the daemon's certificate"),
    Flag("version", SWITCH, "Print the version and exit", short="v"),
)

# -- command table -------------------------------------------------------------------------------------------
SECTIONS: Mapping[str, Mapping[str, LazyCommand]] = {
    "Common Commands": {
        "run": LazyCommand("shoal.cli.commands.containers.run", "run", "Run a new container from an image"),
        "exec": LazyCommand(
            "shoal.cli.commands.containers.execute",
            "exec_command",
            "Run a command in a container or task on any node",
        ),
        "port-forward": LazyCommand(
            "shoal.cli.commands.containers.port_forward",
            "port_forward",
            "Forward local ports to a service on any node",
        ),
        "ps": LazyCommand("shoal.cli.commands.containers.container_list", "ls", "List containers"),
        "build": LazyCommand("shoal.cli.commands.images.build", "build", "Build an image from a Dockerfile"),
        "pull": LazyCommand("shoal.cli.commands.images.image", "pull", "Pull an image from a registry"),
        "push": LazyCommand(
            "shoal.cli.commands.images.image", "push", "Push an image to a registry or to cluster nodes"
        ),
        "images": LazyCommand("shoal.cli.commands.images.image_list", "ls", "List images"),
        "login": LazyCommand("shoal.cli.commands.images.login", "login", "Log in to a registry"),
        "logout": LazyCommand(
            "shoal.cli.commands.images.login", "logout", "Remove stored credentials for a registry"
        ),
        "search": LazyCommand("shoal.cli.commands.images.login", "search", "Search Docker Hub for images"),
        "version": LazyCommand(
            "shoal.cli.commands.version", "version", "Show the client and daemon versions"
        ),
        "up": LazyCommand(
            "shoal.cli.commands.projects.up", "up", "Deploy the Compose project in the current directory"
        ),
        "down": LazyCommand(
            "shoal.cli.commands.projects.down",
            "down",
            "Remove the project and its rollback history, preserving its data",
        ),
        "rollback": LazyCommand(
            "shoal.cli.commands.projects.project_revisions",
            "rollback",
            "Restore the project's previous revision",
        ),
        "info": LazyCommand("shoal.cli.commands.system", "info", "Show daemon and cluster information"),
        "console": LazyCommand("shoal.cli.commands.console", "console", "Open the web console"),
        "doctor": LazyCommand(
            "shoal.cli.commands.cluster.doctor", "doctor", "Diagnose problems on this host and suggest fixes"
        ),
    },
    "Swarm Commands": {
        "status": LazyCommand(
            "shoal.cli.commands.status", "status", "Show cluster problems with their causes and fixes"
        ),
        "cluster": LazyCommand(
            "shoal.cli.commands.cluster.cluster", "group", "Create and maintain a cluster"
        ),
        "config": LazyCommand("shoal.cli.commands.secrets_configs", "config", "Manage configs"),
        "node": LazyCommand("shoal.cli.commands.nodes.node", "group", "Manage swarm nodes"),
        "project": LazyCommand("shoal.cli.commands.projects.project", "group", "Manage Compose projects"),
        "secret": LazyCommand("shoal.cli.commands.secrets_configs", "secret", "Manage secrets"),
        "service": LazyCommand("shoal.cli.commands.services.service", "group", "Manage services"),
        "stack": LazyCommand("shoal.cli.commands.stacks.stack", "group", "Manage stacks"),
        "swarm": LazyCommand("shoal.cli.commands.cluster.swarm", "group", "Manage the swarm"),
        "task": LazyCommand("shoal.cli.commands.services.task", "group", "Inspect tasks"),
        "audit": LazyCommand("shoal.cli.commands.access.audit", "audit", "Show the cluster audit log"),
        "whoami": LazyCommand(
            "shoal.cli.commands.access.whoami",
            "whoami",
            "Show your teams, permissions and remaining quota",
        ),
        "team": LazyCommand(
            "shoal.cli.commands.access.team", "group", "Manage teams and their access to stacks"
        ),
        "user": LazyCommand("shoal.cli.commands.access.user", "group", "Manage users"),
    },
    "Management Commands": {
        "builder": LazyCommand(
            "shoal.cli.commands.images.builder", "group", "Manage builds and the build cache"
        ),
        "container": LazyCommand(
            "shoal.cli.commands.containers.container", "group", "Manage containers on this node"
        ),
        "context": LazyCommand(
            "shoal.cli.commands.context", "group", "Manage contexts (named daemon endpoints)"
        ),
        "image": LazyCommand("shoal.cli.commands.images.image", "group", "Manage images on this node"),
        "manifest": LazyCommand(
            "shoal.cli.commands.images.manifest", "group", "Inspect image manifests in a registry"
        ),
        "network": LazyCommand("shoal.cli.commands.network", "group", "Manage networks"),
        "plugin": LazyCommand("shoal.cli.commands.plugin", "group", "Manage engine plugins on this node"),
        "system": LazyCommand(
            "shoal.cli.commands.system", "group", "Manage the engine: events, disk usage, unused objects"
        ),
        "volume": LazyCommand("shoal.cli.commands.volumes.volume", "group", "Manage volumes"),
    },
    "Commands": {
        "attach": LazyCommand(
            "shoal.cli.commands.containers.attach", "attach", "Attach the terminal to a running container"
        ),
        "commit": LazyCommand(
            "shoal.cli.commands.containers.container", "commit", "Create an image from a container's changes"
        ),
        "completion": LazyCommand(
            "shoal.cli.commands.completion", "group", "Generate a shell completion script"
        ),
        "cp": LazyCommand(
            "shoal.cli.commands.containers.copy",
            "cp",
            "Copy files between a container and the local filesystem",
        ),
        "create": LazyCommand(
            "shoal.cli.commands.containers.run", "create", "Create a container without starting it"
        ),
        "diff": LazyCommand(
            "shoal.cli.commands.containers.container", "diff", "List filesystem changes in a container"
        ),
        "events": LazyCommand("shoal.cli.commands.events", "events", "Stream events in real time"),
        "export": LazyCommand(
            "shoal.cli.commands.containers.container",
            "export",
            "Export a container's filesystem to a tar file",
        ),
        "history": LazyCommand(
            "shoal.cli.commands.images.image", "history", "Show the layer history of an image"
        ),
        "import": LazyCommand(
            "shoal.cli.commands.images.image", "import_", "Create an image from a filesystem archive"
        ),
        "inspect": LazyCommand(
            "shoal.cli.commands.inspect", "inspect", "Show details of any object by name or ID"
        ),
        "kill": LazyCommand(
            "shoal.cli.commands.containers.container", "kill", "Kill one or more running containers"
        ),
        "load": LazyCommand(
            "shoal.cli.commands.images.image", "load", "Load images from an archive created by `save`"
        ),
        "logs": LazyCommand(
            "shoal.cli.commands.containers.container_logs", "logs", "Show the logs of a container or service"
        ),
        "pause": LazyCommand(
            "shoal.cli.commands.containers.container", "pause", "Pause one or more containers"
        ),
        "port": LazyCommand(
            "shoal.cli.commands.containers.container", "port", "List a container's published ports"
        ),
        "rename": LazyCommand("shoal.cli.commands.containers.container", "rename", "Rename a container"),
        "restart": LazyCommand(
            "shoal.cli.commands.containers.container", "restart", "Restart one or more containers"
        ),
        "rm": LazyCommand("shoal.cli.commands.containers.container", "rm", "Remove one or more containers"),
        "rmi": LazyCommand("shoal.cli.commands.images.image", "rm", "Remove one or more images"),
        "save": LazyCommand("shoal.cli.commands.images.image", "save", "Save images to a tar archive"),
        "start": LazyCommand(
            "shoal.cli.commands.containers.attach", "start", "Start one or more stopped containers"
        ),
        "stats": LazyCommand(
            "shoal.cli.commands.containers.stats", "stats", "Show live resource usage of containers"
        ),
        "stop": LazyCommand(
            "shoal.cli.commands.containers.container", "stop", "Stop one or more running containers"
        ),
        "tag": LazyCommand("shoal.cli.commands.images.image", "tag", "Add a tag to an image"),
        "top": LazyCommand(
            "shoal.cli.commands.containers.container", "top", "List the processes running in a container"
        ),
        "unpause": LazyCommand(
            "shoal.cli.commands.containers.container", "unpause", "Resume one or more paused containers"
        ),
        "update": LazyCommand(
            "shoal.cli.commands.containers.container_update",
            "update",
            "Update the resource limits of one or more containers",
        ),
        "wait": LazyCommand(
            "shoal.cli.commands.containers.container",
            "wait",
            "Wait for containers to stop and print their exit codes",
        ),
    },
}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}

FIRST_SECTIONS: Mapping[str, Sequence[str]] = {
    "Get started": ("cluster create", "node add", "up"),
    "Every day": ("status", "logs", "exec", "project run", "project history", "rollback", "console"),
}
"""The commands that the help starts with."""
SUBCOMMAND_HELP = {
    "cluster create": "Install Shoal on a host over SSH and create a cluster there",
    "node add": "Install Shoal on a host over SSH and join it to the cluster",
    "project run": "Run a one-off command in a new service container",
    "project history": "Show the project's revisions",
}
"""Copied from the groups' tables, which the help must not import. A test compares them."""

UNSUPPORTED_COMMANDS = {
    "checkpoint": "it is an experimental Docker feature. Use the Docker CLI instead",
    "engine": "it was specific to Docker Enterprise and has been removed from Docker",
    "trust": "Notary image signing has been removed from Docker. Use cosign instead",
}
"""Docker commands that are not implemented, with the reason."""


# -- dispatch ------------------------------------------------------------------------------------------------
class RootCommand(CommandGroup):
    """The top-level `shoal` command. Its help page groups the subcommands into sections."""

    def __init__(self) -> None:
        super().__init__(
            PROGRAM, COMMANDS, help="Run and orchestrate containers across a cluster", scope="node"
        )

    def format_help(self, path: str) -> str:
        sections = {
            title: {name: SUBCOMMAND_HELP.get(name) or COMMANDS[name].help for name in names}
            for title, names in FIRST_SECTIONS.items()
        }
        listed = {name for names in FIRST_SECTIONS.values() for name in names}
        for title, commands in SECTIONS.items():
            sections[title] = {name: entry.help for name, entry in commands.items() if name not in listed}
        return usage.format_root_help(path, self.help, sections, GLOBAL_FLAGS)


def create_session(flags: Flags, *, timeout: float | None = None) -> Session:
    """Create a session from the global flags and the environment.

    `timeout` limits each non-streaming request, in seconds. Only tab completion sets it. Commands wait
    indefinitely, because a slow response is better than a timeout error for a change that is applied anyway.
    """
    env = Environment({name: output.as_utf8(value) for name, value in os.environ.items()})
    config_dir = flags.text("config") or env.get("DOCKER_CONFIG")
    if not config_dir:
        config_dir = os.path.join(env.get("HOME") or "/", ".docker")
    host, context = flags.text("host"), flags.text("context")
    if host and context:
        raise CliError("conflicting options: cannot specify both --host and --context")
    session = Session(
        host=host or None,
        tls=_tls_config(flags, config_dir),
        env=env,
        config_dir=config_dir,
        timeout=timeout,
        context=context,
    )
    get_tie = cache(lambda: find_tie(session))
    session.find_project_context = lambda: get_tie().context

    @cache  # once for the session and all its clones
    def announce() -> None:
        if session.reader is not None:  # completion must print nothing else
            session.warn(f"Using context {get_tie().context}, selected by {get_tie().path}")

    session.announce_project_context = announce
    return session


def _tls_config(flags: Flags, config_dir: str) -> TlsConfig | None:
    """Return the TLS configuration, or None if TLS is disabled.

    Like DOCKER_TLS_VERIFY, SHOAL_TLS_VERIFY is enabled by any non-empty value, even 0.
    """
    verify = flags.is_enabled("tlsverify") or bool(os.environ.get("SHOAL_TLS_VERIFY"))
    if not verify and not flags.is_enabled("tls"):
        return None
    cert_dir = os.environ.get("SHOAL_CERT_PATH") or config_dir
    cert = flags.text("tlscert") or os.path.join(cert_dir, "cert.pem")
    # The client certificate is optional, so the default file may be missing. An explicitly specified file
    # must exist, which is checked later.
    if "tlscert" not in flags and not os.path.exists(cert):
        cert = ""
    return TlsConfig(
        flags.text("tlscacert") or os.path.join(cert_dir, "ca.pem"),
        cert,
        flags.text("tlskey") or os.path.join(cert_dir, "key.pem"),
        verify,
    )


def run(args: Sequence[str]) -> int:
    """Run a command line and return the exit code.

    Raises UsageError for invalid arguments, and CliError if the command fails.
    """
    root = RootCommand()
    global_flags, command_args = _parse_global_flags(root, args)
    if global_flags.is_enabled("version"):
        sys.stdout.write(f"Shoal version {VERSION}\n")
        return 0

    # `shoal help service ls` is equivalent to `shoal service ls --help`.
    is_help_command = command_args[:1] == ("help",)
    if is_help_command:
        command_args = command_args[1:]
    if is_help_command or global_flags.is_enabled("help"):
        command_args = (*command_args, "--help")

    call = resolve_command(root, PROGRAM, command_args)
    session = create_session(global_flags)
    scope = find_scope(root, call.path.split()[1:])
    session.is_pinned, session.reader = scope != "cluster", SessionReader(session, global_flags)
    # The first argument is not a built-in command.
    if call.command is root and call.args and not call.args[0].startswith("-"):
        _explain_or_run_plugin(session, call.args)
    with addressing(session.reader), closing(session):
        try:
            _dispatch(session, root, call)
        except UsageError as error:
            raise error.with_usage(call.command.format_usage(call.path), call.path) from None
        except CliError as error:
            if scope == "cluster":
                session.explain_stale_context(error)
            session.check_advice(error.message)
            raise
        finally:
            if session.advice and scope != "host":
                _print_selection(session, root)
    # Exit nonzero so that scripts do not mistake partial results for complete ones.
    return int(session.is_partial)


class SessionReader(Reader):
    """The user of a session. Their selection is resolved on first use, which most commands never reach."""

    def __init__(self, session: Session, global_flags: Flags) -> None:
        super().__init__()

        @cache  # the command's flags are parsed later
        def select(_command_flags: Flags, *, is_project: bool) -> str:
            return join_words(
                *(select_project(session) if is_project else select_cluster(session, global_flags))
            )

        self._session, self._select = session, select

    def select_cluster(self) -> str:
        return self._select(self._session.project_flags, is_project=False)

    def select_project(self) -> str:
        return self._select(self._session.project_flags, is_project=True)


def _print_selection(session: Session, root: RootCommand) -> None:
    with suppress(CliError):  # the selection itself may be invalid
        if line := describe_selection(session, root):
            session.warn(line)


def _dispatch(session: Session, root: RootCommand, call: Invocation) -> None:
    """Run a command, and add the command that would work to its error."""
    try:
        rule = call.command.names if isinstance(call.command, Command) else None
        if rule and not (rule.is_top_level_only and call.path.count(" ") > 1):
            run_with_short_names(session, root, call, rule)
        else:
            run_invocation(session, call)
    except UnknownCommand as error:
        assert isinstance(call.command, CommandGroup)
        if suggestion := suggest(root, call.command, call.path, error.words):
            error.message += f"\n\n{suggestion}"
        raise
    except UsageError as error:
        if advice := advise_on_usage(root, call, error):
            error.message += f"\n{advice}"
        raise
    except DaemonUnavailable as error:
        if error.address == DEFAULT_HOST and not any(map(os.path.exists, _DAEMON_DIRECTORIES)):
            error.message += f"\n{_advise_first_cluster(session)}"
        raise


def _advise_first_cluster(session: Session) -> str:
    """Advise on a computer that has never run the daemon."""
    if len([*ContextStore(session.config_dir)]) > 1:
        return "To select a cluster, run `shoal context ls`, then `shoal context use NAME`"
    return "If you have no cluster yet, set up a server with `shoal cluster create USER@HOST`"


def _explain_or_run_plugin(session: Session, command_args: Sequence[str]) -> None:
    """Handle an unknown command: reject an unsupported Docker command, or run a CLI plugin.

    Returns if neither applies, and the command group then reports the unknown command.
    """
    if reason := UNSUPPORTED_COMMANDS.get(command_args[0]):
        raise CliError(f"`{command_args[0]}` is not supported: {reason}")
    plugins.exec_plugin(session, command_args)


def _parse_global_flags(root: RootCommand, args: Sequence[str]) -> ParsedArguments:
    """Parse the flags that precede the command. Later flags belong to the command and may reuse the names."""
    try:
        return parse_args(args, (*GLOBAL_FLAGS, HELP), interspersed=False)
    except UnknownFlag as flag_error:
        if parsed := parse_project_flags(args):
            return parsed
        raise flag_error.with_usage(root.format_usage(PROGRAM), PROGRAM) from None
    except UsageError as error:
        raise error.with_usage(root.format_usage(PROGRAM), PROGRAM) from None


def parse_project_flags(args: Sequence[str]) -> ParsedArguments | None:
    """Parse `docker compose` flags before the command, as in `shoal -f prod.yaml up`, or return None.

    Only projects have these flags, so `shoal -f prod.yaml ps` is rewritten to `shoal project -f prod.yaml
    ps`.
    """
    try:
        flags, command_args = parse_args(args, (*GLOBAL_FLAGS, *group.flags, HELP), interspersed=False)
    except UsageError:
        return None
    # `project` is optional: `shoal -f prod.yaml project ps`.
    command_args = command_args[1:] if command_args[:1] == (group.name,) else command_args
    # For a command of another kind, the flag is the mistake. The group reports a mistyped command.
    if not command_args or (command_args[0] in COMMANDS and group.resolve_alias(command_args[0]) is None):
        return None
    project_flag_names = {flag.name for flag in group.flags}
    global_flags = Flags(
        {name: flags.value(name) for name in flags.names() if name not in project_flag_names}
    )
    project_flags = Flags({name: flags.value(name) for name in flags.names() if name in project_flag_names})
    return ParsedArguments(global_flags, (group.name, *to_long_flags(project_flags), *command_args))


# -- entry point and error reporting -------------------------------------------------------------------------
def main() -> None:
    """Run the CLI and exit.

    If the shell's completion script has set _SHOAL_COMPLETE, print completion candidates instead of running a
    command.
    """
    # Must come first, because it may re-exec the process.
    output.ensure_utf8_mode()
    # Startup creates many objects but almost no garbage, so frequent collections only cost time.
    gc.set_threshold(GC_THRESHOLD)
    gc.enable()
    if f"_{PROGRAM.upper()}_COMPLETE" in os.environ:
        run_completion(RootCommand(), GLOBAL_FLAGS, create_session)
    output.init_standard_streams()
    code = _flush_and_get_exit_code(run_and_report([output.as_utf8(arg) for arg in sys.argv[1:]]))
    # Exclude all objects from the interpreter's collections at exit, which take several milliseconds.
    gc.freeze()
    sys.exit(code)


def run_and_report(args: Sequence[str]) -> int:
    """Run a command and return its exit code. Errors are printed, or re-raised with `--debug`."""
    try:
        return run(args)
    except SilentExit as silent_exit:
        return silent_exit.code
    except CliError as error:
        if _is_debug(args):
            raise
        _print_error(_escape_arguments(error.text, args))
        # A TypographicDash error already explains the character.
        if not isinstance(error, TypographicDash) and (hint := _confusable_character_hint(args)):
            _print_error(hint)
        return error.code
    except KeyboardInterrupt as interrupt:
        if isinstance(interrupt, Interrupted):
            _print_error(_format_interruption(str(interrupt)))
        return 130  # 128 + SIGINT
    except BrokenPipeError:
        return EXIT_BROKEN_PIPE
    except OSError as error:
        if _is_debug(args):
            raise
        is_closed = error.errno == errno.EBADF
        _print_error(f"shoal: {'a standard stream is closed' if is_closed else error}")
        return 1
    except Exception as internal_error:
        if _is_debug(args):
            raise
        _print_error(
            f"shoal: internal error: {type(internal_error).__name__}: {internal_error}. Rerun with `shoal "
            "-D` for a stack trace"
        )
        return 70  # EX_SOFTWARE from sysexits.h: internal error


def _is_debug(args: Sequence[str]) -> bool:
    """Only the global flag counts. A later -D belongs to the command or its container."""
    with suppress(UsageError):
        return _parse_global_flags(RootCommand(), args).flags.is_enabled("debug")
    return False


def _format_interruption(message: str) -> str:
    """On a terminal, move past the echoed ^C, and wrap the message at words."""
    if not sys.stderr.isatty():
        return message
    width = output.get_terminal_width()
    return "".join(f"\n{part}" for line in message.split("\n") for part in wrap_words(line, width))


def _confusable_character_hint(args: Sequence[str]) -> str:
    """Return a hint if an argument contains a Unicode lookalike character, which may explain the error."""
    for arg in args:
        if character := find_confusable(arg):
            return f"Argument {arg!r} contains {character}. If you copied it from a web page, retype it"
    return ""


def _escape_arguments(text: str, args: Sequence[str]) -> str:
    """Escape newlines in any arguments quoted in an error message.

    Messages can span several lines, so newlines are not escaped in general. But a newline in an argument
    could make the rest of it look like a separate message.
    """
    for arg in args:
        if "\n" not in arg:
            continue
        for part in (arg, *arg.split("=")):  # the error may quote only the VALUE of NAME=VALUE
            text = text.replace(part, escape_control_chars(part))
    return text


def _flush_and_get_exit_code(code: int) -> int:
    """Flush stdout and return the final exit code.

    Deferred write errors, such as a full disk, are reported here (see `output`). A command that already
    failed keeps its code.
    """
    try:
        write_error = output.flush_and_get_error(sys.stdout)
        if write_error and code == 0:
            _print_error(output.format_write_error(write_error))
            return 1
    except BrokenPipeError:
        output.redirect_to_devnull(1)
        return code or EXIT_BROKEN_PIPE
    return code


def _print_error(text: str) -> None:
    """Print to stderr, flushing stdout first to preserve ordering when both share a destination."""
    with suppress(BrokenPipeError):
        sys.stdout.flush()
    sys.stderr.write(output.wrap_for(sys.stderr, escape_control_chars(text, keep="\n\t")) + "\n")


if __name__ == "__main__":
    main()
