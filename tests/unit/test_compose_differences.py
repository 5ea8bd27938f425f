"""The comparison with Docker Compose in `make test-apps` covers all commands, and accepts only documented differences."""

from pathlib import Path

import pytest

from integration.apps.differences import ALLOWED, Mismatch, is_allowed
from integration.apps.sequences import Step, generate_steps

MANUAL = Path(__file__).parents[2] / "docs" / "reference" / "compose.md"


@pytest.mark.parametrize("difference", ALLOWED)
def test_each_allowed_difference_is_a_row_in_the_manual(difference: str) -> None:
    section = MANUAL.read_text().partition("## Differences from Docker Compose\n")[2].partition("\n## ")[0]
    assert difference in [line.split("|")[1].strip() for line in section.splitlines() if line.startswith("|")]


def test_a_seed_always_generates_the_same_sequence_with_every_command() -> None:
    for seed in range(20):
        steps = list(generate_steps(seed))
        assert steps == list(generate_steps(seed))
        assert steps != list(generate_steps(seed + 1))
        commands = {step.command for step in steps}
        assert commands == {"up", "restart", "stop", "start", "run", "exec", "scale", "down"}
        assert any(step.edit for step in steps)


@pytest.mark.parametrize(
    ("command", "compose", "shoal", "expected"),
    [
        ("down", [], [1], True),
        ("down --volumes", [], [1], False),
        ("restart", [], [1], False),
        ("down", [1], [], False),
        ("restart", [1], [], False),
    ],
)
def test_only_data_that_survives_a_plain_down_is_an_allowed_difference(
    command, compose, shoal, expected
) -> None:
    first = next(generate_steps(1))
    steps = [first, Step(first.file, tuple(command.split())), first]
    assert is_allowed(Mismatch(steps, "data", "seed1-db-1", compose, shoal, {})) == expected
