""".dockerignore pattern matching.

A pattern matches a path and all its descendants. `*` matches within one path component, and `**` across
components. A `!` prefix re-includes files, and the last matching line wins:

    *
    !src/**
    src/**/*.pyc

This example sends only the src directory, without its compiled files.
"""

from __future__ import annotations

import posixpath
import re
import warnings
from collections.abc import Iterable
from typing import NamedTuple


class _Rule(NamedTuple):
    """One pattern line. `is_negated` is True for a `!` exception."""

    regex: re.Pattern[str]
    is_negated: bool
    text: str


class IgnoreMatcher:
    """Matches paths against one ignore file. Raises ValueError for an invalid pattern."""

    def __init__(self, lines: Iterable[str]) -> None:
        self._rules = [rule for line in lines if (rule := _parse_rule(line)) is not None]

    def is_excluded(self, path: str) -> bool:
        """Return True if a context-relative path is excluded.

        Its descendants may still be included; see `may_include_descendants`.
        """
        excluded = False
        for rule in self._rules:
            # Only a rule of the opposite polarity can change the result.
            if rule.is_negated is excluded and rule.regex.match(path):
                excluded = not excluded
        return excluded

    def may_include_descendants(self, directory: str) -> bool:
        """Return True if a `!` pattern may re-include a path under an excluded directory.

        Other excluded directories, such as node_modules, are not traversed at all, which is the main
        performance gain.
        """
        return any(rule.is_negated and _may_match_descendant(rule.text, directory) for rule in self._rules)


def _parse_rule(line: str) -> _Rule | None:
    """Parse one line. Returns None for a blank line or a comment."""
    text = line.strip()
    if not text or text.startswith("#"):
        return None
    is_negated = text.startswith("!")
    # `/docs` and `docs/` are equivalent to `docs`.
    cleaned = posixpath.normpath(text.removeprefix("!").strip()).lstrip("/")
    if cleaned in {"", "."}:
        return None
    return _Rule(_compile(f"{_pattern_to_regex(cleaned)}(?:/.*)?$", cleaned), is_negated, cleaned)


def _compile(regex: str, pattern: str) -> re.Pattern[str]:
    try:
        with warnings.catch_warnings():
            # Python warns about character classes such as [[], whose meaning may change in a future version.
            warnings.simplefilter("ignore", FutureWarning)
            return re.compile(regex, re.DOTALL)
    except re.error as error:  # for example, the reversed range [b-a]
        raise ValueError(f"syntax error in pattern {pattern}: {error.msg}") from None


def _may_match_descendant(pattern: str, directory: str) -> bool:
    """Return True if the pattern may match a descendant of the directory.

    Only the prefix before the first wildcard is compared. A false positive merely costs an unnecessary
    traversal.
    """
    literal_prefix = re.split(r"[*?\[\\]", pattern, maxsplit=1)[0]
    if f"{directory}/".startswith(literal_prefix):
        return True
    # Ignore a component that the wildcard truncated, and compare only the complete ones.
    path = literal_prefix if literal_prefix == pattern else literal_prefix.rpartition("/")[0] + "/"
    return path.startswith(f"{directory}/")


def _pattern_to_regex(pattern: str) -> str:
    """Translate a pattern to a regex. `fnmatch` is unsuitable because its * matches slashes."""
    regex, position = "", 0
    while position < len(pattern):
        character = pattern[position]
        position += 1
        if pattern.startswith("**", position - 1):
            position += 1
            if pattern[position : position + 1] == "/":  # a/**/b also matches a/b
                position += 1
                regex += "(?:.*/)?"
            else:
                regex += ".*"
        elif character == "*":
            regex += "[^/]*"
        elif character == "?":
            regex += "[^/]"
        elif character == "[":
            end = pattern.find("]", position + 1)
            if end < 0:
                raise ValueError(f"syntax error in pattern {pattern}: missing closing ]")
            regex += f"[{pattern[position:end].replace(chr(92), chr(92) * 2)}]"
            position = end + 1
        elif character == "\\" and position < len(pattern):
            regex += re.escape(pattern[position])
            position += 1
        else:
            regex += re.escape(character)
    return regex
