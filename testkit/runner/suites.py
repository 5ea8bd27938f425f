"""Runs the parts of `make check` or a longer suite, continues after a failure, and ends with one summary.

    python -m testkit.runner.suites test-fast lint+docs    targets that are joined by + run side by side

With --need-engine, it refuses to start where the tests of containers would be skipped.
A target that runs pytest writes its JUnit report to the path in the make variable REPORT.
"""

import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from testkit.netlab import engine_skip_reason, run_parallel
from testkit.privileges import find_missing_credential
from testkit.runner.suite_summary import Part, iter_summary, read_outcomes

_NEED_ENGINE = "--need-engine"


def run_part(target: str, *, is_alone: bool = True) -> Part:
    """Run a make target. Beside other targets, each line of its output starts with its name."""
    print(f"== make {target}\n", end="", flush=True)
    start = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="shoal-report-") as directory:
        report = Path(directory) / "report.xml"
        command = ("make", "--no-print-directory", "--silent", target, f"REPORT={report}")
        code = subprocess.call(command) if is_alone else _call_with_prefix(command, f"{target} | ")
        return Part(target, code == 0, time.monotonic() - start, read_outcomes(report))


def _call_with_prefix(command: Sequence[str], prefix: str) -> int:
    def copy(lines: Iterable[str]) -> None:
        for line in lines:
            print(prefix + line, end="", flush=True)

    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace")
    copier = threading.Thread(target=copy, args=(process.stdout,), daemon=True)
    copier.start()
    code = process.wait()
    copier.join(10)  # a process that a failed test left behind can keep the pipe open
    return code


def main(stages: Sequence[str]) -> int:
    reason = engine_skip_reason()
    if reason and _NEED_ENGINE in stages:
        print(f"FAILED: this suite {reason}.")
        return 1
    if reason and os.environ.get("CI") and not find_missing_credential():
        print(f"FAILED: CI has the privileges for containers, but would skip their tests ({reason}).")
        return 1
    parts: list[Part] = []
    for stage in (stage for stage in stages if stage != _NEED_ENGINE):
        targets = stage.split("+")
        parts += run_parallel(partial(run_part, is_alone=len(targets) == 1), targets)
    print("\n== Summary", *iter_summary(parts, reason), sep="\n")
    return int(not all(part.has_passed for part in parts))


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
