"""Assertions on error codes, command output and golden files.

Tests match errors by code. Only golden files cover wording, so that rewording a message changes few tests.
"""

import fcntl
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from shoal_common.api.errors import ShoalError
from testkit.commands import CommandFailed

GOLDEN_DIR = Path(__file__).parent.parent / "tests" / "golden"


def assert_code(error: object, code: str, /, **details: object) -> None:
    """Assert that `error` is an API error with this code and at least these details."""
    assert isinstance(error, ShoalError), f"expected an error with code {code}, got {error!r}"
    actual = (error.code, {key: error.details.get(key) for key in details})
    assert actual == (code, details), f"expected {(code, details)}, got {actual}: {error}"


@contextmanager
def raises_code[E: ShoalError](
    cls: type[E], code: str, /, **details: object
) -> Iterator[pytest.ExceptionInfo[E]]:
    """Like `pytest.raises`, but match on the error's code and details."""
    with pytest.raises(cls) as caught:
        yield caught
    assert_code(caught.value, code, **details)


def assert_golden(name: str, text: str) -> None:
    """Compare `text` with tests/golden/NAME.txt. With UPDATE_GOLDEN=1, rewrite the file first."""
    path = GOLDEN_DIR / f"{name}.txt"
    if os.environ.get("UPDATE_GOLDEN"):
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    assert text == path.read_text(), f"the output differs from {path}. To accept it, set UPDATE_GOLDEN=1"


class GoldenTable:
    """A golden file with one section per case, shared by the tests of one subject.

    Each section of tests/golden/NAME.txt is a line `=== CASE` followed by the expected text.
    """

    def __init__(self, name: str) -> None:
        self._path = GOLDEN_DIR / f"{name}.txt"

    def check(self, case: str, text: str | Iterable[str]) -> None:
        """Compare a text, or a list of lines, with its section. With UPDATE_GOLDEN=1, rewrite it first."""
        case = _abbreviate(case)
        actual = _abbreviate(text if isinstance(text, str) else "\n".join(text), limit=2000)
        if os.environ.get("UPDATE_GOLDEN"):
            self._update(case, actual)
        expected = self._read().get(case)
        assert actual == expected, (
            f"{self._path}: {case}: expected {expected!r}, got {actual!r}. To accept it, set UPDATE_GOLDEN=1"
        )

    @contextmanager
    def raises[X: BaseException](self, cls: type[X], case: str) -> Iterator[pytest.ExceptionInfo[X]]:
        """Like `pytest.raises`, but compare the error's message with its section."""
        with pytest.raises(cls) as caught:
            yield caught
        self.check(case, str(caught.value))

    def _read(self) -> dict[str, str]:
        _, *parts = re.split(r"(?m)^=== (.*)\n", self._path.read_text())
        return {case: text.removesuffix("\n") for case, text in zip(parts[::2], parts[1::2], strict=True)}

    def _update(self, case: str, text: str) -> None:
        self._path.parent.mkdir(exist_ok=True)
        with self._path.open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # tests may run in parallel
            sections = sorted({**self._read(), case: text}.items())
            self._path.write_text("".join(f"=== {key}\n{value}\n" for key, value in sections))


def _abbreviate(text: str, limit: int = 200) -> str:
    """Omit the middle of an oversized text."""
    return text if len(text) <= limit else f"{text[: limit // 2]}[...]{text[-limit // 2 :]}"


def mentions(text: str, *terms: object) -> bool:
    """Return True if one line of `text` contains all terms, as whole words and in any order.

    Use it for output that has no error code. Pass the data that identifies the cause: names, numbers, flags.
    """
    patterns = [re.compile(rf"(?!\B\w){re.escape(str(term))}(?!\B(?<=\w))") for term in terms]
    return any(all(pattern.search(line) for pattern in patterns) for line in text.splitlines())


@contextmanager
def fails_with(*terms: object) -> Iterator[pytest.ExceptionInfo[CommandFailed]]:
    """Expect a command to fail with output that `mentions` the terms.

    Unlike `pytest.raises(match=...)`, this does not search the command's own arguments.
    """
    with pytest.raises(CommandFailed) as caught:
        yield caught
    assert mentions(caught.value.output, *terms), f"expected a line with {terms}, got: {caught.value}"


def assert_lines(lines: Sequence[str], *expected: str | list[str]) -> None:
    """Compare output line by line. A string must equal its line; a list has terms that its line `mentions`."""
    assert len(lines) == len(expected), f"expected {len(expected)} lines, got {lines}"
    for line, terms in zip(lines, expected, strict=True):
        matches = line == terms if isinstance(terms, str) else mentions(line, *terms)
        assert matches, f"expected {terms!r}, got {line!r} in {lines}"
