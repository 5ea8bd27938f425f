"""The project that the working directory selects: whether there is one, its name, and its context.

Every command that connects asks for the context, and importing the Compose loader takes longer than most
commands. This module therefore decides the common cases by looking at the files as text, and leaves all
others to the loader. A wrong "maybe" only costs time.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple
lazy from pathlib import Path

from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import Flags
from shoal_common.text.suggestion import Suggestion
lazy from shoal.cli.commands.projects.project import (
    load_project_context,
    load_service_names,
    resolve_project_name,
)
lazy from shoal.cli.session import Session

FILE_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
OVERRIDE_FILE_NAMES = tuple(name.replace(".", ".override.") for name in FILE_NAMES)
_MAX_SCANNED_BYTES = 32 * 1024 * 1024
_KEY = r"(?i)x[-_]shoal"
OTHER_KEYS = frozenset(("exclude", "rotate"))
"""The keys of the top-level `x-shoal` other than `context`."""


class Tie(NamedTuple):
    """The context that a project names, and the file that names it. Both are empty if there is none."""

    context: str
    path: str


def is_in_project(session: Session) -> bool:
    """Return True if the `project` commands would probably find a project. Parses nothing."""
    return bool(session.env.get("COMPOSE_PROJECT_NAME")) or _list_candidates(session.env, Flags({})) != []


def find_project_name(session: Session, flags: Flags | None = None) -> str:
    """Return the name of the working directory's project, or "" if there is none or its files are broken."""
    flags = flags or Flags({})
    if not flags.names() and not is_in_project(session):
        return ""
    try:
        return resolve_project_name(session, flags)
    except CliError:
        return ""


def list_defined_services(session: Session, directory: str) -> set[str]:
    """Return the services of all Compose files in a directory, whether or not they are selected."""
    paths = filter(Path.is_file, Path(directory).glob("*.y*ml"))
    return {name for path in paths for name in load_service_names(session, str(path))}


def describe_node_scope(session: Session, flags: Flags, counterpart: Suggestion) -> str:
    """Return a notice if a table of one node's containers could be taken for the whole project, or ""."""
    if flags.has_any("quiet", "format", "filter") or not is_in_project(session):
        return ""
    try:
        nodes = session.client.list("/nodes")
    except ApiError:  # not a manager
        return ""
    if len(nodes) < 2:
        return ""
    return f"This shows 1 of {len(nodes)} nodes. For the whole project, run `{counterpart}`"


def find_tie(session: Session) -> Tie:
    """Return the top-level `x-shoal.context` of the command's Compose files.

    Raises CliError if they may have one but cannot be read, because any other cluster could be the wrong one.
    """
    flags = session.project_flags
    # The files of `stack deploy` come first. Other stack commands have only the directory to go by.
    if stack_files := [path for path in flags.get_list("compose-file") if os.path.isfile(path)]:
        if (tie := _read_tie(session, Flags({"file": stack_files}))).context:
            return tie
        flags = Flags({})
    tie = _read_tie(session, flags)
    if tie.context and not flags.get_list("file") and "COMPOSE_FILE" not in session.env:
        _check_owner(session.env, tie, _get_directory(session.env, flags))
    return tie


def has_other_tie(session: Session) -> bool:
    """Return True if the directory's own files might not select the context that the command's files did."""
    try:
        return _read_tie(session, Flags({})).context != session.project_context
    except CliError:
        return True


def check_stack_context(session: Session, paths: Sequence[str]) -> None:
    """Raise CliError if stack files name another context than the one in use, as a piped file can."""
    if session.has_explicit_daemon:
        return
    name, used = _read_tie(session, Flags({"file": paths})).context, session.context or "default"
    if name not in ("", used):
        raise CliError(
            f'the stack file selects context "{name}" (x-shoal.context), but "{used}" is in use. A piped '
            "file cannot change the context. Choose one by adding --context before the command"
        )


def _check_owner(env: Mapping[str, str], tie: Tie, directory: str) -> None:
    """Refuse a file that another user has put in a parent directory, such as /tmp."""
    parent = os.path.dirname(tie.path)
    if parent in ("", directory) or not directory.startswith(parent.rstrip("/") + "/"):
        return
    trusted = {"0", str(os.geteuid()), env.get("SUDO_UID") if os.geteuid() == 0 else None}
    if not {str(os.lstat(tie.path).st_uid), str(os.stat(tie.path).st_uid)} <= trusted:
        raise CliError(
            f'{tie.path} selects context "{tie.context}" (x-shoal.context), but belongs to another user. '
            f"Run the command in {parent}, or add --context before the command"
        )


def _read_tie(session: Session, flags: Flags) -> Tie:
    if (paths := _list_candidates(session.env, flags)) is not None:
        piped = session.piped_files
        texts = [
            piped[path].decode("utf-8-sig", "replace") if path in piped else _peek(path) for path in paths
        ]
        if not any(map(_may_set_context, texts)):
            return Tie("", "")
        is_first_alone = all(text is not None and not re.search(_KEY, text) for text in texts[1:])
        if is_first_alone and (name := _find_plain_context(texts[0] or "")):
            return Tie(name, paths[0])
    return Tie(*load_project_context(session, flags))


