"""Every so often, counted on from the last one after a restart; what fails is said, tried again, and said no
more.
"""

from collections.abc import Callable
from math import inf
from pathlib import Path

import pyrage
import pytest
from msgspec.structs import replace

from manager.controlapi.cluster.clusters import check_cluster_spec, update
from manager.store.snapshot import Snapshot
from node_agent.host_tools.recovery.restore import read_archive
from node_agent.snapshots.controller import SnapshotController, get_snapshot_settings, next_snapshot_delay
from node_agent.snapshots.files import SnapshotDirectory
from node_agent.snapshots.status import SnapshotStatus
from shoal_common.aio.clock import Clock, ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.root_ca import RootCA
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec, EncryptionConfig
from shoal_common.api.commands import UpdateCluster
from shoal_common.api.errors import ConflictingFields, NoLeader
from shoal_common.api.objects import Volume
from shoal_common.api.storage.snapshot_settings import (
    SNAPSHOT_DIR_LABEL,
    SNAPSHOT_INTERVAL_LABEL,
    SNAPSHOT_KEY_LABEL,
)
from testkit.assertions import mentions
from testkit.snapshots import apply_changes, new_cluster, snapshot_with


class AtOnce:
    """No thread, which a clock that is turned by hand would not wait for."""

    def __init__(self, _: Clock) -> None:
        pass

    async def run[T](self, work: Callable[[], T]) -> T:
        return work()


class Swarm:
    """What a manager knows, and whether there is a leader."""

    def __init__(self, folder: Path) -> None:
        cluster = new_cluster(
            id="c1", spec=ClusterSpec(labels={SNAPSHOT_INTERVAL_LABEL: "1h", SNAPSHOT_DIR_LABEL: str(folder)})
        )
        self.now = snapshot_with(cluster)
        self.has_leader = True
        self.said = [""]
        self.saved = SnapshotStatus()

    def local_snapshot(self) -> Snapshot:
        return self.now

    async def read(self) -> Snapshot:
        if not self.has_leader:
            raise NoLeader("the swarm has no leader")
        return self.now

    def label(self, **labels: str) -> None:
        cluster = self.now.cluster
        assert cluster is not None
        spec = replace(cluster.spec, labels={**cluster.spec.labels, **labels})
        change = Put(object=replace(cluster, spec=spec), base=cluster.version)
        self.now = apply_changes(self.now, change)

    def rotate(self, certificate: str) -> None:
        cluster = self.now.cluster
        assert cluster is not None
        change = Put(object=replace(cluster, root_ca=RootCA(cert=certificate)), base=cluster.version)
        self.now = apply_changes(self.now, change)

    def say(self, text: str) -> None:
        if text != self.said[-1]:
            self.said.append(text)

    def keeper(self, clock: ManualClock) -> SnapshotController:
        return SnapshotController("n1", self, status=self.saved, report=self.say, clock=clock, runner=AtOnce)

    @property
    def files(self) -> list[Path]:
        wish = get_snapshot_settings(self.now)
        assert wish is not None
        shelf = SnapshotDirectory.for_node(wish, "c1", "n1")
        return [shelf.path / name for name in shelf.list_snapshots()]


async def test_the_state_is_saved_every_so_often_also_over_a_restart(tmp_path: Path) -> None:
    swarm, clock = Swarm(tmp_path), ManualClock()
    async with background(swarm.keeper(clock).run):
        await clock.advance(3500)
        assert len(swarm.files) == 1
        assert swarm.saved.age(at=clock.wall() / 1e9) == pytest.approx(3500, abs=2)
    manifest, _, then = read_archive(swarm.files[0])
    assert (manifest.cluster_id, then.version) == ("c1", swarm.now.version)
    assert swarm.saved.age(at=0.0) is None, "this node is no longer a manager"
    async with background(swarm.keeper(clock).run):
        await clock.advance(60)
        assert len(swarm.files) == 1
        await clock.advance(60)
        assert len(swarm.files) == 2


async def test_another_root_of_the_ca_is_saved_at_once(tmp_path: Path) -> None:
    """From a snapshot with the old root no node would come back."""
    swarm, clock = Swarm(tmp_path), ManualClock()
    async with background(swarm.keeper(clock).run):
        await clock.advance(10)
        assert len(swarm.files) == 1
        swarm.rotate("new root")
        await clock.advance(10)
        assert len(swarm.files) == 2
        await clock.advance(60)
        assert len(swarm.files) == 2


