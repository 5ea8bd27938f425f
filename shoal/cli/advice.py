"""Points the commands that a message suggests at the cluster and project that the user selected.

Messages say `shoal down`, because their authors, such as the managers, don't know the command line. After
`shoal --context staging up` or `shoal -p staging up`, that command could remove the production project.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress

from shoal.cli.project_directory import has_other_tie
from shoal.cli.session import Session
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
            words += _repeat(command_flags, (*_FILE_FLAGS, "profile", "project-name"))
        return match[0] + "".join(f"{escape_control_chars(shlex.quote(word))} " for word in words)

    return _SUGGESTION.sub(add_flags, text)


def _select_cluster(session: Session, global_flags: Flags) -> list[str]:
    # A host runs one daemon, so the path of its socket doesn't tell clusters apart.
    if global_flags.text("host").startswith(("unix://", "/")):
        return []
    words = _repeat(global_flags, sorted({*global_flags.names()} - {"debug"}))
    if session.project_flags.has_any(*_FILE_FLAGS, "compose-file") and not session.has_explicit_daemon:
        with suppress(CliError):  # the message may be about these files
            words += ("--context", session.context or "default") if has_other_tie(session) else ()
    return words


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
