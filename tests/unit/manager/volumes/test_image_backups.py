"""A cluster backup never relies on an image that lacks layers. The nodes' handlers and restic are real."""

import shutil

import pytest

from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.cluster_backups.images import ImageSaver
from node_agent.membership.restore_cluster import list_available_backups
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.aio.memory_stream import memory_stream_pair
from shoal_common.aio.supervise import scoped_task
from shoal_common.api.errors import ShoalError
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.cluster_backups import image_entry_name
from shoal_common.api.storage.volume_backups import BackupProgress, BackupStore
from shoal_common.api.storage.volume_transfer import Proceed
from shoal_common.api.storage.volumes import VolumeBackup
from testkit.assertions import raises_code
from testkit.restic_repository import make_repository
from tests.unit.manager.deployments.test_image_copies import Rig
from tests.unit.worker.test_image_transfer import INCOMPLETE, REFERENCE, WEB
from worker.volumes.backup.restic import BackupEntry, Restic
from worker.volumes.cluster_backup_handler import ClusterBackupHandler

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]


class Site(Rig):
    """The node `new` has no images. It reads the repository, and is the target of restores."""

    def __init__(self, directory, **machines):
        super().__init__(new=(), **machines)
        make_repository(directory / "repository", "night")
        self.repository = BackupStore(
            url=str(directory / "repository"), environment={"RESTIC_PASSWORD": "night"}
        )
        self.restic = Restic(node_id="n", hostname="n", cache_dir=directory / "cache", clock=SystemClock())
        self.old_nodes, self.operations = set(), []

    def get_fields(self):
        return {"swarm": "c", "store": self.repository}

    async def execute(self, node_id, request):
        self.operations.append(type(request))
        if node_id in self.old_nodes:
            assert isinstance(request, ops.SaveImage)
            return await self.save_unchecked(node_id)
        node, (client, server) = self[node_id], memory_stream_pair()
        handler = ClusterBackupHandler(self.restic, node.store, node.images._fetcher, SystemClock())
        await client.send(encode_json_line(Proceed()))
        async with scoped_task(handler.serve(request, server)):
            reader = JsonLineReader(client)
            while not (progress := await reader.read_message(BackupProgress)).ended:
                pass
        if progress.error:
            raise ShoalError(progress.error, code=progress.code)
        return progress.backup or VolumeBackup(id="")

    async def save_unchecked(self, node_id):
        """Save whatever the engine exports, as version 1.4.0 does."""
        name = image_entry_name(REFERENCE, WEB.id)
        entry = BackupEntry(swarm="c", volume=name, path=f"/{name}", backup=VolumeBackup(id="", is_dump=True))
        async with self.restic.back_up_stream(self.repository, entry, lambda *_: None) as output:
            async for chunk in self[node_id].store.save(WEB, skip_layers=0):
                await output.write(chunk)
            return await output.finish()

    async def list_entries(self):
        entries = await self.restic.list_backups(self.repository, "", "")
        return [RepositoryBackup(entry.volume, entry.swarm, entry.backup) for entry in reversed(entries)]

    async def back_up(self):
        async with self.at_work():
            locations = await self.images.locate_image(REFERENCE, min_results=1)
        saver = ImageSaver(
            self.store.snapshot, await self.list_entries(), "new", self.get_fields, self.execute
        )
        return await saver.save(REFERENCE, locations)

    async def verify(self, backup_id):
        await self.execute(
            "new", ops.Verify(name="", **self.get_fields(), requires=(backup_id,), data_subset="1/8")
        )

    async def restore(self, backup_id):
        await self.execute(
            "new", ops.LoadImage(name="", **self.get_fields(), backup=backup_id, image=REFERENCE)
        )
        return await self["new"].store.find(REFERENCE)


async def test_incomplete_archive_is_not_saved_whatever_the_engine_says(tmp_path):
    site = Site(tmp_path, n1=(INCOMPLETE,), n2=())
    site["n1"].hide_missing_layers()
    with raises_code(ShoalError, "image_incomplete"):
        await site.back_up()
    assert await site.list_entries() == []
    site["n2"].store.images[WEB.id] = WEB
    assert await site.restore(await site.back_up()) == WEB


async def test_damaged_entry_fails_verification_and_is_saved_again(tmp_path):
    site = Site(tmp_path, n1=(INCOMPLETE,), n2=())
    damaged = await site.save_unchecked("n1")
    with raises_code(ShoalError, "image_incomplete"):
        await site.verify(damaged.id)
    with raises_code(ShoalError, "image_incomplete"):
        await site.back_up()

    site["n2"].store.images[WEB.id] = WEB
    saved = await site.back_up()
    await site.verify(saved)
    site.operations.clear()
    assert (await site.back_up(), site.operations) == (saved, [])
    site["new"].store.images[WEB.id] = INCOMPLETE
    assert await site.restore(saved) == WEB

    entries = await site.restic.list_backups(site.repository, "", "")
    earlier_state = BackupEntry(swarm="c", path="/state", backup=VolumeBackup(id="s"), requires=(damaged.id,))
    assert list_available_backups(entries[::-1], earlier_state)[-1].backup.id == saved


async def test_intact_entry_of_an_earlier_version_outlives_the_last_complete_copy(tmp_path):
    site = Site(tmp_path, n1=(WEB,))
    intact = await site.save_unchecked("n1")
    await site.verify(intact.id)
    site["n1"].store.images[WEB.id] = INCOMPLETE
    assert await site.back_up() == intact.id
