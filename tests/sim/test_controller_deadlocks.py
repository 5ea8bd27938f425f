"""The loops of a leader never wait for one another for ever, in any state and with little room.

Updates, scaling by load, rebalancing, drains that start first and start order each hold still for some of the
others. Here they all are at work at once, on nodes without room for all tasks. Once users and failures leave
them alone, what serves is of the newest template, and the number of tasks follows the load.
"""

import random

import pytest
from msgspec.structs import replace

from shoal_common.api.changes import Put
from shoal_common.api.errors import StaleSnapshot
from shoal_common.api.objects import Rebalance, Service
from shoal_common.api.reports import NodeDescription
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    Reservations,
    Resources,
    ServiceSpec,
    UpdateConfig,
    replica_count,
)
from shoal_common.api.states import Availability, NodeState
from tests.sim.test_autoscaling_loops import WISH, LoadedCloud
from tests.sim.test_orchestration_loops import spec_of
from tests.soak import seeds

ROOM = 3
"""Tasks of a node."""
STOP_FIRST = UpdateConfig(parallelism=1, monitor=SECOND)


def with_room_for_one(spec: ServiceSpec, image: str, config: UpdateConfig) -> ServiceSpec:
    resources = Resources(reservations=Reservations(memory_bytes=1 << 30))
    task = replace(spec.task_template, container_spec=ContainerSpec(image=image), resources=resources)
    return replace(spec, task_template=task, update_config=config)


async def crowded(*, nodes: int) -> LoadedCloud:
    """A service `s` that is scaled by its load, and `app`, which depends on it."""
    cloud = LoadedCloud(nodes=nodes)
    await cloud.build()
    for node in cloud.store.snapshot.nodes.values():
        description = NodeDescription(hostname=node.id, resources=Reservations(memory_bytes=ROOM << 30))
        await cloud.proposer.propose([Put(object=replace(node, description=description), base=node.version)])
    depends = Extensions(depends_on=(Dependency(service="web", condition="service_healthy"),), rebalance=1)
    for service_id, name, replicas, extensions in (
        ("s", "web", 2, Extensions(autoscale=WISH, rebalance=1)),
        ("app", "app", 3, depends),
    ):
        spec = with_room_for_one(spec_of(name, replicas=replicas), "first", STOP_FIRST)
        await cloud.proposer.propose([Put(object=Service(id=service_id, spec=spec, extensions=extensions))])
    return cloud


async def update(cloud: LoadedCloud, service_id: str, image: str, config: UpdateConfig) -> None:
    await cloud.change_service(
        service_id, with_room_for_one(cloud.store.snapshot.services[service_id].spec, image, config)
    )


def images(cloud: LoadedCloud, service_id: str) -> set[str]:
    found = set()
    for task in cloud.running(service_id):
        container = cloud.store.snapshot.template_of(task).spec.container_spec
        found.add("" if container is None else container.image)
    return found


async def test_an_update_without_room_for_all_tasks_reaches_those_that_serve_and_scaling_goes_on() -> None:
    cloud = await crowded(nodes=2)
    async with cloud.scaling():
        cloud.load = 400
        await cloud.clock.advance(60)
        assert (cloud.replicas, len(cloud.running("s"))) == (8, 3), "and three of the other service"
        await update(cloud, "s", "second", STOP_FIRST)
        await cloud.clock.advance(60)
        assert images(cloud, "s") == {"second"}
        cloud.load = 40
        await cloud.clock.advance(60)
        assert (cloud.replicas, len(cloud.running("s"))) == (2, 2)
        status = cloud.store.snapshot.services["s"].update_status
        assert status is not None
        assert status.state.value == "completed"


async def test_tasks_that_wait_for_a_service_leave_it_the_room_that_it_lacks() -> None:
    """Those of `app` are prepared first, and fill the node.

    They wait for `web`, which would wait for their room.
    """
    cloud = await crowded(nodes=1)
    async with cloud.scaling():
        await cloud.clock.advance(30)
        assert (len(cloud.running("s")), len(cloud.running("app"))) == (2, 1)


