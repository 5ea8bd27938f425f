"""Gives tests the command lines that `--help` shows as examples."""

import shlex
from collections.abc import Mapping

from shoal.cli.framework.examples import EXAMPLES


def split_example(line: str) -> list[str]:
    """Return the words after `shoal`. A redirection is two words."""
    program, *words = shlex.split(line.replace("\\\n", ""))
    assert program == "shoal", line
    return words


def example(path: str, number: int, replacements: Mapping[str, object] | None = None) -> list[str]:
    """Return the words of a command's example, counted from 1, with this test's addresses and names.

    Pass `path` and `number` as literals, because a test looks for these calls to find examples that never run.
    """
    words, replacements = split_example([*EXAMPLES[path].values()][number - 1]), replacements or {}
    assert replacements.keys() <= {*words}, f"{words} lacks a word to replace"
    return [str(replacements.get(word, word)) for word in words]
