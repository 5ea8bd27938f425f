"""Every command that Shoal recommends is valid, and an integration test runs it against real daemons.

`admission.py` also checks the commands of `status` and `why` in the cluster states that produce them.
"""

import ast
import re
from functools import cache

import pytest

from shoal.cli import main as cli
from shoal.cli.framework.command import resolve_command
from shoal.client.errors import UsageError
from tests.remedies.admission import assert_admitted
from tests.remedies.commands import (
    COMPUTED,
    ROOT,
    commands_in,
    iter_typed_strings,
    parse,
    plain_commands_in_source,
    recommended_in_source,
)
from tests.unit.manager.orchestrator.conftest import World, web


@pytest.mark.slow
def test_every_recommended_command_parses():
    assert len(recommended_in_source()) > 300
    errors = []
    for location, command in recommended_in_source():
        try:
            parse(command)
        except UsageError as error:
            errors.append(f"{location}: {command}: {error.message}")
    assert errors == []


@pytest.mark.slow
def test_paths_and_user_names_are_quoted_for_the_shell():
    """A volume can be a host path, and a user name can be an email address with an apostrophe."""
    unquoted = re.compile(rf"shoal (volume|user|team) (?!update)[a-z]+ .*{COMPUTED}|-path {COMPUTED}")
    assert [found for found in plain_commands_in_source() if unquoted.search(found[1])] == []


def test_tests_use_the_checked_status_and_why():
    unchecked = re.compile(
        r"from manager\.diagnostics\S* import .*\b(build_cluster_status|explain_service_state)\b"
        r"|\.explain_service_state"
    )
    paths = (ROOT / "tests" / "unit").rglob("*.py")
    assert [path.name for path in paths if unchecked.search(path.read_text())] == []


@cache
def _integration_words():
    """Return the path and the literal words of each top-level definition of the integration tests and rigs."""
    paths = (*(ROOT / "integration").rglob("*.py"), *(ROOT / "testkit").rglob("*.py"))
    return [
        (str(path.relative_to(ROOT)), f" {' '.join(iter_typed_strings(definition))} ")
        for path in paths
        for definition in ast.parse(path.read_text()).body
    ]


def _is_run(shape):
    program, *words = shape.path.split()
    command = resolve_command(cli.RootCommand(), program, words).command if program == "shoal" else None
    flags = getattr(command, "flags", ())
    short = {flag.name: f"|-[a-z]*{flag.short}[a-z]*" for flag in flags if flag.short}
    long = {flag.name: "|".join((flag.name, *flag.aliases)) for flag in flags}
    patterns = [
        f" (--({long.get(flag, flag)}){short.get(flag, '')})[ =]" for flag in shape.flags if flag != "help"
    ]
    spellings = [words, *([*words[:-1], alias] for alias in getattr(command, "aliases", ()))]
    names = [f" {' '.join(spelling)} " if spelling else " " for spelling in spellings]
    # In test_adopt_migration.py, for example, a helper adds the word `adopt`.
    group = (
        words[0].replace("-", "_") if words and words[0] in ("project", "adopt", "docker-socket") else None
    )
    return any(
        (any(name in text for name in names) or (group and group in path and f" {words[-1]} " in text))
        and all(re.search(pattern, text) for pattern in patterns)
        for path, text in _integration_words()
    )


@pytest.mark.slow
def test_every_recommended_command_appears_in_an_integration_test():
    """If this fails, run the new command in integration/clients/test_remediations.py or in the test of its feature."""
    shapes = {parse(command): location for location, command in recommended_in_source()}
    missing = {str(shape): location for shape, location in shapes.items() if not _is_run(shape)}
    assert missing == {}


@pytest.mark.parametrize(
    ("text", "commands"),
    [
        ("it failed. Run `shoal doctor`, then `shoald recover`", ["shoal doctor", "shoald recover"]),
        (
            "to go back: shoal service rollback web; see shoal status",
            ["shoal service rollback web", "shoal status"],
        ),
        ("ask an administrator (shoal user token ann)", ["shoal user token ann"]),
        ("shoald did not start", []),
    ],
)
def test_commands_are_found_in_messages(text, commands):
    assert commands_in(text) == commands


@pytest.mark.parametrize(
    "command",
    [
        "shoal servce ls",
        "shoal service update --forse web",
        "shoal service rollback web db",
        "shoal service update --update-delay soon web",
        "shoald rejoin --tokn TOKEN",
    ],
)
def test_an_invalid_command_is_detected(command):
    with pytest.raises(UsageError):
        parse(command)


def test_a_command_that_the_control_api_rejects_is_detected():
    world = World()
    world.create(web())
    assert_admitted(world.now, "shoal service update --force web")
    with pytest.raises(AssertionError, match="is rejected"):
        assert_admitted(world.now, "shoal service rollback web")
