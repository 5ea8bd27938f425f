"""The team's week covers the command table of the CLI."""

from integration.week.steps import CYCLE, EXCUSED, SHORT_SEED, generate_week, list_commands
from testkit.inventory.command_tree import describe_shoal


def list_played(*seeds):
    return {
        command.name for seed in seeds for step in generate_week(seed)[1] for command in list_commands(step)
    }


def test_each_project_and_stack_command_is_played_or_excused():
    paths = (
        command.path.removeprefix("shoal ") for command in describe_shoal().walk() if not command.subcommands
    )
    table = {path for path in paths if path.split()[0] in ("up", "down", "project", "stack")}
    played = list_played(*range(3 * CYCLE))
    assert table - played == EXCUSED.keys(), "add an episode or an excuse to integration/week/steps.py"
    assert played - table == {"volume backup", "volume move", "volume restore"}


def test_short_seed_plays_each_way_to_deliver_or_replace_files():
    expected = {"up", "project restart", "project run", "stack rollback", "volume move", "volume restore"}
    assert list_played(SHORT_SEED) >= expected


def test_seed_determines_the_steps():
    assert generate_week(1) == generate_week(1)
    assert generate_week(1)[1] != generate_week(3)[1]
