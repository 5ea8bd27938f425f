"""Every loop of a leader marks its rounds, so that one that hangs is noticed."""

from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from manager.leader.leader import LeaderState
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.storage.cluster_backups import ClusterRestore
from shoal_common.api.storage.volumes import VolumeBackup
from testkit.scale.scale_rig import StandaloneLeader
from testkit.waits import eventually


async def test_every_loop_of_the_table_is_watched(tmp_path: Path) -> None:
    leader = StandaloneLeader(tmp_path)

    async def leading() -> LeaderState | None:
        return leader.manager._leader_watch.get_leader_state()

    async with background(leader.manager.run):
        term = await eventually(leading, what="the manager leads")
        rounds = [kept.loop.stall_detector for kept in term.controllers]
        assert len({loop.name for loop in rounds}) == len(rounds), "names are unique, as users see them"

        async def all_marked() -> bool:
            return all(loop.passes_started for loop in rounds)

        await eventually(all_marked, what="all loops have marked a round")


async def test_restored_cluster_starts_outward_facing_loops_only_when_activated(tmp_path: Path) -> None:
    manager = StandaloneLeader(tmp_path).manager

    async def get_term() -> LeaderState | None:
        return manager._leader_watch.get_leader_state()

    async def set_restore(restore: ClusterRestore | None) -> None:
        async def propose():
            cluster = manager.store.snapshot.cluster
            change = Put(object=replace(cluster, restore=restore), base=cluster.version)
            with suppress(StaleSnapshot):  # A new leader also writes the cluster object.
                return await manager._proposer.propose([change])

        await eventually(propose, what="the change is committed")

    async with background(manager.run):
        term = await eventually(get_term, what="the manager leads")
        await set_restore(ClusterRestore(source_cluster="old", backup=VolumeBackup(id="state")))
        impacts = ("notifications", "HTTP ingress certificates", "service images", "volumes are not moved")
        controllers = manager._build_leader_state(term.term).controllers
        *held, other = (
            next(one.loop for one in controllers if one.impact.startswith(text)) for text in impacts
        )

        async def have_started(*loops) -> bool:
            return all(loop.stall_detector.passes_started for loop in loops)

        async with background(*(loop.run for loop in (*held, other))):
            await eventually(lambda: have_started(other), what="another loop has started")
            assert not any(loop.stall_detector.passes_started for loop in held)
            await set_restore(None)
            await eventually(lambda: have_started(*held), what="the held loops have started")
