"""Points the commands that a message suggests at the cluster and project that the user selected.

Messages say `shoal down`, because their authors, such as the managers, don't know the command line. After
`shoal --context staging up` or `shoal -p staging up`, that command could remove the production project.
Variables become flags too, because they may have been set for only one command.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress

from shoal.cli.project_directory import has_other_tie
from shoal.cli.session import Session
from shoal.client.connection.endpoint import DEFAULT_HOST
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags
from shoal_common.text.escape import escape_control_chars

_SUGGESTION = re.compile(r"(?m)(?:`|^ +|(?<!unknown command): |&& )shoal (?=([a-z][^`\n]*))")
"""The start of a command in backticks, on its own line or after a colon, unless it has global flags."""
_ELSEWHERE = re.compile(
    r"(cluster create|commit|context|doctor|swarm (adopt|init|join|leave|unlock))(?![\w-])"
)
"""Commands that the user runs on a host that the message names, or that need no cluster."""
_FOR_SELECTED_PROJECT = re.compile(r"(up|down|rollback|project (?!ls))\b(?!(.* )?(-p|--git)\b)")
_FILE_FLAGS = ("file", "env-file", "project-directory")


def retarget(text: str, session: Session, global_flags: Flags) -> str:
    """Add the flags that selected the cluster and the project to each command in a message."""
    command_flags = session.project_flags

    def add_flags(match: re.Match[str]) -> str:
        if _ELSEWHERE.match(match[1]):
            return match[0]
        words = _select_cluster(session, global_flags)
        # The flags of `stack deploy` and `up --git` select no local project.
        if _FOR_SELECTED_PROJECT.match(match[1]) and not command_flags.has_any("compose-file", "git"):
            words += _select_project(session)
        return match[0] + "".join(f"{escape_control_chars(shlex.quote(word))} " for word in words)

    return _SUGGESTION.sub(add_flags, text)


def _select_cluster(session: Session, global_flags: Flags) -> list[str]:
    words = _repeat(global_flags, sorted({*global_flags.names()} - {"debug"}))
    if global_flags.text("context"):
        return words
    if host := global_flags.text("host") or session.env.get("SHOAL_HOST"):
        if _is_only_daemon(session, host):
            return []
        return words if global_flags.text("host") else [*words, "--host", host]
    with suppress(CliError):  # the message may be about the Compose files
        if (
            session.has_explicit_daemon
            or session.project_context
            or has_other_tie(_without_variables(session))
        ):
            words += ("--context", session.context or "default")
    return words


def _is_only_daemon(session: Session, host: str) -> bool:
    """Return True if `host` is a local socket, and a command that omits it cannot reach another cluster."""
    if not host.startswith(("unix://", "/")):
        return False
    path, default = (os.path.realpath(address.removeprefix("unix://")) for address in (host, DEFAULT_HOST))
    plain = _without_variables(session)
    has_context = plain.context not in ("", "default") or has_other_tie(plain)
    return not has_context and (path == default or not os.path.exists(default))


def _select_project(session: Session) -> list[str]:
    from shoal.cli.commands.projects.project import get_explicit_project_name, resolve_project_name  # noqa: PLC0415 - lazy import

    env, flags = session.env, session.project_flags
    values = {name: flags.value(name) for name in (*_FILE_FLAGS, "profile")}
    for flag, variable, separator in (
        ("file", "COMPOSE_FILE", env.get("COMPOSE_PATH_SEPARATOR") or ":"),
        ("env-file", "COMPOSE_ENV_FILES", ","),
        ("profile", "COMPOSE_PROFILES", ","),
    ):
        values[flag] = values[flag] or [*filter(None, env.get(variable, "").split(separator))]
    selection = Flags({flag: value for flag, value in values.items() if value})
    name = get_explicit_project_name(session, flags)
    # The files can take the name from any variable. If they don't, it is omitted, because an explicit name
    # skips the check that the deployed project belongs to these files.
    if not name and all(
        path in session.piped_files or os.path.isfile(path) for path in selection.get_list("file")
    ):
        with suppress(CliError):
            name = resolve_project_name(session, flags)
            name = "" if name == resolve_project_name(_without_variables(session), selection) else name
    return [*_repeat(selection, values), *(("--project-name", name) if name else ())]


def _without_variables(session: Session) -> Session:
    """Return the session of a command without flags, in a new shell in the same directory."""
    env = {name: session.env[name] for name in ("HOME", "PWD") if name in session.env}
    plain = Session(host=None, tls=None, env=env, config_dir=session.config_dir)
    plain.piped_files = session.piped_files
    return plain


def _repeat(flags: Flags, names: Iterable[str]) -> list[str]:
    words: list[str] = []
    for name in names:
        value: bool | str | Sequence[str] = flags.value(name) or ()
        if isinstance(value, bool):
            words.append(f"--{name}")
        else:
            for item in [value] if isinstance(value, str) else value:
                words += (f"--{name}", item)
    return words
