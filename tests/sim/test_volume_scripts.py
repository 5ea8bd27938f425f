"""Saved scripts in which a volume's data was once split, lost or written by two tasks."""

import pytest

from tests.sim.test_world import run


@pytest.mark.slow
def test_a_hook_and_its_task_use_one_node_when_an_update_adds_a_sticky_path():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/path-added-by-update.txt")
