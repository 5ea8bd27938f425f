"""Commands that messages suggest, and their formatting for the person who reads them. No I/O.

After `shoal --context staging up`, a plain `shoal down` could remove the production project. A message
therefore contains a `Suggestion`, which the current `Reader` formats while the message is composed, much as a
locale formats a date. No text is edited afterward, so nothing that a user wrote can become a suggestion.

The CLI sets the reader for a command, and the daemon for a request. Controllers have none, so stored text has
nobody's flags. A command for another host or another person is plain text.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from itertools import takewhile
lazy from shlex import join

from shoal_common.text.escape import escape_control_chars

SELECTION_HEADER = "shoal-selection"
"""Carries a client's cluster flags and project flags, as a JSON array of two strings."""
_TAKES_SHORT_NAME = "(cp|exec|logs -f|service restore) SERVICE"
"""These commands look up the name that the reader fills in within the directory's project."""


class Suggestion:
    """A `shoal` command for the reader's cluster: `Suggestion("volume rm --node", node, name)`.

    `command` has only Shoal's own words, and starts with the command's path. Each argument is one word for
    the shell. A project command acts on `project`, or else on the reader's project.
    """

    def __init__(self, command: str, *arguments: object, project: str = "") -> None:
        self.words, self.arguments, self.project = tuple(command.split()), (*map(str, arguments),), project

    @property
    def path(self) -> tuple[str, ...]:
        return (*takewhile(lambda word: word[0].islower(), self.words),)

    @property
    def is_for_project(self) -> bool:
        if self.path in (("project", "ls"), ("project", "version")) or "--git" in self.words:
            return False
        return self.words[0] in ("up", "down", "rollback", "project")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Suggestion) and vars(self) == vars(other)

    def __hash__(self) -> int:
        return hash((self.words, self.arguments, self.project))

    def __str__(self) -> str:
        return get_reader().format(self)


class Reader:
    """Whoever will read a message, with the flags that select their cluster and their project."""

    def __init__(self, cluster_flags: str = "", project_flags: str = "") -> None:
        self.selection = (cluster_flags, project_flags)
        self.own_phrases = set[str]()
        """The commands so far, without their arguments. They name no object, so they need no redaction."""

    def select_cluster(self) -> str:
        return self.selection[0]

    def select_project(self) -> str:
        return self.selection[1]

    def format(self, suggestion: Suggestion) -> str:
        """Return the command line that acts on the reader's cluster and project."""
        project, line = "", " ".join(suggestion.words)
        if re.match(_TAKES_SHORT_NAME, line) and self.select_project():
            suggestion = Suggestion(f"project {line.removeprefix('service ')}", *suggestion.arguments)
        if suggestion.project:
            project = join_words("-p", suggestion.project)
        elif suggestion.is_for_project:
            project = self.select_project()
        # After `project run`, -p would publish a port.
        position = 1 if suggestion.path == ("project", "run") else len(suggestion.path)
        words = suggestion.words
        parts = ("shoal", self.select_cluster(), *words[:position], project, *words[position:])
        phrase = " ".join(filter(None, parts))
        self.own_phrases.add(phrase)
        return f"{phrase} {join_words(*suggestion.arguments)}".rstrip()


_READER: ContextVar[list[Reader]] = ContextVar("reader")


def get_reader() -> Reader:
    return (_READER.get(None) or [Reader()])[0]


@contextmanager
def addressing(reader: Reader) -> Iterator[None]:
    """Format suggestions for `reader` in this block. Text that is stored must not contain them."""
    token = _READER.set(cell := [reader])
    try:
        yield
    finally:
        cell.clear()  # a task that was started in the block may outlive it
        _READER.reset(token)


def fill_template(template: str) -> str:
    """Format a constant, such as "use `<up -d>`". Constants are defined before there is a reader."""
    return re.sub(r"(?<=`)<([^`]+)>(?=`)", lambda match: str(Suggestion(match[1])), template)


def repeat_flag(flag: str, values: Iterable[str]) -> list[str]:
    return [word for value in values for word in (flag, value)]


def join_words(*words: str) -> str:
    return escape_control_chars(join(words))
