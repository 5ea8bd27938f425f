"""Scaling by load beside the other loops of leaders that are killed, while nodes fail and users update: never
outside the limits, and in calm weather as many tasks as the load takes.
"""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from manager.dispatcher.usages import UsageCache
from manager.load.autoscaler.controller import Autoscaler
from manager.loops.leader_loop import LeaderLoop
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import NodeUsage, TaskUsage
from shoal_common.api.changes import Put
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, ContainerSpec, UpdateConfig, replica_count
from shoal_common.api.states import NodeState
from tests.sim.test_orchestration_loops import Cloud, spec_of
from tests.soak import seeds

WISH = Autoscale(min=2, max=9, cpu=50, up_after=3 * SECOND, down_after=10 * SECOND)


class LoadedCloud(Cloud):
    """Its service has a load in hundredths of a processor, which the tasks that run share."""

    def __init__(self, *, nodes: int) -> None:
        super().__init__(nodes=nodes)
        self.load = 0.0
        self.silent: set[str] = set()
        """Nodes that do not say what they use."""
        self.numbers: list[int] = []

    @property
    def replicas(self) -> int:
        return replica_count(self.store.snapshot.services["s"].spec)

    @asynccontextmanager
    async def scaling(self) -> AsyncIterator[None]:
        """One term of a leader: it has heard nothing yet."""
        usages = UsageCache()

        async def measure() -> None:
            while True:
                await self.clock.sleep(5)
                running = self.running("s")
                for node_id in sorted({task.node_id for task in running} - self.silent):
                    share = round(self.load * 1e7 / len(running))
                    tasks = tuple(TaskUsage(task.id, share, 0) for task in running if task.node_id == node_id)
                    usages.record(
                        node_id,
                        NodeUsage(nano_cpus=0, memory_bytes=0, tasks=tasks),
                        now=self.clock.monotonic(),
                    )

        async def watch() -> None:
            async for snapshot in self.store.snapshots():
                if "s" in snapshot.services:
                    self.numbers.append(replica_count(snapshot.services["s"].spec))

        autoscaler = LeaderLoop(Autoscaler(self.clock, usages), self.store, self.proposer, self.clock)
        async with self.leading(), background(measure, watch, autoscaler.run):
            yield


async def loaded(*, nodes: int) -> LoadedCloud:
    cloud = LoadedCloud(nodes=nodes)
    await cloud.build()
    update = UpdateConfig(parallelism=2, monitor=SECOND, failure_action="continue")
    spec = spec_of("web", replicas=2, update_config=update)
    await cloud.proposer.propose(
        [Put(object=Service(id="s", spec=spec, extensions=Extensions(autoscale=WISH)))]
    )
    return cloud


async def test_each_new_leader_begins_its_windows_anew_and_changes_nothing_that_is_right() -> None:
    cloud = await loaded(nodes=3)
    async with cloud.scaling():
        cloud.load = 240
        await cloud.clock.advance(30)
        assert (cloud.replicas, len(cloud.running("s"))) == (5, 5)
        await cloud.clock.advance(100)  # until the verdict is stored
    before = cloud.store.snapshot
    async with cloud.scaling():
        await cloud.clock.advance(60)
    assert cloud.store.snapshot is before
    cloud.load = 0
    for _ in range(5):
        async with cloud.scaling():
            await cloud.clock.advance(9)
    assert cloud.store.snapshot is before, "no leader saw the load gone for long enough"


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4, quick=3))
async def test_whatever_fails_the_limits_hold_and_calm_weather_settles_it(seed: int) -> None:
    rng = random.Random(seed)
    cloud = await loaded(nodes=4)
    for _ in range(6):
        async with cloud.scaling():
            for _ in range(5):
                await _upset(cloud, rng)
                await cloud.clock.advance(rng.random() * 8)
    cloud.nodes.dies, cloud.silent, cloud.load = lambda task: False, set(), (180.0, 700.0, 0.0)[seed % 3]
    async with cloud.scaling():
        for node_id in sorted(cloud.store.snapshot.nodes):
            await cloud.change_node(node_id, state=NodeState.READY)
        await cloud.clock.advance(120)
        assert cloud.replicas == len(cloud.running("s")) == {0.0: 2, 180.0: 4, 700.0: 9}[cloud.load]
        settled = cloud.store.snapshot
        await cloud.clock.advance(60)
        assert cloud.store.snapshot is settled
    assert set(cloud.numbers) <= set(range(WISH.min, WISH.max + 1))


async def _upset(cloud: LoadedCloud, rng: random.Random) -> None:
    node_id = f"n{rng.randint(1, 4)}"
    match rng.randrange(6):
        case 0:
            await cloud.change_node(node_id, state=NodeState.DOWN)
        case 1:
            await cloud.change_node(node_id, state=NodeState.READY)
        case 2:
            cloud.silent ^= {node_id}
        case 3:
            doomed = rng.random() / 3
            cloud.nodes.dies = lambda task: random.Random(task.id).random() < doomed
        case 4:
            spec = cloud.store.snapshot.services["s"].spec
            task = replace(spec.task_template, container_spec=ContainerSpec(image=f"i{rng.random()}"))
            try:
                await cloud.change_service("s", replace(spec, task_template=task))
            except StaleSnapshot:
                return
        case _:
            cloud.load = rng.choice((0, 50, 200, 400, 2000))
