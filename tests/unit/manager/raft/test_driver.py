"""The Raft driver's public API, tested on virtual time with in-memory storage and network."""

import asyncio
import re

import msgspec
import pytest

from manager.raft.bootstrap import bootstrap
from manager.raft.config import RaftConfig
from manager.raft.core.configuration import MemberId
from manager.raft.core.state import Settings
from manager.raft.errors import (
    NotLeader,
    ProposalLost,
    ProposalTooLarge,
    StorageFull,
    StorageStalled,
    TooBusy,
)
from manager.raft.proposals import MAX_BATCH_POLLS
from manager.raft.ticks import TickCounter
from shoal_common.api.errors import ManagerStopped
from testkit.assertions import GoldenTable, raises_code
from tests.sim.raft_cluster import CONFIG, Ledger, Node, cluster
from tests.sim.virtual_time import run

GOLDEN = GoldenTable("raft_errors")


def now() -> float:
    return asyncio.get_running_loop().time()


def test_single_member_leads_immediately_and_returns_the_apply_result() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            began = now()
            leader = await group.leader()
            assert now() - began < 0.2
            assert await leader.raft.propose(b"x") == (3, b"x")

    run(main())


def test_concurrent_proposals_get_their_own_results_and_apply_in_the_same_order_everywhere() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            payloads = [b"%d" % number for number in range(500)]
            results = await asyncio.gather(*(leader.raft.propose(payload) for payload in payloads))
            assert [result[1] for result in results] == payloads  # type: ignore[index]
            await group.until(lambda: all(len(node.ledger.entries) == 500 for node in group.nodes.values()))
            assert {tuple(node.ledger.entries) for node in group.nodes.values()} == {
                tuple(leader.ledger.entries)
            }

    run(main())


def test_follower_rejects_a_proposal_and_names_the_leader() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            follower = next(node for node in group.nodes.values() if node is not leader)
            await group.until(lambda: follower.raft.leadership.value.leader is not None)
            with pytest.raises(NotLeader) as refused:
                await follower.raft.propose(b"x")
            assert refused.value.leader == leader.id

    run(main())


def test_partitioned_leader_reports_a_lost_proposal_and_is_replaced() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            old = await group.leader()
            group.network.cut(old.id)
            began = now()
            with pytest.raises(ProposalLost):
                await old.raft.propose(b"lost")
            new = await group.leader(among={node for node in group.nodes if group.nodes[node] is not old})
            assert now() - began < 3.0
            await new.raft.propose(b"kept")
            group.network.heal()
            await group.until(lambda: all(node.ledger.entries == [b"kept"] for node in group.nodes.values()))

    run(main())


@pytest.mark.parametrize("seed", range(5))
def test_a_killed_leader_is_replaced_within_two_seconds(seed: int) -> None:
    async def main() -> None:
        async with cluster("a", "b", "c", seed=seed) as group:
            old = await group.leader()
            await old.raft.propose(b"x")
            await old.stop()
            began = now()
            new = await group.leader(among={node for node in group.nodes if group.nodes[node] is not old})
            assert await new.raft.propose(b"y")
            assert now() - began < 2.0

    run(main())


def test_reported_disconnect_speeds_up_the_election() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            old = await group.leader()
            others = [node for node in group.nodes.values() if node is not old]
            await old.raft.propose(b"x")
            await group.until(
                lambda: all(other.ledger.entries == [b"x"] for other in others)
            )  # its term is settled with them
            await old.stop()
            began = now()
            for other in others:
                other.raft.report_disconnect(old.id)
            await group.leader(among={str(other.id) for other in others})
            assert now() - began < 0.5

    run(main())


def test_follower_read_sees_all_acknowledged_writes() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            follower = next(node for node in group.nodes.values() if node is not leader)
            for number in range(20):
                await leader.raft.propose(b"%d" % number)
                await follower.raft.read_barrier()
                assert len(follower.ledger.entries) == number + 1

    run(main())


def test_read_sent_to_a_dead_leader_completes_right_after_the_election() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            old = await group.leader()
            await old.raft.propose(b"x")
            others = [node for node in group.nodes.values() if node is not old]
            await old.stop()
            reads = [asyncio.ensure_future(node.raft.read_barrier()) for node in others]
            await asyncio.sleep(0.01)  # the questions are on their way, and will not arrive
            for other in others:
                other.raft.report_disconnect(old.id)
            new = await group.leader(among={str(other.id) for other in others})
            began = now()
            await new.raft.propose(b"y")
            await asyncio.gather(*reads)
            assert now() - began < 0.1, "two ticks, not the patience with a question that was lost"

    run(main())


