"""Each fault in flags and daemon.json gives one line that names it and what would be right, and exit status
1.
"""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from node_agent.main import main
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("daemon_option_errors")


def refused(*flags: str) -> str:
    """Only checked: a daemon that takes them would start. This host's own file is not read."""
    done = CliRunner().invoke(main, ["--validate", "--config-file", "/dev/null", *flags])
    assert done.exit_code == 1, done.output
    (line,) = done.output.splitlines()
    assert line.startswith("shoald: ")
    return line.removeprefix("shoald: ")


@pytest.mark.parametrize(
    "flags",
    [
        ("-H", "zig://x"),
        ("-H", "tcp://0.0.0.0:2375"),
        ("-H", "tcp://127.0.0.1:http"),
        ("--log-level", "loud"),
        ("--label", "zig"),
        ("--data-root", "here"),
        ("--config-file", "/no/such/file"),
    ],
)
def test_a_wrong_flag_is_named_with_what_would_be_right(flags: tuple[str, ...]) -> None:
    GOLDEN.check(" ".join(flags), refused(*flags))


@pytest.mark.parametrize(
    ("content", "flags"),
    [
        ('{"debug": tru', ()),
        ("[]", ()),
        ('{"zig": 1}', ()),
        ('{"debug": "yes"}', ()),
        ('{"log-level": "debug"}', ("--log-level", "info")),
    ],
)
def test_a_wrong_configuration_file_is_named_with_its_fault(
    tmp_path: Path, content: str, flags: tuple[str, ...]
) -> None:
    file = tmp_path / "daemon.json"
    file.write_text(content)
    said = refused("--config-file", str(file), *flags)
    assert str(file) in said
    GOLDEN.check(" ".join((content, *flags)), said.replace(str(file), "FILE"))


def test_what_is_right_is_said_to_be(tmp_path: Path) -> None:
    file = tmp_path / "daemon.json"
    file.write_text('{"log-level": "debug"}')
    done = CliRunner().invoke(main, ["--validate", "--config-file", str(file), "--label", "zone=a"])
    assert (done.exit_code, done.output) == (0, "configuration OK\n")


def test_a_subcommand_keeps_grpc_from_writing_to_the_terminal(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("GRPC_VERBOSITY", "DEBUG")
    CliRunner().invoke(main, ["--config-file", "/dev/null", "--data-root", str(tmp_path), "quarantine"])
    assert os.environ["GRPC_VERBOSITY"] == "NONE"
