"""Failover needs the node's confirmation in the store, survives a leader change, and is never silent."""

import shlex
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from manager.dispatcher.nodes import plan_absence, plan_node_updates, plan_silence
from manager.maintenance.rolling import store_operation
from manager.volumes.moves.transfer import NodeOperationError
from manager.volumes.replication.controller import POLL_INTERVAL
from manager.volumes.replication.failover import FENCE_MARGIN, fence_delay
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.commands import CancelVolumeMove, MoveVolume, ReplicateVolume, SetVolumePrimary
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.objects import JobStatus
from shoal_common.api.operations.maintenance import Maintenance, NodeReboot, Reboot, RebootPhase
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import HookRun
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Availability, Kind, TaskState
from testkit.assertions import GoldenTable, mentions
from tests.remedies.admission import status
from tests.unit.manager.volumes.replication.test_replication import MINUTE, STOPS, Swarm

GOLDEN = GoldenTable("volume_failover_messages")


class Cluster(Swarm):
    """A database on n1 with a replica on n2."""

    def __init__(self, *volumes: str) -> None:
        super().__init__(*volumes, extensions=STOPS)

    @asynccontextmanager
    async def replicated(self, take_over: int = MINUTE):
        async with self.led():
            await self.ask(ReplicateVolume, every=MINUTE, take_over=take_over, node_id="n2")
            await self.clock.advance(1)
            yield

    async def partition(self) -> None:
        await self.propose(*plan_node_updates(self.store.snapshot, {}, ["n1"], at=self.clock.wall()))
        await self.clock.advance(0)

    async def set_options(self, options: Extensions) -> None:
        service = self.store.snapshot.services["s1"]
        await self.propose(Put(object=replace(service, extensions=options), base=service.version))

    @property
    def task(self):
        return next(iter(self.store.snapshot.tasks_of("s1").values()))

    def problem(self):
        troubles = status(self.store.snapshot, at=self.clock.wall()).problems
        return next((each for each in troubles if each.ids == ("data",)), None)

    async def follow_remedies(self) -> None:
        """Execute what `status` advises, until the volume is on the node of its replica."""
        for _ in range(2):
            match shlex.split(self.problem().remediation.command):
                case ["shoal", "volume", "move", "--stop", name]:
                    await self.ask(CancelVolumeMove, name)
                case ["shoal", "volume", "set-primary", name, node]:
                    await self.ask(SetVolumePrimary, name, node_id=node)
                    break
        assert self.volume().primary_node == "n2"


async def test_volume_does_not_fail_over_from_a_node_that_was_told_to_reboot() -> None:
    cluster = Cluster()
    current = NodeReboot(node_id="n1", phase=RebootPhase.REBOOTING, availability=Availability.ACTIVE)
    operation = Maintenance(id="r1", pending=("n1",), reboot=Reboot(current=current))
    async with cluster.replicated():
        await cluster.propose(*store_operation(cluster.store.snapshot, operation))
        await cluster.partition()
        await cluster.clock.advance(300)
        assert cluster.volume().primary_node == "n1"
        assert mentions(cluster.problem().reason, "n1", "rebooted")
        await cluster.propose(*store_operation(cluster.store.snapshot, replace(operation, reboot=Reboot())))
        await cluster.clock.advance(2 * POLL_INTERVAL)
        assert cluster.volume().primary_node == "n2"


@pytest.mark.parametrize("then", ["nothing", "task deleted", "task orphaned"])
async def test_no_leader_fails_over_without_the_confirmation_of_the_node(then: str) -> None:
    cluster = Cluster()
    async with cluster.replicated():
        await cluster.set_options(Extensions())
        await cluster.confirm_fence(0)
        await cluster.partition()
        await cluster.set_options(STOPS)
        task = cluster.task
        if then == "task orphaned":
            await cluster.propose(
                TaskChange(id=task.id, status=replace(task.status, state=TaskState.ORPHANED))
            )
        elif then == "task deleted":
            successor = replace(task, id="next", version=0, node_id="", status=type(task.status)())
            await cluster.propose(Remove(kind=Kind.TASK, id=task.id), Put(object=successor))
    async with cluster.leader():
        await cluster.clock.advance(180)
        assert cluster.volume().primary_node == "n1"
        problem = cluster.problem()
        GOLDEN.check("unconfirmed fence", problem.reason)
        GOLDEN.check("unconfirmed fence: remediation", problem.remediation.text)
        await cluster.follow_remedies()


@pytest.mark.parametrize("is_shutdown", [False, True])
async def test_outage_is_not_recorded_with_a_lease_that_a_concurrent_report_removed(is_shutdown) -> None:
    cluster = Cluster()
    async with cluster.replicated():
        before = cluster.store.snapshot
        planned = (
            plan_absence(before, "n1", seconds=0.001)
            if is_shutdown
            else plan_node_updates(before, {}, ["n1"])
        )
        assert planned[0].object.status.outage.fence_timeouts
        await cluster.confirm_fence(0)
        with pytest.raises(StaleSnapshot):
            await cluster.propose(*planned)


