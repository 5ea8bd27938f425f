"""Help starts with the everyday commands, fits a terminal, and has examples that tests run."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from shoal.cli.framework.command import Command, CommandGroup, resolve_command
from shoal.cli.framework.examples import EXAMPLES, NOTES
from shoal.cli.main import FIRST_SECTIONS, SUBCOMMAND_HELP, RootCommand
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import parse_args
from testkit.inventory.command_tree import describe_shoal, iter_commands
from testkit.inventory.examples import split_example

ROOT = Path(__file__).parents[4]
COMMANDS = dict(iter_commands())


@pytest.fixture(autouse=True)
def _narrow_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")


def iter_pages(command, path):
    yield command.format_help(path)
    for name in command.entries if isinstance(command, CommandGroup) else ():
        yield from iter_pages(command.find(name), f"{path} {name}")


def list_modules(*args):
    script = "import sys, shoal.cli.main; shoal.cli.main.run_and_report(sys.argv[1:]); print(*sys.modules)"
    done = subprocess.run((sys.executable, "-c", script, *args), cwd=ROOT, capture_output=True, check=True)
    return done.stdout.decode().splitlines()[-1].split()


def test_root_help_starts_with_the_first_steps_as_the_command_table_describes_them():
    summaries = {command.path.removeprefix("shoal "): command.summary for command in describe_shoal().walk()}
    first = [name for names in FIRST_SECTIONS.values() for name in names]
    assert SUBCOMMAND_HELP == {name: summaries[name] for name in first if " " in name}  # noqa: SIM300
    listed = re.findall(r"^  ([a-z][a-z -]*?)  ", RootCommand().format_help("shoal"), re.MULTILINE)
    assert listed[: len(first)] == first
    assert len(listed) == len({*listed})
    assert set(first) <= EXAMPLES.keys()


def test_root_help_loads_no_command_and_only_help_loads_the_examples(tmp_path):
    assert not [name for name in list_modules("--help") if name.startswith("shoal.cli.commands")]
    assert "shoal.cli.framework.examples" not in list_modules("-H", f"unix://{tmp_path}/none", "node", "ls")


def test_every_page_fits_80_columns():
    lines = (line for page in iter_pages(RootCommand(), "shoal") for line in page.splitlines())
    assert not [line for line in lines if len(line) > 80]


@pytest.mark.parametrize("path", EXAMPLES)
def test_examples_are_shown_and_parse_as_their_command(path):
    assert 2 <= len(EXAMPLES[path]) <= 3
    page = " ".join(COMMANDS[path].format_help(f"shoal {path}").split())
    for line in EXAMPLES[path].values():
        assert " ".join(line.split()) in page
        call = resolve_command(RootCommand(), "shoal", split_example(re.sub(r" [<>] \S+$", "", line)))
        assert call.path == f"shoal {path}"
        assert isinstance(call.command, Command)
        parsed = parse_args(call.args, call.command.flags, interspersed=call.command._interspersed)
        call.command.arity.check(len(parsed.args), path)


def test_an_integration_test_runs_every_example():
    calls = {
        (path, int(number))
        for file in (ROOT / "integration").rglob("test_*.py")
        for path, number in re.findall(r'\bexample\(\s*"([a-z -]+)",\s*(\d)', file.read_text())
    }
    assert calls == {(path, number + 1) for path, lines in EXAMPLES.items() for number in range(len(lines))}


def test_up_shows_how_to_get_a_hostname():
    assert NOTES.keys() <= COMMANDS.keys()
    assert "x-shoal: {web: [" in COMMANDS["up"].format_help("shoal up")


def test_required_options_are_in_the_usage_line_and_are_required(tmp_path):
    session = Session(host=f"unix://{tmp_path}/none", tls=None, env={}, config_dir=tmp_path)
    required = [
        (path, flag) for path, command in COMMANDS.items() for flag in command.flags if flag.is_required
    ]
    assert "recovery-file" in {flag.name for _, flag in required}
    for path, flag in required:
        command = COMMANDS[path]
        assert f"--{flag.name} " in command.format_usage(path)
        with pytest.raises(CliError, match=f"--{flag.name}"):
            command.run(session, path, ["name"] * command.arity.minimum)
