"""Every command that Shoal recommends is valid.

`admission.py` also checks the commands of `status` and `why` in the cluster states that produce them.
"""

import pytest

from cli.errors import Usage
from tests.remedies.admission import assert_admitted
from tests.remedies.commands import commands_in, parse, recommended_in_source
from tests.unit.manager.orchestrator.conftest import World, web


def test_every_recommended_command_parses():
    assert len(recommended_in_source()) > 300
    errors = []
    for location, command in recommended_in_source():
        try:
            parse(command)
        except Usage as error:
            errors.append(f"{location}: {command}: {error.message}")
    assert errors == []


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
    with pytest.raises(Usage):
        parse(command)


def test_a_command_that_the_control_api_rejects_is_detected():
    world = World()
    world.create(web())
    assert_admitted(world.now, "shoal service update --force web")
    with pytest.raises(AssertionError, match="is rejected"):
        assert_admitted(world.now, "shoal service rollback web")
