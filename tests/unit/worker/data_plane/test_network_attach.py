"""A running container is brought onto the networks that its task is on."""

from collections.abc import Collection

from testkit.fakes.memory_networks import MemoryNetworks
from worker.data_plane.bridges import BridgeManager
from worker.interfaces import BridgeNetwork, ContainerState, EngineNetwork

APP = EngineNetwork(name="shoal-app", address="10.0.5.4", mac="02:42:0a:00:05:04")


class FakeInterfaces:
    """Notes what it was asked for."""

    def __init__(self) -> None:
        self.removed: list[str] = []
        self.derived: list[str] = []

    async def remove_interfaces(self, pid: int, addresses: Collection[str]) -> None:
        self.removed += sorted(addresses)

    async def set_derived_macs(self, pid: int, addresses: Collection[str]) -> None:
        self.derived += sorted(addresses)


async def engine_with(*names: str) -> MemoryNetworks:
    engine = MemoryNetworks()
    for name in names:
        await engine.create_network(BridgeNetwork(name=name, bridge=name[:15]))
    return engine


async def test_a_task_of_a_swarm_that_is_no_more_keeps_its_address_on_our_bridge() -> None:
    engine, interfaces = await engine_with("shoal-app"), FakeInterfaces()
    container = ContainerState(
        id="c1", running=True, pid=7, addresses={"app": "10.0.5.4", "ingress": "10.0.0.6"}
    )
    there = await BridgeManager(engine, interfaces).connect_container(container, [APP])
    assert there.addresses == {"shoal-app": "10.0.5.4"}
    assert interfaces.removed == ["10.0.0.6", "10.0.5.4"]
    assert interfaces.derived == ["10.0.5.4"]
    assert engine.connected == {"c1": ["shoal-app", "-app", "-ingress"]}


async def test_one_that_somebody_disconnected_comes_back_and_keeps_its_other_networks() -> None:
    engine, interfaces = await engine_with("shoal-app", "shoal_gw"), FakeInterfaces()
    container = ContainerState(id="c1", running=True, pid=7, addresses={"shoal_gw": "172.18.0.2"})
    there = await BridgeManager(engine, interfaces).connect_container(
        container, [EngineNetwork(name="shoal_gw"), APP]
    )
    assert there.addresses == {"shoal_gw": "172.18.0.2", "shoal-app": "10.0.5.4"}
    assert interfaces.removed == []


async def test_one_that_is_where_it_should_be_is_not_touched() -> None:
    engine = await engine_with("shoal-app")
    container = ContainerState(id="c1", running=True, pid=7, addresses={"shoal-app": "10.0.5.4"})
    assert await BridgeManager(engine, FakeInterfaces()).connect_container(container, [APP]) is container
    assert engine.connected == {}
