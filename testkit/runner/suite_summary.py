"""The summary that ends `make check` and the longer suites: what passed, what failed and what wasn't tested."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

_MAX_FAILURES = 20
_MAX_REASONS = 5
_MAX_MESSAGE = 400


@dataclass(frozen=True)
class Outcomes:
    """The outcomes of the tests of one pytest run."""

    passed: int = 0
    failed: tuple[str, ...] = ()
    skip_reasons: tuple[str, ...] = ()


@dataclass(frozen=True)
class Part:
    """The result of one make target."""

    target: str
    has_passed: bool
    seconds: float
    tests: Outcomes = Outcomes()


def read_outcomes(report: Path) -> Outcomes:
    """Read a JUnit report. There is none if the target doesn't run pytest, or if pytest crashed."""
    if not report.exists():
        return Outcomes()
    passed, failed, reasons = 0, [], []
    for case in ElementTree.parse(report).iter("testcase"):
        if failures := case.findall("failure") + case.findall("error"):
            name = f"{case.get('classname', '')}::{case.get('name')}"
            message = " ".join(failures[0].get("message", "").split())[:_MAX_MESSAGE]
            failed.append(f"{name} {message}".rstrip())
        elif (skipped := case.find("skipped")) is not None:
            reasons.append(" ".join(skipped.get("message", "").split()))
        else:
            passed += 1
    return Outcomes(passed, tuple(failed), tuple(reasons))


def format_duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes} min {rest:02} s"


def iter_summary(parts: Sequence[Part], no_engine_reason: str) -> Iterator[str]:
    """Yield the summary's lines. `no_engine_reason` says why containers can't run, if they can't."""
    for part in parts:
        result = "passed" if part.has_passed else "FAILED"
        yield f"make {part.target:<20} {result} in {format_duration(part.seconds)}"
        yield from (f"    {name}" for name in part.tests.failed[:_MAX_FAILURES])
    reasons = Counter(reason for part in parts for reason in part.tests.skip_reasons)
    others = [(reason, count) for reason, count in reasons.most_common() if reason != no_engine_reason]
    if others:
        shown = "; ".join(f"{reason} ({count})" for reason, count in others[:_MAX_REASONS])
        yield f"Skipped: {shown}{'; and others' if len(others) > _MAX_REASONS else ''}."
    if no_engine_reason:
        yield f"NOT TESTED: containers and kernel networking. Testing them {no_engine_reason}."
    passed = sum(part.tests.passed for part in parts)
    failed = sum(len(part.tests.failed) for part in parts)
    totals = f"{passed} passed, {failed} failed, {reasons.total()} skipped"
    yield f"{'PASSED' if all(part.has_passed for part in parts) else 'FAILED'}: {totals}"
