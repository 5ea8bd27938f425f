"""Records an engine's test results as a table row in docs/design/testing.md. Used by `make test-integration
ENGINE=28`.

A suffixed engine name, such as 28-containerd, is the same release with a different configuration and gets a
separate row.
"""

import re
import subprocess
import sys
from datetime import UTC, datetime
from itertools import takewhile
from pathlib import Path
from xml.etree import ElementTree

SETTINGS = {"": "", "containerd": " with containerd's image store"}
TABLE_HEADER = "| Engine | Tests passed | Failed | Skipped | Date |\n|---|---|---|---|---|\n"


def format_row(engine: str, *results: str, day: str) -> str:
    """Return the Markdown table row for an engine.

    `engine` is its name and version. `results` are the contents of pytest --junitxml reports from one or more
    runs.
    """
    cases = [case for run in results for case in ElementTree.fromstring(run).iter("testcase")]
    failed = sorted(
        {
            f"`{case.get('name')}`"
            for case in cases
            if case.find("failure") is not None or case.find("error") is not None
        }
    )
    skipped = sum(case.find("skipped") is not None for case in cases)
    passed = sum(
        all(case.find(outcome) is None for outcome in ("failure", "error", "skipped")) for case in cases
    )
    return f"| {engine} | {passed} | {', '.join(failed) or 'none'} | {skipped or 'none'} | {day} |\n"


def upsert_row(page: str, new_row: str) -> str:
    """Return `page` with the row added to its table, replacing any row for the same minor release (such as
    28.5).
    """
    before, header, after = page.partition(TABLE_HEADER)
    if not header:
        raise ValueError(f"no table begins with {TABLE_HEADER.splitlines()[0]}")
    rows = list(takewhile(lambda line: line.startswith("|"), after.splitlines(keepends=True)))
    others = [line for line in rows if _release_key(line) != _release_key(new_row)]
    return (
        before + header + "".join(sorted([*others, new_row], key=_release_key)) + after[len("".join(rows)) :]
    )


def _release_key(line: str) -> tuple[bool, int, int, str]:
    """Return a row's sort key. Docker releases sort first."""
    product, version, *setting = line.split("|")[1].split()
    major, minor, *_ = version.split(".")
    return product != "Docker", int(major), int(minor), " ".join(setting)


def _detect_engine(engine: str) -> str:
    """Return the name and version of the engine binary on PATH."""
    product, executable = (
        ("containerd", "containerd") if engine.startswith("containerd") else ("Docker", "dockerd")
    )
    output = subprocess.run((executable, "--version"), capture_output=True, text=True, check=True).stdout
    setting = "" if product == "containerd" else SETTINGS[engine.partition("-")[2]]
    return f"{product} {parse_engine_version(output)}{setting}"


def parse_engine_version(output: str) -> str:
    """Extract the version from `Docker version 28.5.2+dfsg3, build x` or `containerd github.com/...
    1.7.24~ds1 ...`.
    """
    return re.split(r"[+~,]", output.split()[2].removeprefix("v"))[0]


def main() -> None:
    """Update the page. Command-line arguments: PAGE ENGINE JUNIT_XML..."""
    page, *results = map(Path, (sys.argv[1], *sys.argv[3:]))
    day = datetime.now(UTC).date().isoformat()
    row = format_row(_detect_engine(sys.argv[2]), *(run.read_text() for run in results), day=day)
    page.write_text(upsert_row(page.read_text(), row))


if __name__ == "__main__":
    main()