def _may_set_context(text: str | None) -> bool:
    """Return False if this YAML text cannot have a top-level `x-shoal.context`, even a mistyped one.

    None is an unknown text. Most files have `x-shoal` under `services`, and a syntax error there must not
    block every command.
    """
    if text is None or "\0" in text:  # UTF-16
        return True
    if not re.search(_KEY, text):
        return False
    is_first, is_inside, open_braces, block = True, False, 0, ""
    for line in text.splitlines():
        if line.lstrip()[:1] in ("", "#"):
            continue
        if line.partition("#")[0].rstrip() == "---":
            is_first, is_inside, open_braces = True, False, 0
            continue
        # An indented or flow-style root, a tag, an anchor, an explicit key or a merge key.
        if (is_first and line[0] in " {") or line.startswith(("--- ", "!", "&", "?", "<<:", "<< ")):
            return True
        is_first = False
        if not line[0].isspace() and ":" in line and not open_braces:
            is_inside = bool(re.match(rf"{_KEY}[\"' ]*:", line.lstrip("\"'")))
        if is_inside:
            open_braces += line.count("{") - line.count("}")
            if "context" in line or re.search(r"[\s\[,]\*\w", line):  # or an alias
                return True
            block += line.partition(" #")[0] + "\n"
    keys = re.findall(r"(?<![^\s{,])([^\s{,:]+) *:", block)
    return bool(block) and not (keys[:1] == ["x-shoal"] and keys[1:] and {*keys[1:]} <= OTHER_KEYS)


def _find_plain_context(text: str) -> str:
    """Return the context if it is written in one of the two usual ways, without variables. Otherwise, ""."""
    text = f"\n{text}\n"
    if text.count("\nx-shoal") != 1 or "\n---" in text:
        return ""
    name = r"context: +([A-Za-z][\w.-]*)"
    match = re.search(rf"\nx-shoal: *(?:\{{ *{name} *\}}|\n +{name})(?: +#.*| *)\n", text)
    return match[1] or match[2] if match else ""


def _list_candidates(env: Mapping[str, str], flags: Flags) -> Sequence[str] | None:
    """Return the first Compose file and all that the loader may add to it, or None if only it can tell."""
    if files := flags.get_list("file"):
        return files
    try:
        directory = _get_directory(env, flags)
    except OSError:
        return []
    listed = env.get("COMPOSE_FILE")
    separator = env.get("COMPOSE_PATH_SEPARATOR")
    paths: list[str] = []
    env_files = flags.get_list("env-file") or [*filter(None, env.get("COMPOSE_ENV_FILES", "").split(","))]
    is_disabled = env.get("COMPOSE_DISABLE_ENV_FILE", "").lower() in ("1", "t", "true")
    default_env_files = [] if is_disabled else [os.path.join(directory, ".env")]
    for env_file in map(os.path.expanduser, env_files or default_env_files):
        # A secret manager can serve .env through a pipe, which the loader ignores.
        text = _peek(env_file) if env_files or os.path.isfile(env_file) else ""
        if text is None or "COMPOSE_PATH_SEPARATOR" in text:
            return None
        for line in text.splitlines():
            if "COMPOSE_FILE" in line and not line.lstrip().startswith("#"):
                match = re.fullmatch(r"(?:export )?COMPOSE_FILE=([\"']?)([\w./:-]+)\1\s*", line)
                if match is None:
                    return None
                paths = match[2].split(separator or ":")
    if listed is not None:
        return listed.split(separator or ":")
    return [*dict.fromkeys((*map(os.path.abspath, paths), *_find_default_files(directory)))]


def _get_directory(env: Mapping[str, str], flags: Flags) -> str:
    """Return the directory in which the search for a Compose file starts. Raises OSError."""
    directory = os.getcwd()
    # As in `get_working_directory`, whose imports would slow down every command.
    with suppress(OSError):
        if (pwd := env.get("PWD", "")).startswith("/") and os.path.samefile(pwd, "."):
            directory = pwd
    return os.path.normpath(os.path.join(directory, os.path.expanduser(flags.text("project-directory"))))


def _find_default_files(directory: str) -> Iterator[str]:
    while not any(os.path.isfile(f"{directory}/{name}") for name in FILE_NAMES):
        directory, child = os.path.split(directory)
        if not child:
            return
    yield from filter(os.path.isfile, (f"{directory}/{name}" for name in (*FILE_NAMES, *OVERRIDE_FILE_NAMES)))


def _peek(path: str) -> str | None:
    """Return a file's text, "" if it cannot be opened, or None if reading could consume or exceed it."""
    if path == "-" or (os.path.exists(path) and not os.path.isfile(path)):
        return None
    try:
        with open(path, "rb") as file:
            is_too_large = os.fstat(file.fileno()).st_size > _MAX_SCANNED_BYTES
            return None if is_too_large else file.read().decode("utf-8-sig", "replace")
    except OSError:
        return ""
