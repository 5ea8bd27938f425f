"""A backup and a sync do not freeze two replicas of a service at the same time."""

import asyncio

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.store import Store
from manager.volumes.backups.controller import BACKUP_RETRY_DELAY, POLL_INTERVAL, BackupController
from manager.volumes.freezes import FREEZE_WINDOW, RecentFreezes
from manager.volumes.replication.controller import ReplicationController
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.commands import BackUpVolume, ReplicateVolume
from shoal_common.api.errors import Unavailable
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND
from testkit.fakes.memory_proposer import MemoryProposer
from tests.unit.manager.volumes.backups.test_restores import Restoring
from tests.unit.manager.volumes.volume_world import database


class SlowNodes:
    """Records the volumes whose jobs have started, and never completes one."""

    def __init__(self):
        self.started = []
        self.failures = {}

    async def inspect(self, node_id, request, on_progress=None):
        self.started.append(request.name)
        self.failures[request.name] = asyncio.Event()
        await self.failures[request.name].wait()
        raise Unavailable("connection lost")

    execute_with_progress = inspect


async def copy_cluster(store, proposer):
    world = Restoring()
    world.update(database(replicas=3), extensions=Extensions(stateful=True))
    world.settle()
    tables = (world.now.nodes, world.now.secrets, world.now.services, world.now.volumes)
    objects = [world.now.cluster, *(item for table in tables for item in table.values())]
    await proposer.propose([Put(object=replace(item, version=0)) for item in objects])
    version = store.snapshot.services["s1"].template_version
    await proposer.propose(
        [Put(object=replace(task, version=0, template_version=version)) for task in world.running()]
    )


@pytest.mark.parametrize("step", [1, -1], ids=["backup first", "sync first"])
async def test_job_waits_for_the_snapshot_of_another_replica_but_not_for_its_transfer(step):
    clock, store, nodes = ManualClock(), Store(), SlowNodes()
    proposer, shared = MemoryProposer(store, clock), {"term": 1, "recent_freezes": RecentFreezes(clock)}
    await copy_cluster(store, proposer)
    commands = [
        BackUpVolume(request_id="b", name="data.2"),
        ReplicateVolume(request_id="r", name="data.3", every=60 * SECOND),
    ][::step]
    async with background(
        BackupController(store, proposer, nodes, clock, generate_id=str, **shared).run,
        ReplicationController(store, proposer, nodes, clock, **shared).run,
    ):
        for command in commands:
            await proposer.propose(admit(store.snapshot, command).changes)
            await clock.advance(POLL_INTERVAL)
        assert nodes.started == [commands[0].name]
        await clock.advance(FREEZE_WINDOW)
        assert nodes.started == [command.name for command in commands]


async def test_retried_backup_waits_for_the_snapshot_of_a_sync_that_started_meanwhile():
    clock, store, nodes = ManualClock(), Store(), SlowNodes()
    proposer, shared = MemoryProposer(store, clock), {"term": 1, "recent_freezes": RecentFreezes(clock)}
    await copy_cluster(store, proposer)
    async with background(
        BackupController(store, proposer, nodes, clock, generate_id=str, **shared).run,
        ReplicationController(store, proposer, nodes, clock, **shared).run,
    ):
        await proposer.propose(admit(store.snapshot, BackUpVolume(request_id="b", name="data.2")).changes)
        await clock.advance(FREEZE_WINDOW + POLL_INTERVAL)
        sync = ReplicateVolume(request_id="r", name="data.3", every=60 * SECOND)
        await proposer.propose(admit(store.snapshot, sync).changes)
        await clock.advance(POLL_INTERVAL)
        nodes.failures["data.2"].set()
        await clock.advance(2 * BACKUP_RETRY_DELAY)
        assert nodes.started == ["data.2", "data.3"]
        await clock.advance(FREEZE_WINDOW)
        assert nodes.started == ["data.2", "data.3", "data.2"]
