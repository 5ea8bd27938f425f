"""Node liveness: missed heartbeats, announced restarts, a new leader's grace period and orphaned tasks."""

import asyncio

import pytest
from msgspec.structs import replace

from manager.diagnostics.checks.cluster.nodes import check_nodes
from manager.dispatcher.liveness import ISOLATION_GRACE, LivenessTracker
from manager.dispatcher.nodes import MAX_RESTART_GRACE, MIN_RESTART_GRACE, restart_grace_period
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import (
    SHUTDOWN_AWAY_MS,
    DescriptionChanged,
    EndpointsApplied,
    NodeHeartbeat,
    Welcome,
)
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec, DispatcherConfig, EncryptionConfig
from shoal_common.api.errors import Unavailable
from shoal_common.api.features import MIN_FEATURE_LEVEL
from shoal_common.api.node_timeouts import NODE_DOWN_AFTER_LABEL, parse_down_after
from shoal_common.api.objects import Node, NodeStatus, RaftMember
from shoal_common.api.operations.maintenance import Maintenance, Upgrade
from shoal_common.api.operations.upgrades import Package
from shoal_common.api.reports import NodeDescription, VolumeKind
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState, TaskState
from testkit.snapshots import new_cluster
from tests.unit.manager.dispatcher.sessions import HELLO, Line, Swarm, task
from tests.unit.manager.rejecting_proposer import NarrowProposer


