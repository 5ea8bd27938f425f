"""`make release-check`: runs the long suites that haven't passed on this commit, and records their results.

    python -m testkit.release_check chaos sim             runs these make targets
    python -m testkit.release_check --status chaos sim    only shows their results

Each result is appended to a log as soon as its part ends, so an interrupted run resumes with the next part.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from testkit.netlab import engine_skip_reason
from testkit.suite_summary import format_duration
from testkit.suites import run_part

_LOG = Path(".release-check")
_DIRTY = "-dirty"
_GENERATED = "docs/design/testing.md"
"""`test-newest-engine` rewrites this file, which doesn't change what the other parts test."""


class Record(NamedTuple):
    target: str
    result: str
    commit: str
    date: str
    duration: str


def _read_commit() -> str:
    """Return the current commit, with a suffix if the working tree differs from it."""
    commit = subprocess.check_output(("git", "rev-parse", "HEAD"), text=True)[:12]
    changes = subprocess.check_output(("git", "status", "--porcelain", "--", f":!{_GENERATED}"))
    return commit + _DIRTY if changes else commit


def _read_history(target: str) -> list[Record]:
    rows = [line.split("\t") for line in _LOG.read_text().splitlines()] if _LOG.exists() else []
    return [Record(*row) for row in rows if len(row) == len(Record._fields) and row[0] == target]


def _has_passed_on(history: Sequence[Record], commit: str) -> bool:
    if not history or commit.endswith(_DIRTY):
        return False
    return (history[-1].result, history[-1].commit) == ("passed", commit)


def _describe(history: Sequence[Record]) -> str:
    last = next((record for record in reversed(history) if record.result == "passed"), None)
    text = f"last passed on {last.commit} ({last.date}, {last.duration})" if last else "never passed"
    return f"FAILED on {history[-1].commit}; {text}" if history and history[-1] is not last else text


def _check(target: str) -> bool:
    """Run and record a part, unless it has passed on this commit. Returns whether it has passed."""
    commit = _read_commit()
    if _has_passed_on(_read_history(target), commit):
        return True
    part = run_part(target)
    if _read_commit() != commit:
        commit = commit.removesuffix(_DIRTY) + _DIRTY
    result = "passed" if part.has_passed else "failed"
    record = Record(target, result, commit, f"{datetime.now(UTC):%Y-%m-%d}", format_duration(part.seconds))
    with _LOG.open("a") as log:
        print(*record, sep="\t", file=log)
    return part.has_passed


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the release checks that haven't passed on this commit.")
    parser.add_argument("--status", action="store_true", help="only show the recorded results")
    parser.add_argument("targets", nargs="+")
    options = parser.parse_args()
    if not options.status and (reason := engine_skip_reason()):
        print(f"make release-check {reason}", file=sys.stderr)  # or suites would pass by skipping their tests
        return 1
    try:
        failed = [] if options.status else [target for target in options.targets if not _check(target)]
    except KeyboardInterrupt:
        return 130
    finally:
        print(f"\n== Release checks of {_read_commit()}")
        for target in options.targets:
            print(f"{target:<20} {_describe(_read_history(target))}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
