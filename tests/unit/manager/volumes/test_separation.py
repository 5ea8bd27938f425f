"""No copy is deleted, overwritten or recommended for removal unless it is separate from the live data.

The manager's client talks to the nodes' real handlers, on real directories. Only the mount tables are made up.
"""

import os
import shutil

import pytest
from msgspec.structs import replace

from manager.volumes.monitor import find_uncompared_copies, record_separation
from manager.volumes.moves.transfer import VolumeTransferClient
from manager.volumes.separation import find_live_nodes
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.api.changes import Put
from shoal_common.api.errors import FailedPrecondition, Unavailable
from shoal_common.api.objects import Volume
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volumes import Separation, StaleCopy
from shoal_common.kernel.mountinfo import MountEntry
from testkit.assertions import raises_code
from tests.remedies.admission import status
from tests.unit.manager.volumes.moves.test_plan import Moving, database
from tests.unit.worker.volumes.test_handler import Node
from worker.interfaces import LocalVolume
from worker.volumes import handler

PATH = "/mnt/nas/db"


def mount(path, kind, source="nas:/export"):
    return MountEntry("/" if kind in ("nfs4", "cifs") else str(path), str(path), (), kind, source, "")


class Pair(VolumeTransferClient):
    """n1 has the live data of a volume, and n2 a stale copy."""

    def __init__(self, monkeypatch, name, live, copy, mounts):
        self.world = Moving(database("other"))
        stale = (StaleCopy(node_id="n2", hostname="n2"),)
        self.world.do(Put(object=Volume(id=name, primary_node="n1", has_data=True, stale_copies=stale)))
        self.nodes, self.mounts = {"n1": Node(), "n2": Node()}, []
        for node, path in zip(self.nodes.values(), (live, copy), strict=True):
            node.volumes = {name: LocalVolume(name=name, path=str(path))}
        self._tables = dict(zip(self.nodes, mounts, strict=True))
        monkeypatch.setattr(handler, "read_process_mounts", lambda: [mount("/", "ext4"), *self.mounts])
        super().__init__(self, None, None, None)

    @property
    def snapshot(self):
        return self.world.now

    async def _open_stream(self, node_id, request, stack, first_message):
        if node_id not in self.nodes:
            raise Unavailable(f"node {node_id} is down")
        self.mounts = self._tables[node_id]
        stream = await stack.enter_async_context(self.nodes[node_id].open(request))
        await stream.send(encode_json_line(first_message))
        return JsonLineReader(stream)

    async def remove(self, name):
        await self.execute("n2", ops.Remove(name=name))


@pytest.fixture
def directories(tmp_path):
    live, copy = tmp_path / "live", tmp_path / "copy"
    for directory in (live, copy):
        (directory / "inner").mkdir(parents=True)
    return live, copy


@pytest.mark.parametrize("name", [PATH, "data"])
@pytest.mark.parametrize(
    "layout", ["same directory", "link", "nested", "two addresses", "exported", "inner share", "unknown type"]
)
async def test_shared_storage_is_neither_removed_nor_overwritten(monkeypatch, directories, name, layout):
    live, other = directories
    (other / "link").symlink_to(live)
    copy, *mounts = {
        "same directory": (live, [], []),
        "link": (other / "link", [], []),
        "nested": (live.parent, [], []),
        "two addresses": (live, [mount(live, "nfs4")], [mount(live, "cifs", "//10.0.0.5/export")]),
        "exported": (live, [mount(live, "nfs4")], []),
        "inner share": (other, [mount(live / "inner", "nfs4")], [mount(other / "inner", "nfs4")]),
        "unknown type": (live, [], [mount(live, "fuse.juicefs")]),
    }[layout]
    pair = Pair(monkeypatch, name, live, copy, mounts)
    with raises_code(FailedPrecondition, "volume_is_shared"):
        await pair.remove(name)
    with raises_code(FailedPrecondition, "volume_is_shared"):
        await pair.inspect("n2", ops.Prepare(name=name))
    assert name in pair.nodes["n2"].volumes
    assert os.listdir(live) == ["inner"]


@pytest.mark.parametrize(
    "kinds", [("ext4", "ext4"), ("xfs", "nfs4"), ("nfs4", "cifs"), ("fuse.shfs", "ext4")]
)
async def test_separate_copy_is_removed(monkeypatch, directories, kinds):
    mounts = [[mount(path, kind, f"nas:/{path.name}")] for path, kind in zip(directories, kinds, strict=True)]
    pair = Pair(monkeypatch, PATH, *directories, mounts)
    await pair.remove(PATH)
    assert not pair.nodes["n2"].volumes
    assert os.listdir(directories[0]) == ["inner"]


@pytest.mark.parametrize("cause", ["primary down", "primary unmounted", "plugin", "caches"])
async def test_unknown_answer_permits_no_deletion(monkeypatch, directories, cause):
    name = "data" if cause == "plugin" else PATH
    mounts = [[mount(path, "fuse.rclone" if cause == "caches" else "ext4")] for path in directories]
    pair = Pair(monkeypatch, name, *directories, mounts)
    if cause == "primary down":
        del pair.nodes["n1"]
    elif cause == "primary unmounted":
        shutil.rmtree(directories[0])
    elif cause == "plugin":
        pair.nodes["n2"].volumes[name] = LocalVolume(name=name, path="", driver="disk")
    with raises_code(FailedPrecondition, "volume_may_be_shared"):
        await pair.remove(name)
    with raises_code(FailedPrecondition, "volume_may_be_shared"):
        await pair.inspect("n2", ops.Prepare(name=name))
    assert name in pair.nodes["n2"].volumes


async def test_plain_volume_is_removed_while_the_primary_is_down(monkeypatch, directories):
    pair = Pair(monkeypatch, "data", *directories, ([], []))
    del pair.nodes["n1"]
    await pair.remove("data")
    assert not pair.nodes["n2"].volumes


def test_unpinned_volume_is_live_where_its_tasks_run():
    world = Moving(database(sticky=False))
    assert list(find_live_nodes(world.now, "data", world.target)) == [world.home]
    assert not find_live_nodes(world.now, "data", world.home)


@pytest.mark.parametrize("separation", Separation)
def test_status_recommends_removal_only_after_a_comparison(monkeypatch, directories, separation):
    world = Pair(monkeypatch, PATH, *directories, ([], [])).world

    def is_recommended():
        return any(one.remediation for one in status(world.now, at=0).problems if one.ids == (PATH,))

    assert not is_recommended()
    ((node, name),) = find_uncompared_copies(world.now)
    world.do(*record_separation(world.now, world.now.volumes[name], node, separation))
    assert is_recommended() == (separation is Separation.SEPARATE)
    assert any(find_uncompared_copies(world.now)) == (separation is Separation.UNKNOWN)
    volume = world.now.volumes[name]
    world.do(Put(object=replace(volume, primary_node="n3"), base=volume.version))
    assert not is_recommended()
