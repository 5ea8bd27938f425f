"""The table of rollouts covers every command of the CLI that waits for services."""

from integration.rollouts.releases import RELEASES
from integration.rollouts.table import ENTRY_POINTS, EXCUSED
from shoal.cli.framework.command import Waits
from testkit.inventory.command_tree import iter_commands


def test_each_command_that_waits_for_services_has_a_row_or_an_excuse():
    waiting = {path for path, command in iter_commands() if command.waits is Waits.SERVICES}
    covered = {command for row in ENTRY_POINTS.values() for command in row.commands}
    assert waiting - covered == EXCUSED.keys(), "add a row to integration/rollouts/table.py"
    assert covered <= waiting


def test_skipped_cells_name_existing_releases():
    assert {name for row in ENTRY_POINTS.values() for name in row.impossible} <= RELEASES.keys()
