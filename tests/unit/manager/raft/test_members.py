"""Adding, promoting, readdressing and removing Raft members, with real drivers on virtual time."""

import asyncio
from random import Random

import pytest

from manager.raft.core.configuration import Suffrage
from manager.raft.core.entries import SnapshotMeta
from manager.raft.errors import MembershipChangeRejected, NotLeader, StorageFull
from testkit.assertions import raises_code
from testkit.fakes.memory_raft import MemorySink, MemoryStorage
from tests.sim.raft_cluster import Node, cluster
from tests.sim.virtual_time import run


def test_a_new_member_becomes_a_voter_once_it_has_caught_up() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader = await group.leader()
            for number in range(5):
                await leader.raft.propose(b"%d" % number)
            joined = group.join("b")
            await leader.raft.add_member(joined.id, joined.address, learner=False)
            await group.until(lambda: leader.raft.configuration.value.voters == ("a", "b"))
            await group.until(lambda: joined.ledger.entries == leader.ledger.entries)
            assert joined.raft.status().is_member
            assert {member.id: member.address for member in joined.raft.configuration.value.members} == {
                "a": "a:2377",
                "b": "b:2377",
            }

    run(main())


def test_learner_becomes_a_voter_only_when_promoted() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader = await group.leader()
            joined = group.join("b")
            await leader.raft.add_member(joined.id, joined.address)
            await group.until(lambda: joined.raft.leadership.value.leader == leader.id)
            await asyncio.sleep(3)
            assert leader.raft.configuration.value.voters == ("a",)
            await leader.raft.add_member(joined.id, joined.address, learner=False)
            await group.until(lambda: leader.raft.configuration.value.voters == ("a", "b"))
            await leader.raft.demote(joined.id)
            assert leader.raft.configuration.value.voters == ("a",)

    run(main())


def test_new_member_receives_a_snapshot_despite_message_loss() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader = await group.leader()
            for number in range(400):
                await leader.raft.propose(b"%d" % number)
            await group.until(lambda: leader.raft.status().snapshot_index > 300)
            rng = Random(3)
            group.network._should_drop = lambda *_: rng.random() < 0.3
            joined = group.join("b")
            await leader.raft.add_member(joined.id, joined.address, learner=False)
            await group.until(lambda: joined.ledger.entries == leader.ledger.entries)
            assert joined.raft.status().snapshot_index > 300
            await group.until(lambda: leader.raft.configuration.value.voters == ("a", "b"))

    run(main())


class FullAtFirst(MemoryStorage):
    """Has no room for snapshots the first few times."""

    refusals = 3

    def begin_snapshot(self, snapshot: SnapshotMeta) -> MemorySink:
        if self.refusals:
            self.refusals -= 1
            raise StorageFull("memory", "snapshot")
        return super().begin_snapshot(snapshot)


def test_new_member_with_a_full_disk_installs_the_snapshot_once_space_is_free() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader = await group.leader()
            for number in range(400):
                await leader.raft.propose(b"%d" % number)
            await group.until(lambda: leader.raft.status().snapshot_index > 300)
            joined = group.nodes["b"] = Node("b", group, FullAtFirst())
            await leader.raft.add_member(joined.id, joined.address)
            await group.until(lambda: joined.ledger.entries == leader.ledger.entries)

    run(main())


def test_follower_catches_up_after_a_long_downtime() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            away = next(node for node in group.nodes.values() if node is not leader)
            await away.stop()
            for number in range(200):
                await leader.raft.propose(b"%d" % number)
            away.start()
            await group.until(lambda: away.ledger.entries == leader.ledger.entries)

    run(main())


def test_adding_an_existing_member_updates_its_address() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            moved = next(node for node in group.nodes.values() if node is not leader)
            await moved.stop()
            moved.address = "elsewhere:2377"
            moved.start()
            await leader.raft.add_member(moved.id, moved.address, learner=False)
            member = leader.raft.configuration.value.find(moved.id)
            assert member is not None
            assert (member.address, member.suffrage) == ("elsewhere:2377", Suffrage.VOTER)
            await leader.raft.propose(b"x")
            await group.until(lambda: moved.ledger.entries == [b"x"])

    run(main())


def test_removal_is_rejected_unless_a_quorum_of_the_remaining_voters_is_reachable() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            first, second = (node for node in group.nodes.values() if node is not leader)
            group.network.cut(first.id)
            await asyncio.sleep(3)
            with raises_code(MembershipChangeRejected, "membership_change_rejected", reason="quorum_at_risk"):
                await leader.raft.remove(second.id)
            await leader.raft.remove(first.id)
            assert leader.raft.configuration.value.voters == tuple(sorted((leader.id, second.id)))

    run(main())


def test_removed_member_that_rejoins_with_an_empty_disk_must_catch_up_before_voting() -> None:
    """At once, while the leader still tells the former member that it was removed."""

    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            await leader.raft.propose(b"kept")
            gone, other = (node for node in group.nodes.values() if node is not leader)
            await gone.stop()
            await leader.raft.remove(gone.id)
            anew = group.join(gone.id)
            group.network.cut(anew.id)
            await leader.raft.add_member(anew.id, anew.address, learner=False)
            await asyncio.sleep(2)
            assert leader.raft.configuration.value.voters == tuple(sorted((leader.id, other.id))), (
                "it has nothing of the log yet"
            )
            group.network.heal()
            await group.until(lambda: anew.ledger.entries == [b"kept"])
            await group.until(lambda: len(leader.raft.configuration.value.voters) == 3)

    run(main())


def test_leader_transfers_leadership_before_its_removal() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            old = await group.leader()
            with pytest.raises(NotLeader):
                await old.raft.remove(old.id)
            new = await group.leader()
            assert new is not old
            await new.raft.remove(old.id)
            await group.until(lambda: not old.raft.status().is_member)

    run(main())


def test_the_last_voter_cannot_be_removed() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader = await group.leader()
            with raises_code(MembershipChangeRejected, "membership_change_rejected", reason="unsuitable"):
                await leader.raft.remove(leader.id)

    run(main())