def test_read_blocks_only_while_no_leader_is_reachable() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            index = await group.nodes["a"].raft.read_barrier()
            assert index >= 1
            group.network.cut(MemberId("a"))
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(5):
                    await group.nodes["a"].raft.read_barrier()
            assert await group.nodes["b"].raft.read_barrier() >= index

    run(main())


def test_excess_and_oversized_proposals_are_rejected_while_accepted_ones_commit() -> None:
    async def main() -> None:
        config = RaftConfig(core=Settings(max_entry_bytes=1000), max_pending=10)
        async with cluster("a", config=config) as group:
            leader = await group.leader()
            accepted = [asyncio.ensure_future(leader.raft.propose(b"%d" % number)) for number in range(10)]
            await asyncio.sleep(0)
            with pytest.raises(TooBusy):
                await leader.raft.propose(b"one too many")
            with pytest.raises(ProposalTooLarge):
                await leader.raft.propose(bytes(1001))
            assert len(await asyncio.gather(*accepted)) == 10

    run(main())


def test_proposal_batching_delay_is_bounded() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            group.network.cut(leader.id)  # nothing is committed any more
            before = leader.raft.status().last_index
            lost = [asyncio.ensure_future(leader.raft.propose(b"first"))]
            await asyncio.sleep(0.001)
            lost += [asyncio.ensure_future(leader.raft.propose(b"%d" % number)) for number in range(2)]
            await asyncio.sleep(0.001)
            assert leader.raft.status().last_index == before + 1
            await asyncio.sleep(leader.raft.config.batch_poll_seconds * (MAX_BATCH_POLLS + 1))
            assert leader.raft.status().last_index == before + 3
            assert all(
                isinstance(one, ProposalLost) for one in await asyncio.gather(*lost, return_exceptions=True)
            )

    run(main())


def test_leadership_transfer_completes_quickly() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            old = await group.leader()
            began = now()
            target = next(node for node in group.nodes.values() if node is not old)
            assert await old.raft.transfer_leadership(target.id)
            assert await group.leader() is target
            assert now() - began < 0.3
            with pytest.raises(NotLeader):
                await old.raft.transfer_leadership()

    run(main())


