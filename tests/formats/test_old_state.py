"""What earlier versions left on the disk opens whole: state folders of managers, a worker's records,
snapshots.

Each folder beside this file is named for the commit whose tree wrote it with `python -m
integration.state_sample FOLDER`. Its keys are of a swarm that ended with that run.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from integration.state_sample import KINDS, described, read, unpack
from manager.data.claims import read_legacy_claims
from manager.data.pins import find_own_copy
from manager.data.recording import list_subjects, plan_claims
from manager.data.volumes import get_pinned_volumes
from manager.store.apply import apply_change_set
from node_agent.host_tools.recovery.restore import read_archive
from node_agent.state.directory import StateDirectory
from shoal_common.aio.clock import SystemClock
from shoal_common.api.changes import ChangeSet
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.states import TaskState
from shoal_common.api.storage.claims import Claim
from tests.soak import soak_except
from worker.tasks.journal import Journal

SAMPLES = sorted(path for path in Path(__file__).parent.iterdir() if (path / "objects.json").exists())
pytestmark = pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: path.name)


def differences(wrote: Any, reads: Any, at: str = "") -> Iterator[str]:
    """Where what is read lacks something that was written; what is new since then may be there as well."""
    match wrote, reads:
        case dict(), dict():
            for key, value in wrote.items():
                yield from differences(value, reads.get(key), f"{at}.{key}")
        case list(), list() if len(wrote) == len(reads):
            for number, (one, other) in enumerate(zip(wrote, reads, strict=True)):
                yield from differences(one, other, f"{at}[{number}]")
        case _ if wrote != reads:
            yield f"{at}: was {wrote!r}, is {reads!r}"


@pytest.mark.slow
def test_a_managers_folder_holds_every_object_as_it_was(sample: Path, tmp_path: Path) -> None:
    wrote = json.loads((sample / "objects.json").read_text())
    assert {kind for kind, objects in wrote.items() if objects} >= set(KINDS)
    assert list(differences(wrote, read(unpack(sample, "m1", tmp_path)))) == []


@pytest.mark.slow
@pytest.mark.parametrize("node", soak_except(["m2", "m3"], ["m2"]))
def test_the_other_managers_have_what_users_made(sample: Path, node: str, tmp_path: Path) -> None:
    wrote, found = json.loads((sample / "objects.json").read_text()), read(unpack(sample, node, tmp_path))
    assert [
        list(differences(wrote[kind], found[kind])) for kind in ("services", "secrets", "configs", "networks")
    ] == [[]] * 4


def test_a_snapshot_can_be_restored_from(sample: Path) -> None:
    wrote = json.loads((sample / "objects.json").read_text())
    _, _, then = read_archive(sample / "snapshot")
    found = described(then)
    assert [
        list(differences(wrote[kind], found[kind])) for kind in ("services", "secrets", "configs", "networks")
    ] == [[]] * 4


def locate_replicas(snapshot):
    """Return the nodes on which the data of each running task would place its replacement."""
    located = {}
    for task in snapshot.tasks.values():
        if task.is_desired and task.state is TaskState.RUNNING:
            volumes = filter(None, map(snapshot.volumes.get, get_pinned_volumes(snapshot, task)))
            own = find_own_copy(snapshot, task)
            located[task.id] = {volume.primary_node for volume in volumes} | ({own[1]} if own else set())
    return located


def test_recording_the_claims_changes_no_placement(sample: Path) -> None:
    _, _, snapshot = read_archive(sample / "snapshot")
    before, tasks = locate_replicas(snapshot), snapshot.tasks
    assert all(nodes <= {tasks[task_id].node_id} for task_id, nodes in before.items())
    assert not any(isinstance(getattr(change, "object", None), Claim) for change in plan(snapshot))
    snapshot = replace(snapshot, cluster=replace(snapshot.cluster, feature_level=LEVEL_3_0))
    for _ in range(10):
        entry = ChangeSet(at=1, changes=tuple(plan(snapshot)))
        snapshot, rejection = apply_change_set(snapshot, snapshot.version + 1, entry)
        assert rejection is None
    assert not plan(snapshot)
    assert (locate_replicas(snapshot), snapshot.tasks) == (before, tasks)
    assert not any(map(read_legacy_claims, snapshot.volumes.values()))


def plan(snapshot):
    return plan_claims(snapshot, list_subjects(snapshot))[0]


def test_a_worker_knows_its_tasks_and_networks(sample: Path, tmp_path: Path) -> None:
    state = StateDirectory(unpack(sample, "w1", tmp_path))
    try:
        facts = state.load_metadata()
        assert facts is not None
        journal = Journal(
            tmp_path / "worker", node_id=facts.node_id, cluster_id=facts.cluster_id, clock=SystemClock()
        )
        wrote = json.loads((sample / "objects.json").read_text())
        live = {
            task["ID"]
            for task in wrote["tasks"]
            if task.get("NodeID") == facts.node_id and "DesiredState" not in task
        }
        assert live
        assert live <= journal.restored.tasks.keys() == journal.restored.records.keys()
        assert journal.restored.networks
        journal.close()
    finally:
        state.close()
