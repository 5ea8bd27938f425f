"""A test passes each flag of `shoal` and `shoald`.

A flag that Docker also has belongs in integration/clients/test_docker_requests.py. Any other needs a test that
sees its effect. The comparison with Compose has a stricter check for the flags of project commands.
"""

import ast
import json
import re
from collections import Counter, defaultdict
from functools import cache

import click
import pytest

from node_agent.main import main as shoald
from shoal.cli import main as cli
from shoal.cli.framework.command import Command
from shoal.client.flags.parser import TEXT, Flag
from tests.remedies.commands import ROOT, iter_typed_strings
from tests.unit.test_service_options_consistency import SAME

pytestmark = pytest.mark.slow


def iter_client_flags(group, path=()):
    """Yield a pattern for the command, the flag's spellings, and its help, which identifies a shared flag."""
    for name in group.entries:
        command = group.find(name)
        if not isinstance(command, Command):
            yield from iter_client_flags(command, (*path, name))
            continue
        # Tests of projects add the group's name in a helper.
        words = (*(word for word in path if word != "project"), f"({'|'.join((name, *command.aliases))})")
        yield from (
            (" ".join(words), spell(flag), flag.help) for flag in command.flags if flag.name != "help"
        )


def spell(flag):
    return (*(f"--{name}" for name in (flag.name, *flag.aliases)), *(f"-{short}" for short in flag.short))


def iter_daemon_flags(command, name=""):
    for option in command.params:
        if isinstance(option, click.Option):
            spellings = sorted((*option.opts, *option.secondary_opts), key=lambda word: word[1] != "-")
            yield name, tuple(spellings), option.help
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from iter_daemon_flags(command.get_command(context, child), child)


@cache
def read_tests():
    """Return the text and the flags of the command lines in each file of the tests."""
    texts = [
        " ".join(iter_typed_strings(ast.parse(source)))
        for directory in ("tests", "integration", "testkit")
        for path in (ROOT / directory).rglob("*.py")
        if path.name not in ("not_run.py", "test_flag_coverage.py")
        and re.search(r"[\"' ]--?[a-z]", source := path.read_text())
    ]
    for name in ("container_create", "service_create", "service_update"):
        table = json.loads((ROOT / f"tests/unit/shoal/cli/data/{name}.json").read_text())
        texts.append(" ".join((*table["command"], *(word for row in table["rows"] for word in row["line"]))))
    texts.append(" ".join(("service create", *(word for _, flags, _ in SAME for word in flags))))
    return [(f" {' '.join(text.split())} ", {*re.findall(r"(?<!\S)-[\w-]+", text)}) for text in texts]


def find_untested(flags):
    """If several flags have one name, a test counts only for the commands that its file names."""
    commands = defaultdict(list)
    for command, spellings, definition in flags:
        commands[spellings, definition].append(command)
    definitions = Counter(spellings[0] for spellings, _ in commands)

    def is_tested(spellings, names):
        pattern = re.compile(f" ({'|'.join(names)}) " if all(names) else "")
        unique = {word for word in spellings if word[1] == "-" and definitions[spellings[0]] == 1}
        return any(
            unique & passed or (passed.intersection(spellings) and pattern.search(text))
            for text, passed in read_tests()
        )

    return [f"{names[0]} {words[0]}" for (words, _), names in commands.items() if not is_tested(words, names)]


@cache
def list_flags():
    root = cli.RootCommand()
    return [
        *(("", spell(flag), flag) for flag in cli.GLOBAL_FLAGS),
        *iter_client_flags(root),
        *iter_daemon_flags(shoald),
    ]


def test_every_flag_is_passed_by_a_test():
    assert find_untested(list_flags()) == []


@pytest.mark.parametrize("name", ["brand-new", "cidfile"])
def test_a_new_flag_is_detected_even_if_another_command_has_its_name(name):
    flag = Flag(name, TEXT, "A new flag")
    assert f"team rm --{name}" in find_untested([*list_flags(), ("team rm", spell(flag), flag)])
