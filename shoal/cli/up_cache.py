"""The fast path of `up -d`: repeats the output of a run that changed nothing, if its inputs are the same.

Importing the Compose loader takes longer than the whole command should, so `main` calls `replay` before it
parses the command line. `shoal.cli.project.up_recorder` writes the entries.

An entry belongs to one command line, working directory and user. It lists the files and variables that the
run used (`shoal.client.inputs`), the stack's fingerprint
(`node_agent.docker_api.resources.stack_fingerprint`) and the output. One keyed digest covers the entry and
the values of its inputs. It reveals nothing about secrets without the key, and any damage to the entry is a
mismatch. Every mismatch or error means a full run.
"""

import hashlib
import json
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from shoal.cli.session import CommandLine, Session
from shoal.client import inputs
from shoal.client.connection.client import escape_path_segment
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags
from shoal.client.util.cache import check_private, get_cache_directory, prepare_cache_directory
from shoal_common.version import VERSION

MAX_ENTRIES = 200
_KEY_FILE, _KEY_BYTES = "key", 32
_IMPLICIT_VARIABLES = ("LOGNAME", "USER", "LNAME", "USERNAME", "COLUMNS", "LINES")
"""Read by the standard library, for the author's name and the terminal size."""

Output = Sequence[tuple[bool, str]]
"""The writes of a command, in order, each with True if it went to stderr."""


def replay(args: Sequence[str], create_session: Callable[[Flags], Session]) -> bool:
    """Print the cached output and return True if the project is up to date. Otherwise, print nothing."""
    try:
        directory = get_cache_directory(os.environ, "up")
        check_private(directory)
        with open(os.path.join(directory, _get_entry_name(args)), "rb") as file:
            digest, _, text = file.read().partition(b"\n")
        entry = json.loads(text)
        session = create_session(Flags(entry["flags"]))
        # The files and variables that select this context are among the inputs.
        session.find_project_context = lambda: str(entry["context"])
        files = [inputs.describe(aspect, path) for aspect, path in entry["files"]]
        variables = [session.env.get(name) for name in entry["variables"]]
        if digest != _compute_digest(_read_key(directory), text, session, args, (files, variables)):
            return False
    except (OSError, ValueError, LookupError, TypeError, CliError, inputs.UntrackedInput):
        return False
    try:
        if fetch_fingerprint(session, entry["stack"]) != entry["fingerprint"]:
            return False
    finally:
        session.close()
    for is_error, chunk in entry["output"]:
        if is_error:
            session.out.flush()
        (session.err if is_error else session.out).write(chunk)
    return True


def fetch_fingerprint(session: Session, stack: str) -> str:
    """Return the stack's fingerprint, or an empty string if it is unhealthy or the daemon cannot tell."""
    try:
        response = session.client.get(f"/shoal/stacks/{escape_path_segment(stack)}/fingerprint")
    except CliError:
        return ""
    return str(response.get("Fingerprint") or "") if isinstance(response, dict) else ""


def store(
    session: Session,
    command_line: CommandLine,
    used: inputs.Inputs,
    *,
    stack: str,
    fingerprint: str,
    output: Output,
) -> None:
    """Write the entry for a run that changed nothing. Raises OSError."""
    flags, directory = command_line.global_flags, prepare_directory()
    entry = {
        "flags": {name: flags.value(name) for name in flags.names()},
        "context": session.project_context,
        "files": [*used.files],
        "variables": [*used.variables],
        "stack": stack,
        "fingerprint": fingerprint,
        "output": output,
    }
    text = json.dumps(entry).encode()
    try:
        key = _read_key(directory)
    except (FileNotFoundError, ValueError):
        key = os.urandom(_KEY_BYTES)
        _write_private(os.path.join(directory, _KEY_FILE), key)
    values = ([*used.files.values()], [*used.variables.values()])
    digest = _compute_digest(key, text, session, command_line.args, values)
    _write_private(os.path.join(directory, _get_entry_name(command_line.args)), digest + b"\n" + text)
    _remove_old_entries(directory)


def _compute_digest(key: bytes, text: bytes, session: Session, args: Sequence[str], values: Any) -> bytes:
    """Digest an entry, the values of its inputs, and the circumstances of the command."""
    circumstances = (
        # Development builds share a version number, but installing one replaces this file.
        (VERSION, sys.version, __file__, os.stat(__file__).st_mtime_ns),
        (args, os.getcwd(), os.geteuid(), os.getegid(), os.uname().nodename),
        # A fork prints no warnings about the configuration, which a full run would repeat.
        (session.fork().endpoint, os.fspath(session.config_dir)),
        (session.is_terminal and _get_terminal_size(), session.is_interactive),
        [os.environ.get(name) for name in _IMPLICIT_VARIABLES],
    )
    data = text + json.dumps((circumstances, values)).encode()
    return hashlib.blake2b(data, key=key).hexdigest().encode()


def _get_terminal_size() -> tuple[int, ...]:
    try:
        return tuple(os.get_terminal_size(1))
    except OSError:
        return ()


# -- files ---------------------------------------------------------------------------------------------------
def prepare_directory() -> str:
    """Create the cache directory if necessary, and return it. Raises OSError if it is unusable."""
    return prepare_cache_directory(os.environ, "up")


def _get_entry_name(args: Sequence[str]) -> str:
    """Name the entry after what selects a project and a daemon, so that several can be cached at once."""
    daemon = [os.environ.get(name) for name in ("SHOAL_HOST", "SHOAL_CONTEXT", "DOCKER_HOST")]
    return hashlib.blake2b(json.dumps((os.getcwd(), args, daemon)).encode(), digest_size=16).hexdigest()


def _read_key(directory: str) -> bytes:
    with open(os.path.join(directory, _KEY_FILE), "rb") as file:
        key = file.read()
    if len(key) != _KEY_BYTES:
        raise ValueError("damaged key")
    return key


def _write_private(path: str, data: bytes) -> None:
    """Write without locking or renaming. A reader of a partial file finds a mismatch."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(data)


def _remove_old_entries(directory: str) -> None:
    paths = [os.path.join(directory, name) for name in os.listdir(directory) if name != _KEY_FILE]
    if len(paths) > MAX_ENTRIES:
        with suppress(FileNotFoundError):  # another command is removing them too
            for path in sorted(paths, key=os.path.getmtime)[:-MAX_ENTRIES]:
                os.remove(path)