async def test_a_volume_that_moved_is_saved_at_once(tmp_path: Path) -> None:
    """From an older snapshot its tasks would start with the old copy.

    A volume that is new changes nothing about that.
    """
    swarm, clock = Swarm(tmp_path), ManualClock()
    swarm.now = apply_changes(swarm.now, Put(object=Volume(id="data", primary_node="n1", has_data=True)))
    async with background(swarm.keeper(clock).run):
        await clock.advance(10)
        swarm.now = apply_changes(swarm.now, Put(object=Volume(id="more", primary_node="n1", has_data=True)))
        await clock.advance(10)
        assert len(swarm.files) == 1
        volume = swarm.now.volumes["data"]
        swarm.now = apply_changes(
            swarm.now, Put(object=replace(volume, primary_node="n2"), base=volume.version)
        )
        await clock.advance(10)
        assert len(swarm.files) == 2


async def test_what_fails_is_said_and_mended_is_said_no_more(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("no folder")
    swarm, clock = Swarm(tmp_path / "file" / "x"), ManualClock()
    async with background(swarm.keeper(clock).run):
        await clock.advance(1)
        assert mentions(swarm.said[-1], tmp_path / "file" / "x", "Not a directory")
        swarm.label(**{SNAPSHOT_DIR_LABEL: str(tmp_path)})
        await clock.advance(10)
        assert len(swarm.files) == 1
        assert swarm.said[-1] == ""


async def test_without_a_leader_nothing_is_written(tmp_path: Path) -> None:
    """A manager that still reads its log has an old state, and would push out better ones."""
    swarm, clock = Swarm(tmp_path), ManualClock()
    swarm.has_leader = False
    async with background(swarm.keeper(clock).run):
        await clock.advance(7200)
        assert swarm.files == []
        assert swarm.saved.age(at=0.0) == inf
        swarm.has_leader = True
        await clock.advance(70)
        assert len(swarm.files) == 1
        swarm.label(**{SNAPSHOT_INTERVAL_LABEL: "0"})
        await clock.advance(10)
        assert swarm.saved.age(at=0.0) is None


@pytest.mark.parametrize(("newest", "wait"), [(None, 0), (1000, 50), (500, 0), (9999, 100)])
def test_a_clock_that_was_ahead_delays_by_one_turn_at_most(newest: float | None, wait: float) -> None:
    assert next_snapshot_delay(newest, interval=100, at=1050) == wait


async def test_autolock_leaves_no_plain_snapshot_unreported(tmp_path):
    swarm, clock, identity = Swarm(tmp_path), ManualClock(), pyrage.x25519.Identity.generate()
    async with background(swarm.keeper(clock).run):
        await clock.advance(10)
        (plain,) = swarm.files
        content, cluster = plain.read_bytes(), swarm.now.cluster
        locked = replace(cluster.spec, encryption_config=EncryptionConfig(auto_lock_managers=True))
        with pytest.raises(ConflictingFields):
            check_cluster_spec(cluster.spec, locked)

        swarm.now = apply_changes(swarm.now, Put(object=replace(cluster, spec=locked), base=cluster.version))
        swarm.label(**{SNAPSHOT_INTERVAL_LABEL: "off"})
        await clock.advance(10)
        assert mentions(swarm.said[-1], str(tmp_path), "--snapshot-key")
        swarm.label(**{SNAPSHOT_KEY_LABEL: str(identity.to_public())})
        await clock.advance(10)
        assert swarm.said[-1] == ""
    assert [pyrage.decrypt(path.read_bytes(), [identity]) for path in plain.parent.iterdir()] == [content]


def test_the_update_that_begins_unencrypted_snapshots_warns(tmp_path):
    swarm = Swarm(tmp_path)

    def list_warnings(**labels):
        cluster = swarm.now.cluster
        spec = replace(cluster.spec, labels={**cluster.spec.labels, **labels})
        warnings = update(
            swarm.now, UpdateCluster(request_id="r", version=cluster.version, spec=spec)
        ).warnings
        swarm.label(**labels)
        return " ".join(warnings)

    assert not list_warnings(**{SNAPSHOT_INTERVAL_LABEL: "off"})
    assert mentions(list_warnings(**{SNAPSHOT_INTERVAL_LABEL: "1h"}), "--snapshot-key")
    assert not list_warnings(unrelated="change")
    assert not list_warnings(**{SNAPSHOT_KEY_LABEL: str(pyrage.x25519.Identity.generate().to_public())})
