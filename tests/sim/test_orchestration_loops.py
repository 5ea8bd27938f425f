"""The three loops together, as a leader runs them, on a clock that the test turns and with workers that
follow a script.
"""

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import count

import pytest
from msgspec.structs import replace

from manager.allocator.controller import Allocator
from manager.loops.features import GatedProposer
from manager.loops.leader_loop import LeaderLoop
from manager.orchestrator.controller import Orchestrator
from manager.scheduler.controller import Scheduler
from manager.scheduler.explain import explain_permanent_rejections
from manager.store.store import Store
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.features import FEATURE_LEVEL, MIN_FEATURE_LEVEL
from shoal_common.api.objects import Network, Node, NodeStatus, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    IPAM,
    SECOND,
    ContainerSpec,
    IPAMConfig,
    NetworkAttachmentConfig,
    NetworkSpec,
    ReplicatedMode,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from tests.sim.virtual_time import SkippingClock

ALIVE = range(TaskState.ASSIGNED, TaskState.RUNNING + 1)


class Nodes:
    """Workers that follow their orders; a task dies when the script says so."""

    def __init__(self, store: Store, proposer: MemoryProposer) -> None:
        self._store = store
        self._proposer = proposer
        self.dies: Callable[[Task], bool] = lambda task: False

    async def run(self) -> None:
        async for snapshot in self._store.snapshots():
            changes = [change for task in snapshot.tasks.values() if (change := self._step(task)) is not None]
            if changes:
                try:
                    await self._proposer.propose(sorted(changes, key=lambda change: change.id))
                except StaleSnapshot:
                    continue

    def _step(self, task: Task) -> TaskChange | None:
        node = self._store.snapshot.nodes.get(task.node_id)
        if node is None or node.status.state is not NodeState.READY or task.state not in ALIVE:
            return None
        if task.desired_state > TaskState.COMPLETE:
            state = TaskState.SHUTDOWN
        elif task.state is TaskState.RUNNING:
            if not self.dies(task):
                return None
            state = TaskState.FAILED
        else:
            state = TaskState.READY if task.desired_state is TaskState.READY else TaskState.RUNNING
        return None if state == task.state else TaskChange(id=task.id, status=TaskStatus(state=state))


class Cloud:
    """A leader's loops on their store, and the nodes."""

    def __init__(self, *, nodes: int) -> None:
        self.clock = SkippingClock()
        self.store = Store()
        self.proposer = MemoryProposer(self.store, self.clock)
        self.nodes = Nodes(self.store, self.proposer)
        self._ids = count()
        self._size = nodes

    @asynccontextmanager
    async def leading(self) -> AsyncIterator[None]:
        """One term of a leader: loops that know nothing of those before."""
        stages = (
            Orchestrator(self.clock, lambda: f"t{next(self._ids):05}", explain_permanent_rejections),
            Allocator(),
            Scheduler(self.clock),
        )
        gated = GatedProposer(self.proposer, self.store)
        loops = [LeaderLoop(stage, self.store, gated, self.clock).run for stage in stages]
        async with background(self.nodes.run, *loops):
            yield

    async def build(self) -> None:
        await self.proposer.propose([Put(object=new_cluster())])
        for number in range(1, self._size + 1):
            node = Node(
                id=f"n{number}",
                description=NodeDescription(hostname=f"n{number}"),
                status=NodeStatus(state=NodeState.READY),
            )
            await self.proposer.propose([Put(object=node)])

    async def change_node(
        self, node_id: str, *, state: NodeState | None = None, availability: Availability | None = None
    ) -> None:
        node = self.store.snapshot.nodes[node_id]
        if state is not None:
            node = replace(node, status=NodeStatus(state=state))
        if availability is not None:
            node = replace(node, spec=replace(node.spec, availability=availability))
        await self.proposer.propose([Put(object=node, base=node.version)])

    async def change_service(self, service_id: str, spec: ServiceSpec) -> None:
        service = self.store.snapshot.services[service_id]
        changed = replace(service, spec=spec, previous_spec=service.spec, update_status=None)
        await self.proposer.propose([Put(object=changed, base=service.version)])

    def running(self, service_id: str) -> list[Task]:
        tasks = self.store.snapshot.tasks_of(service_id).values()
        return [
            task
            for task in tasks
            if task.state is TaskState.RUNNING and task.desired_state is TaskState.RUNNING
        ]


def spec_of(
    name: str, *, replicas: int, image: str = "a", networks: tuple[str, ...] = (), **fields: object
) -> ServiceSpec:
    return ServiceSpec(
        name=name,
        task_template=TaskSpec(
            container_spec=ContainerSpec(image=image),
            networks=tuple(NetworkAttachmentConfig(target=one) for one in networks),
            restart_policy=RestartPolicy(delay=1 * SECOND),
        ),
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
        **fields,
    )


async def test_a_service_comes_up_survives_a_node_and_goes() -> None:
    cloud = Cloud(nodes=3)
    await cloud.build()
    async with cloud.leading():
        await cloud.proposer.propose([Put(object=Network(id="net", spec=NetworkSpec(name="net")))])
        await cloud.proposer.propose(
            [Put(object=Service(id="s", spec=spec_of("web", replicas=6, networks=("net",))))]
        )
        await cloud.clock.advance(0.1)
        assert Counter(task.node_id for task in cloud.running("s")) == {"n1": 2, "n2": 2, "n3": 2}
        assert len({task.attachments[0].address for task in cloud.running("s")}) == 6
        await cloud.change_node("n2", state=NodeState.DOWN)
        await cloud.clock.advance(0.1)
        assert Counter(task.node_id for task in cloud.running("s")) == {"n1": 3, "n3": 3}
        await cloud.proposer.propose([Remove(kind=Kind.SERVICE, id="s")])
        await cloud.change_node("n2", state=NodeState.READY)
        await cloud.clock.advance(0.1)
        assert len(cloud.store.snapshot.tasks) == 0


