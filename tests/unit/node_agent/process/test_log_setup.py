"""What the daemon writes to stderr has one format, from each of its parts."""

import json
import logging
import subprocess
import sys
from pathlib import Path

import pytest

from node_agent.process.log_setup import RepeatFilter
from testkit.assertions import mentions

REPOSITORY = Path(__file__).parents[4]
EVERYBODY = """
import os, sys, threading, warnings
from node_agent.process import log_setup as logs, stderr_capture as stderr
with stderr.capture_output() as real:
    logs.configure_logging(level="info", log_format=sys.argv[1], debug=False, stream=real)
    logs.log.info("a newline\\n2026-01-01 forged \\x1b[2J")
    warnings.warn("old", DeprecationWarning)
    print("printed", file=sys.stderr)
    print("printed to stdout")
    os.system("echo a child >&2; echo another")
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()
raise SystemError("nobody catches this")
"""


def written(style: str) -> list[str]:
    done = subprocess.run(
        (sys.executable, "-c", EVERYBODY, style),
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert (done.returncode, done.stdout) == (1, "")
    return done.stderr.splitlines()


def test_json_is_json_on_every_line() -> None:
    entries = [json.loads(line) for line in written("json")]
    assert [entry["level"] for entry in entries if entry["logger"] == "stderr"] == 4 * ["warning"]
    assert any("DeprecationWarning: old" in entry["msg"] for entry in entries)
    assert [entry["exception"].splitlines()[-1] for entry in entries if "exception" in entry] == [
        "ZeroDivisionError: division by zero",
        "SystemError: nobody catches this",
    ]


def test_no_text_can_pass_for_a_line_of_ours() -> None:
    lines = written("text")
    place = next(place for place, line in enumerate(lines) if line.endswith("a newline"))
    assert lines[place + 1] == "    2026-01-01 forged \\x1b[2J"


@pytest.mark.slow
@pytest.mark.parametrize("wrong", [("--zig",), ("--log-level", "loud"), ("--config-file", "/no/such/file")])
def test_json_is_asked_for_before_anything_can_be_wrong(wrong: tuple[str, ...]) -> None:
    command = (sys.executable, "-m", "node_agent.main", "--log-format", "json", *wrong)
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=30, check=False)
    (line,) = done.stderr.splitlines()
    assert (done.returncode, json.loads(line)["level"]) == (1, "critical")


def test_no_line_is_written_more_than_a_few_times_a_minute() -> None:
    flood, lines = RepeatFilter(), list[str]()
    for second in range(600):
        record = logging.LogRecord("x", logging.WARNING, "", 0, "the disk %s is full", ("/dev/x",), None)
        record.created = float(second)
        if flood.filter(record):
            lines.append(record.getMessage())
    assert len(lines) == 20
    assert mentions(lines[5], "the disk /dev/x is full", 56)