async def test_an_update_on_full_nodes_loses_no_place_to_tasks_that_wait() -> None:
    cloud = await crowded(nodes=1)
    async with cloud.scaling():
        await cloud.proposer.propose(
            [
                Put(
                    object=Service(
                        id="late", spec=with_room_for_one(spec_of("late", replicas=2), "a", STOP_FIRST)
                    )
                )
            ]
        )
        await cloud.clock.advance(30)
        before = {service_id: len(cloud.running(service_id)) for service_id in ("s", "app", "late")}
        assert sum(before.values()) == ROOM
        await update(cloud, "s", "second", STOP_FIRST)
        await cloud.clock.advance(30)
        assert {service_id: len(cloud.running(service_id)) for service_id in before} == before
        assert images(cloud, "s") == {"second"}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10, quick=3))
async def test_something_always_goes_on(seed: int) -> None:
    rng = random.Random(seed)
    cloud = await crowded(nodes=3)
    for term in range(3):
        async with cloud.scaling():
            for step in range(8):
                await _upset(cloud, rng, f"{term}.{step}")
                await cloud.clock.advance(rng.random() * 12)
    cloud.nodes.dies = lambda task: False
    cloud.load = rng.choice((0, 150, 900))
    async with cloud.scaling():
        for node_id in sorted(cloud.store.snapshot.nodes):
            await cloud.change_node(node_id, state=NodeState.READY, availability=Availability.ACTIVE)
        for service_id in ("s", "app"):
            await update(cloud, service_id, "last", STOP_FIRST)
            await _ask_to_rebalance(cloud, service_id)
        await cloud.clock.advance(240)
        assert cloud.replicas == {0: 2, 150: 3, 900: 9}[round(cloud.load)]
        assert len(cloud.running("s")) + len(cloud.running("app")) == min(3 * ROOM, cloud.replicas + 3)
        if cloud.replicas + 3 > 3 * ROOM:
            return  # where two services change and lack room, one may get a place that the other had
        for service_id in ("s", "app"):
            assert images(cloud, service_id) == {"last"}
            assert cloud.store.snapshot.services[service_id].rebalance is None


async def _ask_to_rebalance(cloud: LoadedCloud, service_id: str) -> None:
    service = cloud.store.snapshot.services[service_id]
    request = Rebalance(parallelism=2, moves_left=replica_count(service.spec))
    await cloud.proposer.propose([Put(object=replace(service, rebalance=request), base=service.version)])


async def _upset(cloud: LoadedCloud, rng: random.Random, image: str) -> None:
    node_id, service_id = f"n{rng.randint(1, 3)}", rng.choice(("s", "app"))
    try:
        match rng.randrange(7):
            case 0:
                await cloud.change_node(node_id, state=rng.choice((NodeState.DOWN, NodeState.READY)))
            case 1:
                node = cloud.store.snapshot.nodes[node_id]
                spec = replace(
                    node.spec, labels={"io.shoal.drain-order": "start-first"}, availability=Availability.DRAIN
                )
                await cloud.proposer.propose([Put(object=replace(node, spec=spec), base=node.version)])
            case 2:
                await cloud.change_node(node_id, availability=Availability.ACTIVE)
            case 3:
                await _ask_to_rebalance(cloud, service_id)
            case 4:
                doomed = rng.random() / 3
                cloud.nodes.dies = lambda task: random.Random(task.id).random() < doomed
            case 5:
                cloud.load = rng.choice((0, 150, 400, 900))
            case _:
                order, action = (
                    rng.choice(("stop-first", "start-first")),
                    rng.choice(("pause", "continue", "rollback")),
                )
                config = UpdateConfig(
                    parallelism=rng.randint(0, 2), order=order, failure_action=action, monitor=SECOND
                )
                await update(cloud, service_id, image, config)
    except StaleSnapshot:
        return
