"""Data that is gone from where it should be is a problem at once, and no longer when it is back."""

from collections.abc import Collection, Sequence

import pytest
from msgspec.structs import replace

from manager.store.store import Store
from manager.volumes.monitor import POLL_INTERVAL, VolumeMonitor, group_expected_volumes, plan_missing_updates
from manager.volumes.replication.plan import find_due_syncs
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, Remove
from shoal_common.api.errors import Unavailable
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import Id
from shoal_common.api.states import Kind
from shoal_common.api.storage.volume_replicas import VolumeReplica
from shoal_common.api.storage.volumes import StaleCopy
from testkit.assertions import mentions
from testkit.fakes.memory_proposer import MemoryProposer
from tests.remedies.admission import status
from tests.unit.manager.volumes.moves.test_plan import Moving


class Disks:
    """What the engines of all nodes have; None if no node answers."""

    def __init__(self) -> None:
        self.volumes: set[str] | None = {"data"}

    async def find_missing(self, node_id: Id, names: Sequence[str], *, term: int) -> Collection[str]:
        if self.volumes is None:
            raise Unavailable("no answer")
        return [name for name in names if name not in self.volumes]


async def test_a_volume_that_its_home_no_longer_has_is_a_problem() -> None:
    clock, store, disks = ManualClock(), Store(), Disks()
    proposer = MemoryProposer(store, clock)
    snapshot = Moving().now
    await proposer.propose(
        [
            Put(object=replace(one, version=0))
            for one in (snapshot.cluster, *snapshot.nodes.values(), *snapshot.volumes.values())
            if one
        ]
    )
    assert store.snapshot.feature_level == FEATURE_LEVEL

    def titles() -> list[str]:
        return [one.title for one in status(store.snapshot, at=clock.wall()).problems]

    async with background(VolumeMonitor(store, proposer, disks, clock, term=1).run):
        await clock.advance(POLL_INTERVAL)
        assert titles() == []
        home = store.snapshot.volumes["data"].primary_node
        said = [f"volume data is missing from its primary node {home}"]
        for volumes, expected in ((set[str](), said), (None, said), ({"data"}, [])):
            disks.volumes = volumes
            await clock.advance(POLL_INTERVAL)
            assert titles() == expected


def test_a_second_copy_that_its_node_no_longer_has_does_not_count_and_is_made_again() -> None:
    world = Moving()
    volume, (there, other) = world.now.volumes["data"], sorted({"n1", "n2", "n3"} - {world.home})
    second = VolumeReplica(node_id=there, at=5, attempted_at=5)
    world.do(Put(object=replace(volume, replica=second), base=volume.version))
    assert group_expected_volumes(world.now) == {world.home: ["data"], there: ["data"]}
    assert not plan_missing_updates(world.now, there, ["data"], [], at=9)
    assert not plan_missing_updates(world.now, other, ["data"], ["data"], at=9), "another one has it by now"
    world.do(*plan_missing_updates(world.now, there, ["data"], ["data"], at=9))
    assert [volume.id for volume in find_due_syncs(world.now, 9)] == ["data"]
    (trouble,) = status(world.now, at=9).problems
    assert trouble.code == "volume_replica_outdated"
    assert mentions(trouble.reason, there, "removed")


def test_an_old_copy_that_its_node_no_longer_has_is_forgotten() -> None:
    world = Moving()
    old = next(node_id for node_id in ("n1", "n2", "n3") if node_id != world.home)
    volume = world.now.volumes["data"]
    world.do(Put(object=replace(volume, stale_copies=(StaleCopy(node_id=old),)), base=volume.version))
    assert group_expected_volumes(world.now) == {world.home: ["data"], old: ["data"]}
    world.do(*plan_missing_updates(world.now, old, ["data"], ["data"], at=9))
    volume = world.now.volumes["data"]
    assert (volume.primary_node, volume.stale_copies) == (world.home, ())
    given_up = replace(volume, primary_node="", has_data=False, stale_copies=(StaleCopy(node_id=old),))
    world.do(Put(object=given_up, base=volume.version))
    world.do(*plan_missing_updates(world.now, old, ["data"], ["data"], at=9))
    assert "data" not in world.now.volumes


@pytest.mark.parametrize("kind", ["replica", "stale copy"])
@pytest.mark.parametrize("is_in_use", [False, True])
def test_status_never_recommends_discarding_the_last_copy_of_a_missing_volume(kind, is_in_use):
    world = Moving()
    volume, other = world.now.volumes["data"], min({"n1", "n2", "n3"} - {world.home})
    if not is_in_use:
        world.do(*(Remove(kind=Kind.TASK, id=task_id) for task_id in world.now.tasks))
    copy = {"stale_copies": (StaleCopy(node_id=other),)}
    if kind == "replica":
        copy = {"replica": VolumeReplica(node_id=other, at=5, attempted_at=5)}
    world.do(Put(object=replace(volume, missing_since=7, **copy), base=volume.version))
    (problem,) = (item for item in status(world.now, at=9).problems if item.kind is Kind.VOLUME)
    assert (problem.code, problem.remediation.code) == ("volume_missing", "set_primary_node")
    assert problem.remediation.command == ("" if is_in_use else f"shoal volume set-primary data {other}")
