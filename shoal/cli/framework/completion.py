"""Shell completion for commands, flags and the names of services, nodes and other objects.

The shell invokes the CLI with the partial command line and reads candidates from stdout. click provides the
shell scripts and output formats, so commands are wrapped as click commands. Object names come from the
daemon, with a half-second timeout so that the shell never hangs.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click
from click.shell_completion import CompletionItem, get_completion_class

from shoal.cli.framework.command import HELP, CommandGroup
from shoal.cli.session import Session
from shoal.client.errors import CliError, UsageError
from shoal.client.flags.parser import Flag, Flags, parse_args
from stack_specs.names import NAMESPACE_LABEL

REQUEST_TIMEOUT = 0.5
"""Timeout in seconds for daemon requests."""

# Maps each object kind to its list endpoint and a function that extracts its names.
NAME_SOURCES: dict[str, tuple[str, Callable[[Any], Iterable[str]]]] = {
    "service": ("/services", lambda item: (item["Spec"]["Name"],)),
    "node": ("/nodes", lambda item: (item["Description"]["Hostname"],)),
    "secret": ("/secrets", lambda item: (item["Spec"]["Name"],)),
    "config": ("/configs", lambda item: (item["Spec"]["Name"],)),
    "network": ("/networks", lambda item: (item["Name"],)),
    "task": ("/tasks", lambda item: (item["ID"],)),
    "plugin": ("/plugins", lambda item: (item["Name"],)),
    "volume": ("/volumes", lambda item: (item["Name"],)),
    "container": ("/containers/json", lambda item: (name.lstrip("/") for name in item["Names"])),
    "image": (
        "/images/json",
        lambda item: (name for name in item["RepoTags"] or () if "@" not in name and "<none>" not in name),
    ),
    "stack": (
        "/services",
        lambda item: filter(None, ((item["Spec"].get("Labels") or {}).get(NAMESPACE_LABEL),)),
    ),
}


def run_completion(root: CommandGroup, flags: Sequence[Flag], create_session: Callable[..., Session]) -> None:
    """Handle a shell completion request and exit.

    `create_session` builds a session from the global flags entered so far.
    """

    def session(line: Sequence[str]) -> Session:
        try:
            global_flags = parse_args(line, (*flags, HELP), interspersed=False).flags
        except UsageError:
            # A partial command line may not parse yet.
            global_flags = Flags({})
        return create_session(global_flags, timeout=REQUEST_TIMEOUT)

    _Group(root, flags, session).main(prog_name=root.name)


class _Group(click.Group):
    """Adapts a CommandGroup to click for completion."""

    def __init__(
        self,
        group: CommandGroup,
        flags: Sequence[Flag] = (),
        session: Callable[[Sequence[str]], Session] | None = None,
    ) -> None:
        super().__init__(group.name, help=group.help, params=_build_params(flags, ""), add_help_option=False)
        self._commands, self._session = group, session

    def list_commands(self, _: click.Context) -> list[str]:
        return list(self._commands.entries)

    def get_command(self, _: click.Context, cmd_name: str) -> click.Command | None:
        """Wrap a subcommand for click, importing only that command's module."""
        command = self._commands.find(cmd_name)
        if command is None:
            return None
        if isinstance(command, CommandGroup):
            return _Group(command)
        return click.Command(
            command.name, help=command.help, params=_build_params(command.flags, command.complete)
        )

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the global flags, which select the daemon to query for names."""
        if self._session is not None:
            ctx.obj = self._session(args)
        return super().parse_args(ctx, args)


def _build_params(flags: Sequence[Flag], source: str) -> list[click.Parameter]:
    """Convert flags to click parameters. `source` is the completion source for positional arguments."""
    params: list[click.Parameter] = [_Option(flag) for flag in flags if not flag.hidden]
    if source:
        params.append(
            click.Argument(["words"], nargs=-1, required=False, shell_complete=_make_completer(source))
        )
    return params


class _Option(click.Option):
    """Adapts a Flag to click.

    The parameter name is prefixed so that flags such as `name` and `help` do not collide with click's.
    """

    def __init__(self, flag: Flag) -> None:
        option_names = [f"--{flag.name}", *([f"-{flag.short}"] if flag.short else [])]
        completer = _make_completer(flag.complete) if flag.complete else None
        super().__init__(
            [*option_names, f"flag_{flag.name.replace('-', '_')}"],
            is_flag=flag.kind.is_boolean,
            multiple=flag.kind.repeatable,
            help=flag.help,
            expose_value=False,
            shell_complete=completer,
        )


def _make_completer(source: str) -> Callable[[click.Context, click.Parameter, str], list[CompletionItem]]:
    """Return a completion callback for `source`: an object kind, `file`, or choices separated by |."""

    def complete_word(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[CompletionItem]:
        if source == "file":
            # Delegate path completion to the shell.
            return [CompletionItem(incomplete, type="file")]
        words = fetch_names(ctx, source) if source in NAME_SOURCES else source.split("|")
        return [CompletionItem(word) for word in sorted(set(words)) if word.startswith(incomplete)]

    return complete_word


def fetch_names(ctx: click.Context, kind: str) -> list[str]:
    """Fetch the names of all objects of this kind. Return an empty list on error or timeout."""
    session = ctx.find_object(Session)
    if session is None:
        return []
    path, extract_names = NAME_SOURCES[kind]
    try:
        # Include stopped containers.
        response = session.client.get(path, {"all": True} if kind == "container" else None)
    except CliError:
        return []
    entries = response or []
    if kind == "volume":
        entries = response.get("Volumes") or []
    return [name for entry in entries for name in extract_names(entry)]


def generate_completion_script(shell: str, program: str) -> str:
    """Return the completion script to source from a shell's startup file."""
    completion_class = get_completion_class(shell)
    if completion_class is None:
        raise CliError(f"unsupported shell {shell!r}: expected bash, zsh or fish")
    return completion_class(click.Command(program), {}, program, f"_{program.upper()}_COMPLETE").source()
