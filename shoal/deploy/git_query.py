"""The client's only way to ask Git about a checkout.

A query has three results: an answer, "not a repository", or "unknown" with a cause. Only the absence of
`.git` shows that there is no repository. A label may ignore an unknown result, but a deletion may not.
"""

from __future__ import annotations

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
lazy import tempfile

from shoal.client.errors import CliError
from shoal_common.text.escape import escape_control_chars

TIMEOUT = 120.0
_NO_PROGRAMS = ("-c", "core.fsmonitor=", "-c", "safe.bareRepository=explicit")
"""An unpacked archive, or a bare repository inside a clone, brings someone else's configuration."""
_INHERITED = ("GIT_CONFIG_", "GIT_EXEC_PATH")
"""Git's other variables, which it exports to aliases and hooks, select a repository or reinterpret paths."""
_QUESTIONS = frozenset(("check-ignore", "--verify"))
"""With these arguments, a silent exit with code 1 means "no"."""
_UNREADABLE_RULES = re.compile(rb"^(?>.*?unable to access ')([^/].*/)?\.gitignore': Permission denied")
"""Git only warns about this, and then answers as if the file were empty."""


@dataclass(frozen=True)
class NotARepository:
    pass


@dataclass(frozen=True)
class Unknown:
    cause: str

    def make_error(self, question: str) -> CliError:
        return CliError(f"cannot tell {question}: {self.cause}. Make `git status` work here, then try again")


Result = bytes | NotARepository | Unknown


def find_repository(directory: str) -> str:
    """Return the root of the checkout around a path that need not exist, or "". It may be damaged."""
    start = Path(os.path.realpath(directory))
    for root in (start, *start.parents):
        if root.name == ".git":
            break
        if os.path.lexists(root / ".git"):
            return str(root)
    return ""


def ask_git(
    directory: str, *arguments: str, stdin: bytes = b"", timeout: float = TIMEOUT, runs_filters: bool = False
) -> Result:
    """Run a command that only reads.

    The command may read another user's checkout, as CI jobs in containers do, unless it `runs_filters`.
    """
    if not (root := find_repository(directory)):
        return NotARepository()
    trust = () if runs_filters else ("-c", "safe.directory=*")
    return _run(root, ("-C", directory, *trust, *arguments), stdin, timeout)


def ask_exported_repository(directory: str, *arguments: str, timeout: float) -> Result:
    """Ask the repository in `GIT_DIR`, as a push hook sets it. Only a label may rely on the answer."""
    if not (repository := os.environ.get("GIT_DIR")):
        return NotARepository()
    tree = (f"--work-tree={path}",) if (path := os.environ.get("GIT_WORK_TREE")) else ()
    return _run(directory, ("-C", directory, f"--git-dir={repository}", *tree, *arguments), timeout=timeout)


def ask_without_repository(root: str, *arguments: str, stdin: bytes) -> Result:
    """Run a command in an extracted commit, with an empty repository."""
    with tempfile.TemporaryDirectory() as empty:
        if isinstance(result := _run(empty, ("-C", empty, "init", "--bare", "--template=")), Unknown):
            return result
        return _run(root, ("-C", root, f"--git-dir={empty}", "--work-tree=.", *arguments), stdin)


def get_label(result: Result) -> bytes:
    """Return the answer or nothing, for a use in which a missing answer does no harm."""
    return result if isinstance(result, bytes) else b""


def require_answer(result: Result, question: str) -> bytes:
    """Return the answer, which is empty outside a repository. Raises CliError if it is unknown."""
    if isinstance(result, Unknown):
        raise result.make_error(question)
    return get_label(result)


def _run(
    root: str, arguments: tuple[str, ...], stdin: bytes = b"", timeout: float = TIMEOUT
) -> bytes | Unknown:
    env = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith("GIT_") or key.startswith(_INHERITED)
    }
    env |= {
        "GIT_ALLOW_PROTOCOL": "",  # a partial clone would fetch missing objects
        "GIT_CEILING_DIRECTORIES": os.path.dirname(root),  # no outer repository may answer for a damaged one
        "GIT_DISCOVERY_ACROSS_FILESYSTEM": "1",
        "GIT_OPTIONAL_LOCKS": "0",
        "LC_ALL": "C",
    }
    if root == "/":
        del env["GIT_CEILING_DIRECTORIES"]
    command = ("git", *_NO_PROGRAMS, *arguments)
    try:
        done = subprocess.run(
            command, input=stdin, env=env, capture_output=True, timeout=timeout, check=False
        )
    except FileNotFoundError:
        return Unknown("git is not installed, or is not in PATH")
    except OSError as error:
        return Unknown(f"cannot run git: {error.strerror}")
    except subprocess.TimeoutExpired:
        return Unknown(f"git did not answer within {timeout:g} s")
    lines = done.stderr.splitlines()
    errors = [line for line in lines if not line.startswith((b"warning:", b"hint:"))]
    unreadable = [*filter(_UNREADABLE_RULES.search, lines)] if "check-ignore" in arguments else []
    is_no = done.returncode == 1 and not errors and not _QUESTIONS.isdisjoint(arguments)
    if not unreadable and (done.returncode == 0 or is_no):
        return done.stdout
    detail = next(iter(unreadable or errors), b"exit code %d" % done.returncode).decode(errors="replace")
    return Unknown(escape_control_chars(f"git failed in {root}: {detail.removeprefix('fatal: ')}"))