async def test_a_failed_task_is_replaced_after_the_delay_also_when_the_leader_changed_meanwhile() -> None:
    cloud = Cloud(nodes=2)
    await cloud.build()
    async with cloud.leading():
        await cloud.proposer.propose([Put(object=Service(id="s", spec=spec_of("web", replicas=1)))])
        await cloud.clock.advance(0.1)
        (task,) = cloud.running("s")
        await cloud.proposer.propose([TaskChange(id=task.id, status=TaskStatus(state=TaskState.FAILED))])
        await cloud.clock.advance(0.5)
        assert cloud.running("s") == []
    async with cloud.leading():
        await cloud.clock.advance(0.6)
        assert cloud.running("s") == []
        await cloud.clock.advance(0.6)
        assert len(cloud.running("s")) == 1


async def test_a_new_leader_finds_everything_in_order_and_writes_nothing() -> None:
    cloud = Cloud(nodes=3)
    await cloud.build()
    async with cloud.leading():
        await cloud.proposer.propose([Put(object=Network(id="net", spec=NetworkSpec(name="net")))])
        for number in range(3):
            spec = spec_of(f"web{number}", replicas=4, networks=("net",))
            await cloud.proposer.propose([Put(object=Service(id=f"s{number}", spec=spec))])
        await cloud.clock.advance(100)  # until the verdicts are stored
    before = cloud.store.snapshot
    async with cloud.leading():
        await cloud.clock.advance(100)
    assert cloud.store.snapshot is before


async def test_a_node_that_joins_takes_its_part_of_services_that_want_it_to() -> None:
    cloud = Cloud(nodes=2)
    await cloud.build()
    async with cloud.leading():
        await cloud.change_node("n2", availability=Availability.DRAIN)
        service = Service(id="s", spec=spec_of("web", replicas=6), extensions=Extensions(rebalance=2))
        await cloud.proposer.propose([Put(object=service)])
        await cloud.clock.advance(1)
        assert Counter(task.node_id for task in cloud.running("s")) == {"n1": 6}
        await cloud.change_node("n2", availability=Availability.ACTIVE)
        await cloud.clock.advance(2)
        assert Counter(task.node_id for task in cloud.running("s")) == {"n1": 3, "n2": 3}
        assert cloud.store.snapshot.services["s"].rebalance is None


@pytest.mark.parametrize("rounds", [20, pytest.param(400, marks=pytest.mark.soak)], ids=["500", "10000"])
async def test_so_many_tasks_come_and_go_and_every_address_is_free_again(rounds: int) -> None:
    """A /27 has room for 29: a few addresses that were not given back would show before long."""
    cloud = Cloud(nodes=3)
    await cloud.build()
    async with cloud.leading():
        subnet = IPAM(config=(IPAMConfig(subnet="10.7.0.0/27"),))
        await cloud.proposer.propose(
            [Put(object=Network(id="net", spec=NetworkSpec(name="net", ipam=subnet)))]
        )
        spec = spec_of("web", replicas=25, networks=("net",))
        task = replace(spec.task_template, restart_policy=RestartPolicy(delay=0))
        service = Service(
            id="s", spec=replace(spec, task_template=task), extensions=Extensions(restart_backoff=0)
        )
        await cloud.proposer.propose([Put(object=service)])
        await cloud.clock.advance(0.1)
        given: set[str] = set()
        for _ in range(rounds):
            running = cloud.running("s")
            assert len(running) == 25
            addresses = {task.attachments[0].address for task in running}
            assert len(addresses) == 25
            given |= addresses
            ends = [TaskChange(id=task.id, status=TaskStatus(state=TaskState.FAILED)) for task in running]
            await cloud.proposer.propose(sorted(ends, key=lambda change: change.id))
            await cloud.clock.advance(0.1)
        assert len(given) == 28, "29 but for the service's own"
        await cloud.proposer.propose([Remove(kind=Kind.SERVICE, id="s")])
        await cloud.clock.advance(1)
        snapshot = cloud.store.snapshot
        assert list(snapshot.tasks) == []
        assert dict(snapshot.addresses("net")) == {1: 1}, "the gateway's is left"


async def test_old_state_is_left_alone_until_its_level_rises_and_then_repaired_at_once() -> None:
    async def set_level(level: int) -> None:
        cluster = cloud.store.snapshot.cluster
        await cloud.proposer.propose(
            [Put(object=replace(cluster, feature_level=level), base=cluster.version)]
        )

    cloud = Cloud(nodes=3)
    await cloud.build()
    await cloud.proposer.propose([Put(object=Service(id="s", spec=spec_of("web", replicas=3)))])
    await set_level(MIN_FEATURE_LEVEL - 1)
    before = cloud.store.snapshot
    async with cloud.leading():
        await cloud.clock.advance(5)
        assert cloud.store.snapshot is before
        await set_level(FEATURE_LEVEL)
        await cloud.clock.advance(1)
        assert len(cloud.running("s")) == 3