def test_a_leader_that_steps_down_names_its_reason_and_is_replaced(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            old = await group.leader()
            old.raft.step_down(reason=RuntimeError("a loop died"))
            await group.until(lambda: not old.raft.leadership.value.is_me)
            assert (await group.leader()) is not old

    run(main())
    assert "a loop died" in caplog.text


def test_restarted_member_applies_its_log_before_a_leader_is_elected() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            for number in range(120):
                await leader.raft.propose(b"%d" % number)
            for node in group.nodes.values():
                await node.stop()
            leader.start()
            await asyncio.sleep(0.05)
            assert len(leader.ledger.entries) > 100

    run(main())


@pytest.mark.parametrize("restarts", [False, True])
def test_early_snapshot_is_taken_once_the_log_outgrows_the_last_one(restarts: bool) -> None:
    async def main() -> None:
        async with cluster("a", config=RaftConfig(min_snapshot_entries=10)) as group:
            node = await group.leader()

            async def write(count: int, size: int) -> int:
                """Return the index of the snapshot after these writes."""
                for _ in range(count):
                    await node.raft.propose(b"x" * size)
                await asyncio.sleep(1)
                reader = node.storage.open_snapshot()
                return 0 if reader is None else reader.snapshot.index

            assert await write(5, 1000) == 0
            assert await write(5, 1) == 10
            if restarts:
                await node.stop()
                node.start()
                await group.leader()
            assert await write(20, 1) == 10
            assert await write(1, 6000) > 30

    run(main())


def test_leader_with_a_full_disk_steps_down_and_catches_up_later() -> None:
    async def main() -> None:
        async with cluster(
            "a", "b", "c", config=msgspec.structs.replace(CONFIG, snapshot_entries=10_000)
        ) as group:
            old = await group.leader()
            await old.raft.propose(b"before")
            old.storage.max_entries = len(old.storage.load().entries)
            with pytest.raises((ProposalLost, StorageFull)):
                await old.raft.propose(b"unknown")
            new = await group.leader(among={node for node in group.nodes if group.nodes[node] is not old})
            await new.raft.propose(b"after")
            with raises_code(StorageFull, "raft_storage_full") as caught:
                await old.raft.propose(b"refused")
            assert old.raft.status().storage_problem == str(caught.value)
            old.storage.max_entries = None
            await group.until(lambda: old.ledger.entries == new.ledger.entries)
            assert old.raft.status().storage_problem is None

    run(main())


def test_leader_with_a_stalled_disk_steps_down_and_recovers_as_a_follower(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            old = await group.leader()
            await old.raft.propose(b"before")
            old.writer.hang()
            began = now()
            with pytest.raises(ProposalLost):
                await old.raft.propose(b"unknown")
            new = await group.leader(among={node for node in group.nodes if group.nodes[node] is not old})
            assert (
                now() - began < CONFIG.disk_timeout_ticks * CONFIG.tick_seconds + 0.6
            )  # our patience, and an election timeout
            await new.raft.propose(b"after")
            with raises_code(StorageStalled, "raft_storage_stalled"):
                await old.raft.propose(b"refused")
            await asyncio.sleep(10)
            assert new.raft.leadership.value.is_established
            old.writer.resume()
            await group.until(lambda: old.ledger.entries == new.ledger.entries)
            assert {b"before", b"after"} <= set(new.ledger.entries)
            assert (old.raft.leadership.value.is_me, old.raft.status().storage_problem) == (False, None)

    run(main())
    assert "stepping down" in caplog.text
    assert re.search(r"\b1\.\d s\b", caplog.text), "the log has the duration of the stalled write"


def test_leader_does_not_step_down_if_all_disks_are_slow() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            for node in group.nodes.values():
                node.writer.seconds = 3.0 if node is leader else 2.5
            await leader.raft.propose(b"slowly")
            assert leader.raft.leadership.value.is_established

    run(main())


def test_single_member_with_a_stalled_disk_rejects_new_proposals_and_finishes_pending_ones() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            leader = await group.leader()
            leader.writer.hang()
            taken = asyncio.ensure_future(leader.raft.propose(b"taken"))
            await asyncio.sleep(2)
            assert re.search(r"\b2\.\d s\b", leader.raft.status().storage_problem or "")
            with pytest.raises(StorageStalled):
                await leader.raft.propose(b"refused")
            leader.writer.resume()
            await taken
            assert leader.ledger.entries == [b"taken"]

    run(main())


def test_member_with_a_stalled_disk_starts_no_election() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            hung = next(node for node in group.nodes.values() if node is not leader)
            hung.writer.hang()
            await leader.raft.propose(b"x")
            await asyncio.sleep(2)
            await leader.stop()
            term = hung.raft.status().term
            await asyncio.sleep(5)
            assert (hung.raft.status().role, hung.raft.status().term) == ("follower", term)

    run(main())


def test_apply_error_stops_the_member() -> None:
    class Broken(Ledger):
        def apply(self, index: int, payload: bytes) -> object:
            raise ValueError("cannot be decoded")

    async def ended(node: Node) -> BaseException | None:
        with pytest.raises(ProposalLost):
            await node.raft.propose(b"x")
        return await node.stop()

    async def main() -> None:
        async with cluster("a", make_machine=Broken) as group:
            failure = await ended(await group.leader())
            assert isinstance(failure, ExceptionGroup)
            assert isinstance(failure.exceptions[0], ValueError)

    run(main())


def test_pending_proposals_and_reads_fail_when_the_member_stops() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            group.network.cut(leader.id)
            waiting = [
                asyncio.ensure_future(leader.raft.propose(b"x")),
                asyncio.ensure_future(leader.raft.read_barrier()),
            ]
            await asyncio.sleep(0.01)
            await leader.stop()
            outcomes = await asyncio.gather(*waiting, return_exceptions=True)
            assert [type(outcome) for outcome in outcomes] == [ProposalLost, ManagerStopped]

    run(main())


def test_malformed_frames_are_ignored() -> None:
    async def main() -> None:
        async with cluster("a", "b", "c") as group:
            leader = await group.leader()
            leader.raft.receive(MemberId("b"), b"\xff garbage")
            leader.raft.receive(MemberId("b"), b"")
            assert await leader.raft.propose(b"x")

    run(main())


def test_bootstrap_rejects_storage_that_has_a_log() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            with GOLDEN.raises(ValueError, "bootstrapping storage that has a log"):
                bootstrap(group.nodes["a"].storage, [])

    run(main())


def test_an_idle_single_member_rarely_wakes_but_still_serves_at_once() -> None:
    async def main() -> None:
        async with cluster("a") as group:
            raft = (await group.leader()).raft
            await asyncio.sleep(10)
            ticks = TickCounter(interval=raft.config.tick_seconds, start=100.1)
            assert raft._schedule_wakeup(ticks, 100.1) == pytest.approx(100.5)
            began = now()
            await raft.propose(b"x")
            assert now() - began < raft.config.tick_seconds

    run(main())
