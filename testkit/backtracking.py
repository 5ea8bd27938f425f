"""Looks for text on which a regular expression takes more than linear time.

For each repeated part of the pattern, the texts are a prefix that leads to it, a long run of what it matches,
and a character that fails. Other texts repeat the prefix or an end of it, at which matching can start again.

Only this thread's CPU time is compared, between two lengths of the same text, so load doesn't matter. A timer
interrupts a match that would never end.
"""

import random
import re
import signal
import time
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from typing import Any, NamedTuple

_compiler, _parser, op = (import_module(f"re.{name}") for name in ("_compiler", "_parser", "_constants"))

STAGES = ((150, 600, 6), (1500, 24000, 80))
"""Two lengths of the run, and the growth in time that is too much. The first stage is a cheap filter.

In the second, linear work grows 16 times, and quadratic work 256 times.
"""
TIMEOUT = 0.25
_ALPHABET = "a0 -./:,_=A\t\n\"'\\$@{}[]()<>#!%&*+;?^`|~\r\x00\x1bé" + "".join(map(chr, range(1, 256)))
_REPEATS = (op.MAX_REPEAT, op.MIN_REPEAT, op.POSSESSIVE_REPEAT)
_FAILURES = ("\x00", "\n\n", "!", "", "a", " ")


class SlowText(NamedTuple):
    prefix: str
    run: str
    suffix: str

    def build(self, length: int) -> str:
        return self.prefix + self.run * (length // min(len(self.run), 10)) + self.suffix


def find_slow_text(pattern: re.Pattern[Any], method: str, seed: int = 0) -> SlowText | None:
    """Return a text on which the method's time grows faster than the text, or None."""
    function = getattr(pattern, method)

    def measure(text: SlowText, length: int) -> float:
        built = text.build(length)
        return _measure(
            function, built.encode("latin-1", "replace") if isinstance(pattern.pattern, bytes) else built
        )

    def is_slow(text: SlowText) -> bool:
        return all(
            (base := measure(text, short)) >= TIMEOUT or measure(text, long) >= min(growth * base, TIMEOUT)
            for short, long, growth in STAGES
        )

    previous = signal.signal(signal.SIGVTALRM, _interrupt)
    try:
        texts = dict.fromkeys(_Generator(pattern, seed).iter_texts(is_search=method in ("search", "findall")))
        # A disturbed measurement doesn't repeat.
        return next((text for text in texts if all(is_slow(text) for _ in range(3))), None)
    finally:
        signal.signal(signal.SIGVTALRM, previous)


def _interrupt(*_: object) -> None:
    raise TimeoutError


def _measure(function: Callable[[Any], object], text: str | bytes) -> float:
    try:
        signal.setitimer(signal.ITIMER_VIRTUAL, TIMEOUT)
        start = time.thread_time()
        function(text)
        elapsed = time.thread_time() - start
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    except TimeoutError:
        return TIMEOUT
    return elapsed


@cache
def _list_characters(item: tuple[Any, Any], flags: int) -> str:
    """Return the characters that a single-character item matches, the most common first."""
    state = _parser.State()
    state.flags = flags
    match = _compiler.compile(_parser.SubPattern(state, [item])).match
    return "".join(dict.fromkeys(filter(match, _ALPHABET)))


class _Generator:
    def __init__(self, pattern: re.Pattern[Any], seed: int) -> None:
        self._tree = _parser.parse(pattern.pattern, pattern.flags)
        self._flags = pattern.flags & (re.DOTALL | re.IGNORECASE | re.ASCII | re.UNICODE)
        self._random = random.Random(seed)
        self._groups: dict[int, str] = {}

    def iter_texts(self, *, is_search: bool) -> Iterator[SlowText]:
        repeats = [*self._iter_repeats(self._tree, "")]
        # Backtracking needs text that several parts match, so try each part's text in the others.
        common = dict.fromkeys(self._sample(body) for _, body in repeats)
        for prefix, body in repeats:
            own = dict.fromkeys((*self._iter_variants(body), *(self._sample(body, 2) for _ in range(2))))
            tails = (prefix[start:] for start in range(len(prefix)))
            cycles = (tail + filler for tail in tails for filler in ("", self._sample(body)))
            for run in filter(None, (*own, *common)):
                yield from (SlowText(prefix, run, suffix) for suffix in _FAILURES)
            for run in cycles:
                yield from (SlowText(prefix, run, suffix) for suffix in _FAILURES[:2])
            if is_search and prefix:
                for separator in " ,\n":
                    yield SlowText("", separator + prefix + self._sample(body), _FAILURES[0])

    def _iter_repeats(self, items: list[Any], prefix: str) -> Iterator[tuple[str, list[Any]]]:
        """Yield each repeated part, with a text that leads to it."""
        for kind, value in items:
            if kind in _REPEATS and value[1] > 1:
                yield prefix, value[2]
            for child in _list_children(kind, value):
                yield from self._iter_repeats(child, prefix)
            prefix += self._sample([(kind, value)])

    def _iter_variants(self, items: list[Any]) -> Iterator[str]:
        """Yield a text for each alternative in a part."""
        yield self._sample(items)
        for kind, value in items:
            if children := _list_children(kind, value):
                for child in children:
                    yield from self._iter_variants(child)
            else:
                yield from self._get_characters(kind, value)[:6]

    def _get_characters(self, kind: object, value: Any) -> str:
        if kind is op.LITERAL:
            return chr(value)
        if kind in (op.ANY, op.NOT_LITERAL, op.IN, op.CATEGORY):
            return _list_characters((kind, tuple(value) if kind is op.IN else value), self._flags)
        return ""

    def _sample(self, items: list[Any], spread: int = 0) -> str:
        """Return the simplest text that the items match, or with `spread` a random one."""
        text = ""
        for kind, value in items:
            if kind in _REPEATS:
                count = min(value[0] + self._random.randint(0, spread), value[1])
                text += "".join(self._sample(value[2], spread) for _ in range(count))
            elif kind is op.GROUPREF:
                text += self._groups.get(value, "")
            elif kind in (op.ASSERT, op.ASSERT_NOT):
                text += self._sample(value[1]) if kind is op.ASSERT and value[0] < 0 else ""
            elif children := _list_children(kind, value):
                part = self._sample(self._random.choice(children) if spread else children[0], spread)
                if kind is op.SUBPATTERN:
                    self._groups[value[0]] = part
                text += part
            elif characters := self._get_characters(kind, value):
                text += self._random.choice(characters[:12]) if spread else characters[0]
        return text


def _list_children(kind: object, value: Any) -> Any:
    if kind is op.BRANCH:
        return value[1]
    if kind is op.ATOMIC_GROUP:
        return [value]
    if kind is op.GROUPREF_EXISTS:
        return [*filter(None, value[1:])]
    return [value[-1]] if kind in (*_REPEATS, op.SUBPATTERN, op.ASSERT, op.ASSERT_NOT) else []