async def test_node_is_silent_after_three_missed_heartbeats(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [_, other]:
        await swarm.pass_time(2.5, other)
        assert swarm.node_state("n1") is NodeState.READY
        await swarm.pass_time(1.0, other)
        assert (swarm.node_state("n1"), swarm.node_state("n2")) == (NodeState.DISCONNECTED, NodeState.READY)


async def test_node_that_is_too_old_is_refused_and_reported_until_it_is_upgraded(swarm: Swarm) -> None:
    def list_reported() -> list[tuple[str, ...]]:
        return [one.ids for one in check_nodes(swarm.store.snapshot) if one.code == "node_too_old"]

    async with swarm.dispatching("n2") as [other]:
        for level, reported in ((MIN_FEATURE_LEVEL - 1, [("n1",)]), (MIN_FEATURE_LEVEL, [])):
            line = Line(swarm.dispatcher, "n1")
            async with background(line.run):
                line.say(replace(HELLO, description=replace(HELLO.description, feature_level=level)))
                await swarm.pass_time(1, other)
                assert list_reported() == reported
                if reported:
                    assert (line.error.code, line.heard) == ("node_too_old", [])
                    await swarm.pass_time(120, other)
                    assert (swarm.node_state("n1"), list_reported()) == (NodeState.DOWN, reported)
        assert swarm.node_state("n1") is NodeState.READY


async def test_node_on_the_other_side_of_a_split_brain_is_not_marked_down_until_it_ends(swarm: Swarm) -> None:
    """Their tasks run there, so they must not be started here too.

    The time counts once that swarm has ended.
    """
    async with swarm.dispatching("n1", "n2") as [_, other]:
        swarm.elsewhere = {"n1": 10.0}
        await swarm.pass_time(60, other)
        assert swarm.node_state("n1") is NodeState.READY
        swarm.elsewhere = {}
        await swarm.pass_time(8, other)
        assert swarm.node_state("n1") is NodeState.READY
        await swarm.pass_time(4, other)
        assert swarm.node_state("n1") is NodeState.DOWN


async def test_simultaneous_node_timeouts_are_split_across_log_entries(swarm: Swarm) -> None:
    names = [f"m{number}" for number in range(15)]
    await swarm.put(*(Put(object=Node(id=name, status=NodeStatus(state=NodeState.READY))) for name in names))
    swarm.proposer = NarrowProposer(swarm.memory, 4)
    async with swarm.dispatching("n1") as [line]:
        await swarm.pass_time(6, line)
        assert {swarm.node_state(name) for name in names} == {NodeState.DISCONNECTED}
        assert swarm.node_state("n1") is NodeState.READY


async def test_node_update_too_large_for_a_log_entry_does_not_stop_the_dispatcher(swarm: Swarm) -> None:
    swarm.proposer = NarrowProposer(swarm.memory, 0)
    async with swarm.dispatching("n1") as [line]:
        await swarm.pass_time(6, line)
        assert not line.ended


async def test_heartbeats_are_not_written(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as lines:
        version = swarm.store.snapshot.version
        await swarm.pass_time(30, *lines)
        assert swarm.store.snapshot.version == version


async def test_node_marked_down_must_open_a_new_session(swarm: Swarm) -> None:
    """A machine that stood still has missed nothing: its connection is as it was, but its tasks have been
    given to others.
    """
    dispatcher = swarm.build()
    line, again, other = Line(dispatcher, "n1"), Line(dispatcher, "n1"), Line(dispatcher, "n2")
    async with background(dispatcher.run, line.run, again.run, other.run):
        for one in (line, other):
            one.say(HELLO)
        await swarm.pass_time(22, other)
        assert swarm.node_state("n1") is NodeState.DOWN
        line.say(NodeHeartbeat())
        await swarm.pass_time(1, other)
        assert line.ended
        assert isinstance(line.error, Unavailable)
        again.say(HELLO)
        await swarm.pass_time(1, other)
        assert swarm.node_state("n1") is NodeState.READY


async def test_new_leader_keeps_nodes_ready_during_its_grace_period(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as lines:
        await swarm.pass_time(1, *lines)
    await swarm.clock.advance(60)
    async with swarm.dispatching("n1") as [line]:
        await swarm.pass_time(4.0, line)
        assert swarm.node_state("n2") is NodeState.READY
        await swarm.pass_time(1.0, line)
        assert (swarm.node_state("n1"), swarm.node_state("n2")) == (NodeState.READY, NodeState.DISCONNECTED)


async def test_node_stays_ready_during_an_announced_restart(swarm: Swarm) -> None:
    dispatcher = swarm.build()
    line, again, other = Line(dispatcher, "n1"), Line(dispatcher, "n1"), Line(dispatcher, "n2")
    async with background(dispatcher.run, line.run, again.run, other.run):
        for one in (line, other):
            one.say(HELLO)
        line.say(NodeHeartbeat(away_ms=60_000), None)
        await swarm.pass_time(55, other)
        assert swarm.node_state("n1") is NodeState.READY
        again.say(HELLO)
        await swarm.pass_time(2, other)
        assert swarm.node_state("n1") is NodeState.READY
        await swarm.pass_time(2, other)
        assert swarm.node_state("n1") is NodeState.DISCONNECTED


async def test_announced_restart_survives_a_leader_change(
    swarm: Swarm,
) -> None:
    async with swarm.dispatching("n1", "n2") as [line, _]:
        line.say(NodeHeartbeat(away_ms=60_000), None)
        await swarm.clock.advance(0)
        assert line.ended
    async with swarm.dispatching("n2") as [other]:
        await swarm.pass_time(59, other)
        assert swarm.node_state("n1") is NodeState.READY
        await swarm.pass_time(2, other)
        assert swarm.node_state("n1") is NodeState.DOWN


async def test_announced_host_shutdown_marks_the_node_down_immediately(swarm: Swarm) -> None:
    """Its tasks are made elsewhere at once, without waiting for the host or for three heartbeats."""
    async with swarm.dispatching("n1", "n2") as [line, _]:
        line.say(NodeHeartbeat(away_ms=SHUTDOWN_AWAY_MS), None)
        await swarm.clock.advance(0)
        assert line.ended
        assert swarm.node_state("n1") is NodeState.DOWN


async def test_reconnecting_clears_an_announced_restart_for_the_next_leader(
    swarm: Swarm,
) -> None:
    async with swarm.dispatching("n1") as [line]:
        line.say(NodeHeartbeat(away_ms=60_000), None)
        await swarm.clock.advance(0)
    async with swarm.dispatching("n1") as [back]:
        await swarm.pass_time(1, back)
    async with swarm.dispatching("n2") as [other]:
        await swarm.pass_time(5, other)
        assert swarm.node_state("n1") is NodeState.DISCONNECTED


async def set_upgrading(swarm: Swarm, node_id: str) -> None:
    package = Package(version="2", build_id="new", feature_level=1, sha256="")
    operation = Maintenance(id="op", upgrade=Upgrade(package=package, attempt="a", current=node_id))
    cluster = swarm.store.snapshot.cluster
    await swarm.put(Put(object=replace(cluster, maintenance=operation), base=cluster.version))


@pytest.mark.parametrize("nodes", [("n2", "n1"), ("n2",)], ids=["same leader", "new leader"])
async def test_node_that_crashes_during_its_upgrade_stays_ready_for_the_restart_grace_period(
    swarm, monkeypatch, nodes
):
    monkeypatch.setattr("manager.dispatcher.dispatcher.MAX_RESTART_GRACE", 8)
    await set_upgrading(swarm, "n1")
    async with swarm.dispatching("n1"):
        pass
    async with swarm.dispatching(*nodes) as [other, *_]:
        await swarm.pass_time(7, other)
        assert swarm.node_state("n1") is NodeState.READY
        await swarm.pass_time(3, other)
        assert swarm.node_state("n1") is NodeState.DISCONNECTED


async def test_failure_detection_returns_to_normal_after_a_nodes_upgrade(swarm):
    await set_upgrading(swarm, "n1")
    async with swarm.dispatching("n1", "n2") as [line, other]:
        await swarm.pass_time(1, line, other)
        await set_upgrading(swarm, "")
        await swarm.pass_time(4, other)
        assert swarm.node_state("n1") is NodeState.DISCONNECTED


async def test_announced_downtime_is_capped(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [line, other]:
        line.say(NodeHeartbeat(away_ms=1 << 60), None)
        await swarm.pass_time(MAX_RESTART_GRACE + 1, other)
        assert swarm.node_state("n1") is NodeState.DOWN


async def test_restart_grace_period_has_a_minimum_and_is_longer_for_locked_managers(swarm: Swarm) -> None:
    """A daemon of an earlier version announces less, and a locked manager waits until an operator types the
    key.
    """
    await swarm.put(
        Put(object=replace(swarm.store.snapshot.nodes["n1"], member=RaftMember(addr="n1:2377")), base=1)
    )
    for is_locked, wait_for_manager in ((False, MIN_RESTART_GRACE), (True, MAX_RESTART_GRACE)):
        spec = ClusterSpec(encryption_config=EncryptionConfig(auto_lock_managers=is_locked))
        snapshot = replace(swarm.store.snapshot, cluster=new_cluster(spec=spec))
        assert restart_grace_period(snapshot, "n1", announced_downtime_ms=30_000) == wait_for_manager
        assert restart_grace_period(snapshot, "n2", announced_downtime_ms=30_000) == MIN_RESTART_GRACE
        assert (
            restart_grace_period(snapshot, "n1", announced_downtime_ms=SHUTDOWN_AWAY_MS)
            == SHUTDOWN_AWAY_MS / 1000
        )


async def test_a_plain_volume_is_written_only_once_another_node_has_options_for_it(swarm: Swarm) -> None:
    def describe(**volumes: VolumeKind) -> DescriptionChanged:
        return DescriptionChanged(description=NodeDescription(named_volumes=volumes))

    async with swarm.dispatching("n1", "n2") as [first, second]:
        first.say(describe(uploads=VolumeKind.PLAIN, cache=VolumeKind.PLAIN))
        await swarm.clock.advance(0.1)
        assert swarm.store.snapshot.nodes["n1"].description.named_volumes == {}
        second.say(describe(uploads=VolumeKind.SHARED))
        await swarm.clock.advance(0.5)
        assert swarm.store.snapshot.nodes["n1"].description.named_volumes == {"uploads": VolumeKind.PLAIN}


async def test_a_changed_description_is_written_once(swarm: Swarm) -> None:
    async with swarm.dispatching("n1") as [line]:
        line.say(DescriptionChanged(description=NodeDescription(hostname="renamed")))
        await swarm.clock.advance(0.1)
        assert swarm.store.snapshot.nodes["n1"].description.hostname == "renamed"
        version = swarm.store.snapshot.version
        await swarm.pass_time(2, line)
        assert swarm.store.snapshot.version == version


async def test_tasks_of_a_node_that_stays_down_are_orphaned(swarm: Swarm) -> None:
    await swarm.put(task("t1"))
    down = replace(swarm.store.snapshot.nodes["n1"], status=NodeStatus(state=NodeState.DOWN))
    await swarm.put(Put(object=down, base=1))
    dispatcher = swarm.build(orphaned_after=30.0)
    async with background(dispatcher.run):
        await swarm.clock.advance(28.0)
        assert swarm.store.snapshot.tasks["t1"].state is TaskState.ASSIGNED
        await swarm.clock.advance(4.0)
        assert swarm.store.snapshot.tasks["t1"].state is TaskState.ORPHANED


async def test_heartbeat_period_change_forces_a_new_session(swarm: Swarm) -> None:
    async with swarm.dispatching("n1") as [line]:
        cluster = swarm.store.snapshot.cluster
        assert cluster is not None
        spec = ClusterSpec(dispatcher=DispatcherConfig(heartbeat_period=5_000_000_000))
        await swarm.put(Put(object=replace(cluster, spec=spec), base=cluster.version))
        await swarm.pass_time(1.5, line)
        assert isinstance(line.error, Unavailable)
    async with swarm.dispatching("n1") as [line]:
        assert line.pop_usage(Welcome)[0].heartbeat_ms == 5000


async def test_leaders_own_node_stays_ready_without_heartbeats(swarm: Swarm) -> None:
    dispatcher = swarm.build(me="n1")
    own, line = Line(dispatcher, "n1"), Line(dispatcher, "n2")
    async with background(dispatcher.run, own.run, line.run):
        own.say(HELLO)
        line.say(HELLO)
        await swarm.pass_time(60, line)
        assert swarm.node_state("n1") is NodeState.READY


async def test_isolated_leader_waits_longer_before_marking_nodes_silent(
    swarm: Swarm,
) -> None:
    """Two nodes do not die within the same heartbeat; a leader's firewall that is reloaded silences both."""
    dispatcher = swarm.build(me="m1")
    lines = [Line(dispatcher, name) for name in ("n1", "n2")]
    async with background(dispatcher.run, *(line.run for line in lines)):
        for line in lines:
            line.say(HELLO)
        await swarm.pass_time(1, lines[0])
        await swarm.clock.advance(3 + ISOLATION_GRACE - 1.5)
        assert {swarm.node_state("n1"), swarm.node_state("n2")} == {NodeState.READY}
        await swarm.clock.advance(3)
        assert {swarm.node_state("n1"), swarm.node_state("n2")} == {NodeState.DISCONNECTED}


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        ({}, 20),
        ({"spec": ClusterSpec(labels={NODE_DOWN_AFTER_LABEL: "1m5s"})}, 65),
        ({"spec": ClusterSpec(labels={NODE_DOWN_AFTER_LABEL: "1s"})}, 3),
        ({"spec": ClusterSpec(dispatcher=DispatcherConfig(heartbeat_period=10 * SECOND))}, 30),
    ],
)
async def test_node_is_down_after_the_longer_of_the_two_timeouts(swarm, fields, seconds):
    cluster = swarm.store.snapshot.cluster
    await swarm.put(Put(object=replace(cluster, **fields), base=cluster.version))
    async with swarm.dispatching("n1", "n2") as [_, other]:
        await swarm.pass_time(seconds - 0.5, other)
        assert swarm.node_state("n1") is not NodeState.DOWN
        await swarm.pass_time(1.5, other)
        assert swarm.node_state("n1") is NodeState.DOWN


@pytest.mark.parametrize("text", ["0s", "-5s", "20", "soon", "25h", "1e9s", "9" * 5000 + "s"], ids=range(7))
def test_invalid_timeout_is_rejected(text):
    with pytest.raises(ValueError, match=NODE_DOWN_AFTER_LABEL):
        parse_down_after({NODE_DOWN_AFTER_LABEL: text})


async def test_one_heartbeat_makes_a_silent_node_ready(swarm):
    async with swarm.dispatching("n1", "n2") as [line, other]:
        for _ in range(2):
            await swarm.pass_time(18, other)
            assert swarm.node_state("n1") is NodeState.DISCONNECTED
            await swarm.pass_time(0.5, line, other)
            assert (swarm.node_state("n1"), line.ended) == (NodeState.READY, False)


async def test_grace_periods_do_not_add_to_the_timeout(swarm):
    """The leader is both new and isolated."""
    async with swarm.dispatching("n1", "n2"):
        pass
    async with swarm.dispatching():
        await swarm.pass_time(19.5)
        assert swarm.node_state("n1") is NodeState.DISCONNECTED
        await swarm.pass_time(1.5)
        assert swarm.node_state("n1") is NodeState.DOWN


async def test_silent_node_keeps_its_remaining_time_after_a_stall_of_the_leader(swarm):
    async with swarm.dispatching("n1", "n2") as [_, other]:
        await swarm.pass_time(5, other)
        swarm.clock.stall(30)
        await swarm.pass_time(12, other)
        assert swarm.node_state("n1") is NodeState.DISCONNECTED
        await swarm.pass_time(5, other)
        assert swarm.node_state("n1") is NodeState.DOWN


def test_stall_of_the_leader_is_not_held_against_a_node():
    liveness = LivenessTracker(timeout=3)
    liveness.record_heartbeat("n1", at=0)
    liveness.discount_stall(30, at=35)
    assert liveness.get_time_away("n1", at=36) == 6


async def test_endpoint_updates_settle_without_a_silent_node(swarm):
    async with swarm.dispatching("n1", "n2") as [line, other]:
        line.say(None)
        await swarm.pass_time(1, other)
        await swarm.put(task("t1", "n2"))
        settled = asyncio.create_task(swarm.dispatcher.wait_settled(swarm.store.snapshot.version))
        other.say(EndpointsApplied(version=swarm.store.snapshot.version))
        await swarm.pass_time(1, other)
        assert not settled.done()
        await swarm.pass_time(2, other)
        assert settled.done()


@pytest.mark.parametrize(("elected_at", "silent_at"), [(1, 3), (60, 61.5)])
def test_silence_of_the_previous_leader_includes_the_election(elected_at, silent_at):
    liveness, nodes = LivenessTracker(timeout=3), ["m1", "w1"]
    liveness.record_predecessor("m1", 0, at=elected_at)
    assert liveness.find_expired(nodes, at=elected_at) == []
    assert liveness.find_expired(nodes, at=silent_at - 0.1) == []
    assert liveness.find_expired(nodes, at=silent_at) == ["m1"]
    assert liveness.get_time_away("m1", at=silent_at) == silent_at - elected_at
