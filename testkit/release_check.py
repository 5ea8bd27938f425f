"""`make release-check`: runs the long suites that have no valid result, and records their results.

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
from testkit.release_inputs import LOG, find_changed_inputs
from testkit.suite_summary import format_duration
from testkit.suites import run_part

_LOG = Path(LOG)
_DIRTY = "-dirty"


class Record(NamedTuple):
    target: str
    result: str
    commit: str
    date: str
    duration: str


def _read_commit() -> str:
    return subprocess.check_output(("git", "rev-parse", "HEAD"), text=True)[:12]


def _read_history(target: str) -> list[Record]:
    rows = [line.split("\t") for line in _LOG.read_text().splitlines()] if _LOG.exists() else []
    return [Record(*row) for row in rows if len(row) == len(Record._fields) and row[0] == target]


def _find_objection(history: Sequence[Record]) -> str:
    """Return why the part has to run, or an empty string if its last result is valid."""
    if not history:
        return "not run"
    last = history[-1]
    if last.result != "passed":
        return f"FAILED on {last.commit}"
    if last.commit.endswith(_DIRTY):
        return "outdated: it ran with uncommitted changes"
    changed = find_changed_inputs(last.target, last.commit)
    if changed is None:
        return "outdated: Git cannot compare its commit"
    return f"outdated by {changed[0]}{' and others' if changed[1:] else ''}" if changed else ""


def _describe(history: Sequence[Record]) -> str:
    last = next((record for record in reversed(history) if record.result == "passed"), None)
    text = f"last passed on {last.commit} ({last.date}, {last.duration})" if last else "never passed"
    return f"{_find_objection(history) or 'valid'}; {text}" if history else text


def _check(target: str) -> bool:
    """Run and record a part, unless its last result is valid. Returns whether it has passed."""
    if not _find_objection(_read_history(target)):
        return True
    commit = _read_commit()
    was_clean = find_changed_inputs(target, commit) == []
    part = run_part(target)
    if not was_clean or find_changed_inputs(target, commit) != []:
        commit += _DIRTY
    result = "passed" if part.has_passed else "failed"
    record = Record(target, result, commit, f"{datetime.now(UTC):%Y-%m-%d}", format_duration(part.seconds))
    with _LOG.open("a") as log:
        print(*record, sep="\t", file=log)
    return part.has_passed


def main() -> int:
    parser = argparse.ArgumentParser(description="Run the release checks that have no valid result.")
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