async def test_a_new_leader_continues_the_delay_but_waits_for_the_whole_fence_timeout() -> None:
    cluster = Cluster()
    async with cluster.replicated(take_over=8 * MINUTE):
        await cluster.confirm_fence(100 * SECOND)
        await cluster.partition()
        await cluster.clock.advance(400)
    async with cluster.leader():
        await cluster.clock.advance(100)
        assert cluster.volume().primary_node == "n1"
        GOLDEN.check("failover pending", cluster.problem().reason)
        await cluster.clock.advance(2 * POLL_INTERVAL)
        assert cluster.volume().primary_node == "n2"


async def test_a_second_outage_starts_the_wait_again() -> None:
    cluster = Cluster()
    async with cluster.replicated():
        await cluster.partition()
        await cluster.clock.advance(55)
        node = cluster.store.snapshot.nodes["n1"]
        again = replace(node.status, outage=replace(node.status.outage, at=cluster.clock.wall()))
        await cluster.propose(Put(object=replace(node, status=again), base=node.version))
        await cluster.clock.advance(55)
        assert cluster.volume().primary_node == "n1"


@pytest.mark.parametrize("target", ["n2", "n3"])
async def test_a_move_does_not_delay_a_failover(target: str) -> None:
    cluster = Cluster("data", "conf")
    async with cluster.replicated():
        await cluster.ask(MoveVolume, target=target)
        await cluster.partition()
        await cluster.clock.advance(60 + POLL_INTERVAL)
        assert (cluster.volume().primary_node, cluster.volume("conf").primary_node) == ("n2", "n2")
        GOLDEN.check("move canceled by a failover", cluster.volume().last_move.error)


async def test_a_completed_hook_does_not_disable_failover() -> None:
    cluster = Cluster()
    async with cluster.replicated():
        service, task = cluster.store.snapshot.services["s1"], cluster.task
        job = replace(service, id="hook", version=0, spec=replace(service.spec, name="db.pre-start"))
        job = replace(job, extensions=Extensions(), job_status=JobStatus(), hook_run=HookRun(service_id="s1"))
        await cluster.propose(Put(object=job))
        version = cluster.store.snapshot.services["hook"].template_version
        done = replace(task.status, state=TaskState.COMPLETE, fence_timeout=0)
        hook = replace(task, id="h1", version=0, service_id="hook", template_version=version, status=done)
        await cluster.propose(Put(object=replace(hook, desired_state=TaskState.COMPLETE)))
        assert cluster.problem() is None
        await cluster.partition()
        await cluster.clock.advance(60 + POLL_INTERVAL)
        assert cluster.volume().primary_node == "n2"


@pytest.mark.parametrize("has_changed", [False, True])
async def test_a_task_assigned_just_before_the_loss_counts_only_if_its_options_are_certain(
    has_changed,
) -> None:
    cluster = Cluster()
    async with cluster.replicated():
        assigned = type(cluster.task.status)(state=TaskState.ASSIGNED)
        await cluster.propose(Put(object=replace(cluster.task, id="next", version=0, status=assigned)))
        await cluster.clock.advance(1)
        if has_changed:
            await cluster.set_options(replace(STOPS, rebalance=1))
        await cluster.partition()
        await cluster.set_options(replace(STOPS, rebalance=2))  # After the loss, this makes no difference.
        await cluster.clock.advance(60 + POLL_INTERVAL)
        assert cluster.volume().primary_node == ("n1" if has_changed else "n2")


@pytest.mark.parametrize("cause", ["not set", "overdue", "still responds", "not ready either"])
async def test_status_names_the_replica_and_the_reason_for_a_withheld_failover(cause: str) -> None:
    cluster = Cluster()
    async with cluster.replicated(take_over=0 if cause == "not set" else MINUTE):
        if cause == "overdue":
            cluster.answers = [NodeOperationError("no space left")] * 99
            await cluster.clock.advance(400)
        elif cause == "still responds":
            cluster.without_daemon.add("n1")
        elif cause == "not set":
            await cluster.ask(MoveVolume, target="n3")
        await cluster.partition()
        if cause == "not ready either":
            await cluster.lose("n2")
        await cluster.clock.advance(90)
        problem = cluster.problem()
        GOLDEN.check(f"no automatic failover: {cause}", problem.reason)
        assert mentions(problem.context, "n2")
        if cause != "not ready either":
            await cluster.follow_remedies()


@pytest.mark.parametrize("slowest", ["data", "logs"])
async def test_volumes_that_fail_over_together_wait_for_the_longest_fence_timeout(slowest) -> None:
    cluster = Cluster("data", "logs")
    async with cluster.replicated():
        await cluster.partition()
        snapshot = cluster.store.snapshot
    timeouts = {"data": MINUTE, "logs": MINUTE, "unrelated": 9 * MINUTE} | {slowest: 5 * MINUTE}
    outage = replace(snapshot.nodes["n1"].status.outage, fence_timeouts=timeouts)
    for name in ("data", "logs"):
        assert fence_delay(snapshot, snapshot.volumes[name], outage) == 5 * MINUTE + FENCE_MARGIN


async def test_delays_run_during_the_silence_but_only_a_down_node_fails_over() -> None:
    cluster = Cluster()
    async with cluster.replicated():
        await cluster.propose(*plan_silence(cluster.store.snapshot, ["n1"], at=cluster.clock.wall()))
        await cluster.clock.advance(90)
        assert cluster.volume().primary_node == "n1"
        await cluster.partition()
        await cluster.clock.advance(POLL_INTERVAL)
        assert cluster.volume().primary_node == "n2"
