"""Resolves the flags that select the same cluster and project as the current command, for its suggestions.

Variables become flags too, because they may have been set for only one command. What the directory selects
is omitted, because a suggestion runs in the same directory.
"""

import os
import re
from contextlib import suppress

from shoal.cli.framework.command import CommandGroup, find_scope, repeat_flags
from shoal.cli.project_directory import find_project_name, has_other_tie
from shoal.cli.session import Session
from shoal.client.connection.endpoint import DEFAULT_HOST
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags
from shoal_common.text.suggestion import Suggestion, get_reader
lazy from shoal.cli.commands.projects.project import get_explicit_project_name, resolve_project_name

_FILE_FLAGS = ("file", "env-file", "project-directory")


def describe_selection(session: Session, root: CommandGroup) -> str:
    """Return a line that names the cluster and the project if a printed command lacks their flags, or "".

    Such a command comes from stored text, like a task's error. It may even be a
    container's output, so it is never completed.
    """
    reader = get_reader()
    for line in re.findall(r"(?m)(?:`|^ +|: )shoal ([a-z][^`\n]*)", "\n".join(session.advice)):
        command = Suggestion(line)
        lacks_project = command.is_for_project and "-p" not in command.words
        lacks_flags = reader.select_cluster() or (lacks_project and reader.select_project() not in line)
        if lacks_flags and command.words[0] in root.entries and find_scope(root, command.path) != "host":
            flags = " ".join(filter(None, (reader.select_cluster(), reader.select_project())))
            name = find_project_name(session, session.project_flags)
            subject = f"{name and f'project {name} on '}cluster {session.cluster_name}"
            return f"You selected {subject} ({flags}). A command in this output omits these flags"
    return ""


def select_cluster(session: Session, global_flags: Flags) -> list[str]:
    words = repeat_flags(global_flags, sorted({*global_flags.names()} - {"debug"}))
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


def select_project(session: Session) -> list[str]:
    # The flags of `stack deploy` and `up --git` select no local project.
    if session.project_flags.has_any("compose-file", "git"):
        return []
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
    return [*repeat_flags(selection, values), *(("-p", name) if name else ())]


def _without_variables(session: Session) -> Session:
    """Return the session of a command without flags, in a new shell in the same directory."""
    env = {name: session.env[name] for name in ("HOME", "PWD") if name in session.env}
    plain = Session(host=None, tls=None, env=env, config_dir=session.config_dir)
    plain.piped_files = session.piped_files
    return plain
