"""The simulation covers every option and command, passes a few seeds, and replays and shrinks failures."""

import os
import re
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import get_args

import pytest

from shoal_common.api.commands import Command
from stack_specs.options.service_options import LABELS
from tests.sim import services
from tests.sim.operations import EXEMPT_COMMANDS
from tests.sim.script import THEMES, Script, Step, generate_script
from tests.sim.shrink import shrink
from tests.sim.simulation import simulate
from tests.sim.steps import STEP_TYPES

FINAL_DRAIN = " draining "
"""Begins the check of the drain preview, which follows a script."""


def run(*arguments, hash_seed="0"):
    """Return the output of the runner. With any other `hash_seed`, it starts again to fix the string hash."""
    result = subprocess.run(
        [sys.executable, "-m", "tests.sim.run", "--jobs=1", "--no-shrink", *arguments],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        cwd=Path(__file__).parents[2],
        check=False,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout[-5000:] + result.stderr
    return result.stdout


def test_every_service_option_is_generated_or_exempt():
    """For a new option, add samples to `tests/sim/services.py`, and prerequisites if it has any."""
    rng, base = Random(0), {"image": "app:1", "replicas": 1}
    generated = {
        key
        for key in services.KEYS
        if any(key in services.add_setting("db", base, key, rng, ["web"]) for _ in range(3))
    }
    assert generated == {*services.TRAITS, *LABELS} - services.EXEMPT_OPTIONS.keys()


def test_every_command_is_generated_or_exempt():
    """For a new command, add a step to `tests/sim/operations.py`."""
    generated = {command for kind in STEP_TYPES.values() for command in kind.commands}
    assert generated == set(get_args(Command)) - EXEMPT_COMMANDS.keys()


def test_themes_name_only_what_exists():
    names = {name for theme in THEMES.values() for name in theme.split()}
    assert names <= {*services.KEYS, *STEP_TYPES, "broken-images"}


def test_invariants_hold():
    output = run("--seeds=4")
    assert all(event in output for event in ("containers started", "volume writes", "4 of 4 seeds passed"))


@pytest.mark.nightly
@pytest.mark.timeout(1800)  # 300 simulations, on CPUs shared with the other soak tests
def test_every_generated_command_is_accepted_and_every_rare_event_occurs():
    expected = {f"accepted {command.__name__}" for kind in STEP_TYPES.values() for command in kind.commands}
    expected |= {
        "automatic failovers",
        "volume moves",
        "restores",
        "watchdog kills",
        "Raft snapshots installed",
    }
    expected |= {"automatic rollbacks", "dependent restarts", "remedies checked", "remedies followed"}
    output = run("--replay=tests/sim/scripts/rare-commands.txt", "--seeds=2") + run("--seeds=300")
    events = {line.split(maxsplit=1)[1] for line in output.splitlines()}
    assert expected - events == set()


@pytest.mark.slow
def test_serving_tasks_are_stopped_last():
    output = run("--theme=serving", "--seeds=3")
    assert all(
        f"serving {event}" in output for event in ("replicas removed", "replicas updated", "tasks replaced")
    )


@pytest.mark.slow
def test_a_script_file_replays_its_seed_exactly(tmp_path):
    (tmp_path / "script.txt").write_text(f"# comment\n{generate_script(4, 'moves')}")
    original = run("--first=4", "--theme=moves", "--trace")
    replay = run(f"--replay={tmp_path}/script.txt", "--trace", hash_seed="2")
    assert original.splitlines()[:-1] == replay.splitlines()[:-1]  # the last line has the duration


def test_shrinking_keeps_only_the_steps_and_settings_that_matter():
    original = generate_script(3)
    create = Step(
        1, "create_service", {"definition": {"image": "app:1", "replicas": 1, "grace": 1, "files": True}}
    )
    steps = (*original.steps[:4], create, *original.steps[4:])

    def fails(script):
        return any(step.arguments.get("definition", {}).get("grace") == 1 for step in script.steps)

    shrunk = shrink(Script(original.settings, steps), fails)
    assert [step.name for step in shrunk.steps] == ["create_service", original.steps[-1].name]
    assert shrunk.steps[0].arguments == {"definition": {"image": "app:1", "replicas": 1, "grace": 1}}
    assert sum(step.delay for step in shrunk.steps) == pytest.approx(sum(step.delay for step in steps))


@pytest.mark.slow
def test_a_canary_that_the_budget_protects_is_not_replaced_endlessly():
    assert run("--replay=tests/sim/scripts/canary-beyond-budget.txt", "--trace").count(" entry ") < 400


@pytest.mark.slow
def test_an_outdated_canary_beside_the_primary_is_replaced_once():
    output = run("--replay=tests/sim/scripts/outdated-canary-of-primary.txt", "--trace").partition(
        FINAL_DRAIN
    )[0]
    assert re.findall(r"Put db\.(\d)\..*desired ready", output) == ["2", "1"]


@pytest.mark.slow
def test_a_canary_can_be_promoted_while_a_drain_replaces_it():
    assert "remedies checked" in run("--replay=tests/sim/scripts/promotion-during-drain.txt", "--trace")


@pytest.mark.slow
def test_a_remedy_keeps_an_image_that_the_simulated_nodes_have():
    output = run("--replay=tests/sim/scripts/remedy-pins-image.txt", "--trace")
    assert "1 remedies followed" in output
    assert "no node has image" not in output


@pytest.mark.slow
def test_status_names_the_services_that_wait_for_a_restored_database():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/restored-dependency-fails.txt")


@pytest.mark.slow
def test_status_ends_for_a_service_that_waits_for_its_own_hook():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/service-waits-for-own-hook.txt")


@pytest.mark.slow
def test_a_completed_update_is_not_completed_again():
    assert run("--replay=tests/sim/scripts/completed-update-loop.txt", "--trace").count(" entry ") < 1000


@pytest.mark.slow
def test_restore_finishes_although_a_task_starts_after_a_leader_change_stopped_it():
    output = run("--replay=tests/sim/scripts/task-starts-after-restore-phase.txt", "--trace")
    assert "restore of volume db-data finished: complete" in output


@pytest.mark.slow
def test_service_restore_is_rolled_back_if_a_drain_keeps_its_task_from_starting():
    output = run("--replay=tests/sim/scripts/drain-during-restore.txt", "--trace")
    assert "is drained, so no task can start" in output


@pytest.mark.slow
def test_service_is_restored_and_undone_despite_leader_changes():
    output = run("--replay=tests/sim/scripts/service-restore.txt", "--seeds=2")
    assert "12 restores with a service" in " ".join(output.split())
    assert "undone restores" in output


@pytest.mark.slow
def test_short_pauses_and_link_cuts_replace_nothing():
    assert "silent nodes" in run("--theme=blips", "--seeds=3")


@pytest.mark.soak
def test_reserves_end_after_faults_and_further_updates():
    assert "reserves" in run("--theme=serving", "--seeds=8")


@pytest.mark.slow
def test_only_a_hold_replaces_a_reserve_and_none_that_has_exited():
    script = Script.parse((Path(__file__).with_name("scripts") / "exited-reserve-restarts.txt").read_text())
    counts = simulate(script).counts
    assert (counts["reserves that were replaced"], counts["reserves that exited"]) == (1, 2)


@pytest.mark.slow
def test_an_empty_volume_is_not_tied_to_the_node_of_deleted_tasks():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/empty-sidecar-volume.txt")


@pytest.mark.slow
def test_status_names_the_services_that_wait_for_a_held_release():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/held-dependency.txt")


@pytest.mark.soak  # these test the checkers, which get new seeds only before a release
@pytest.mark.parametrize(
    ("script", "evidence"),
    [
        ("stateful-database-without-mount", "leaves out shop_db"),
        ("stateful-database-is-held", "1 deployments failed"),
        ("restart-during-scheduled-run", "1 dependent restarts"),
        ("removed-before-its-restart", "PendingRestart(service='shop_api'"),
        ("members-rollback-needs-a-network", "shoal network create"),
        ("kept-service-needs-an-added-one", "leaves out shop_api"),
        ("sidecar-volume-moves-elsewhere", "main task is on another node"),
        ("sidecar-and-main-trade-nodes", "main task is on another node"),
        ("failed-prune", "advisory backup_prune_failed"),
        ("drained-sidecar-volume", "volume web-data.3 is on h1, which is drained"),
        ("finished-job-volume", "is down: heartbeat failure"),
        ("stopped-before-the-next-revision", "PendingRestart(service='shop_api'"),
        ("remedy-asks-before-scaling", "shoal service scale shop_db=1"),
        ("dependent-outlasts-drain", "volume web-data is on h2, which is drained"),
        ("drain-deadlines-in-order", "('shop_api.1', 'stays')"),
        ("drain-competes-for-room", "draining h1"),
        ("restore-waits-for-sidecar", "restore of volume queue-wal finished: no service mounts"),
        ("replicas-share-sidecar-volume", "volume web-data is being moved to"),
    ],
)
def test_checkers_accept_documented_behavior(script, evidence):
    """The evidence shows that the script still reaches the situation that it describes."""
    assert evidence in run(f"--replay=tests/sim/scripts/{script}.txt", "--trace")


@pytest.mark.slow
def test_a_drained_task_serves_until_the_second_update_is_ready():
    output = run("--replay=tests/sim/scripts/drain-between-updates.txt", "--trace").partition(FINAL_DRAIN)[0]
    ready = re.findall(r"(web\.1\.\w+ v\d+ on h\d: running, desired )running", output)
    assert output.index(f"{ready[-1]}running") < output.index(f"{ready[0]}shutdown")
    assert ready[0] != ready[-1]


def test_a_database_does_not_start_the_image_that_a_rollback_has_undone():
    output = run("--replay=tests/sim/scripts/rollback-before-database-starts.txt", "--trace")
    (_, undone, restored, *_) = re.findall(r"Put (shop_db\.1\.\w+) v\d+ on None: new", output)
    before, _, after = output.partition("action='stack rollback")
    assert re.search(rf"{undone} v\d+ on h\d: ready, desired ready", before)
    assert not re.search(rf"{undone} on h\d starts", output)
    assert re.search(rf"{restored} on h\d starts", after)


def test_a_new_image_starts_on_data_only_while_its_service_is_unchanged():
    output = run("--replay=tests/sim/scripts/stateful-database-is-held.txt", "--trace")
    (_, new, *_) = re.findall(r"Put (shop_db\.1\.\w+) v\d+ on None: new", output)
    assert re.search(rf"Expect\(kind=<Kind.SERVICE.*\n.*TaskChange {new} .*: ready, desired running", output)


def test_an_update_during_a_wait_for_clients_runs_no_third_version():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/update-during-client-wait.txt")


def test_drain_keeps_one_of_several_replicas():
    assert "1 of 1 seeds passed" in run("--replay=tests/sim/scripts/drain-all-replicas.txt")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "last_event", "work"),
    [
        ("clock-returns-before-run", "all faults end", r"Put shop_db\.1"),
        ("opt-out-frees-older-task", "update_service", r"db\.2\.\w+ v7 on h1: assigned"),
        ("hot-reload-ends-version", "rotate_file", r"Put web\.3\."),
        ("waiting-task-holds-room", "all faults end", "insufficient resources"),
    ],
)
def test_work_does_not_wait_for_a_resync(script, last_event, work):
    """The run fails if a resync finds the work."""
    output = run(f"--replay=tests/sim/scripts/{script}.txt", "--trace")
    assert re.search(work, output.partition(last_event)[2])
