"""Saved scripts in which a volume's data was once split, lost or written by two tasks."""

import re
from pathlib import Path

import pytest

from tests.sim.script import Script
from tests.sim.simulation import simulate
from tests.sim.test_world import run


@pytest.mark.slow
def test_a_hook_and_its_task_use_one_node_when_an_update_adds_a_sticky_path():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/path-added-by-update.txt")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["restore-trusts-silence", "restore-ignores-deadline"])
def test_a_restore_from_an_unreachable_node_starts_no_unexpected_writer(name):
    assert re.search(r"\b2 restores\n", run(f"--replay=tests/sim/scripts/{name}.txt", "--seeds=2"))


@pytest.mark.slow
def test_a_restore_is_rolled_back_at_once_if_a_replica_is_scaled_away_before_it_loads_its_dump():
    output = run("--replay=tests/sim/scripts/scale-down-during-restore.txt", "--trace")
    assert "no service mounts volume db-slot2 anymore" in output


@pytest.mark.slow
def test_a_dump_that_only_a_job_could_load_is_not_restored():
    assert "service db is a job" in run("--replay=tests/sim/scripts/dump-of-a-job.txt", "--trace")


@pytest.mark.slow
def test_status_does_not_recommend_undoing_a_restore_after_one_of_its_volumes_has_moved():
    assert "volume db-data moved to" in run("--replay=tests/sim/scripts/move-after-restore.txt", "--trace")


@pytest.mark.slow
def test_no_replica_that_is_pinned_by_default_starts_without_its_data():
    output = run("--theme=pins", "--seeds=6")
    assert all(event in output for event in ("writes to unlabeled", "last copy", "6 of 6 seeds passed"))


@pytest.mark.slow
def test_random_changes_lose_and_split_no_copy():
    output = run("--theme=copies", "--seeds=8")
    assert all(
        event in output
        for event in ("last copy", "moves of unlabeled", "a drain carried", "8 of 8 seeds passed")
    )


@pytest.mark.slow
def test_a_database_without_a_label_never_starts_empty_or_twice():
    output = run("--replay=tests/sim/scripts/unlabeled-database.txt", "--seeds=2")
    assert all(event in output for event in ("writes to unlabeled", "2 of 2 seeds passed"))


@pytest.mark.parametrize(
    ("script", "event"),
    [
        ("opt-out-is-removed", "starts on a replica's last copy"),
        ("proxy-is-rolled-back", "starts on a replica's last copy"),
        ("scale-up-during-move", "accepted CancelVolumeMove"),
        ("move-of-shared-copy", "replicas that followed a move"),
        ("scale-up-after-move", "moves of unlabeled volumes"),
        ("source-is-not-fenced", "moves of unlabeled volumes"),
        ("update-beside-waiting-replica", "checks beside a waiting replica"),
        ("scale-down-to-waiting-replica", "checks beside a waiting replica"),
    ],
)
def test_unlabeled_volumes_keep_their_invariants(script, event):
    """The event shows that the script still reaches the situation that it describes."""
    path = Path(__file__).with_name("scripts") / f"{script}.txt"
    assert simulate(Script.parse(path.read_text())).counts[event]
