"""The promises of the engine's networks, kept by the fake and by dockerd alike."""

from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from testkit.fakes.memory_networks import MemoryNetworks
from testkit.netlab import Lab
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.networks import DockerNetworks
from worker.interfaces import BridgeNetwork, EngineError, EngineNetworks, EngineUnavailable

WANTED = BridgeNetwork(
    name="shoal-contract",
    bridge="sb-contract",
    subnet="10.50.1.0/24",
    gateway="10.50.1.1",
    mtu=1400,
    labels={"shoal.network": "contract"},
    internal=True,
)


@contextmanager
def networks_of(socket: Path) -> Iterator[DockerNetworks]:
    with closing(EngineClient(parse_engine_address(f"unix://{socket}"))) as link:
        yield DockerNetworks(link)


@pytest.fixture(params=["memory", pytest.param("dockerd", marks=[pytest.mark.root, pytest.mark.engine])])
async def networks(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[EngineNetworks]:
    if request.param == "memory":
        yield MemoryNetworks()
        return
    with Lab("contract") as lab:
        engine = lab.host("one", "10.99.0.1/24").engine(tmp_path / "engine")
        with networks_of(engine.socket) as docker:
            yield docker


async def test_a_network_is_there_as_wanted_listed_by_its_label_and_gone_when_removed(
    networks: EngineNetworks,
) -> None:
    assert await networks.create_network(WANTED) == WANTED
    assert await networks.create_network(BridgeNetwork(name=WANTED.name, bridge="other")) == WANTED, (
        "one that is there is taken as it is"
    )
    plain = await networks.create_network(BridgeNetwork(name="plain", bridge="plain", isolated=True))
    assert plain.isolated
    assert plain.subnet, "the engine chose one"
    assert plain.gateway
    assert list(await networks.list_networks("shoal.network")) == [WANTED]
    assert await networks.remove_network(WANTED.name)
    assert await networks.remove_network(WANTED.name), "one that is gone is fine"
    assert list(await networks.list_networks("shoal.network")) == []


@pytest.mark.root
@pytest.mark.engine
async def test_dockerd_says_why_it_refuses_and_that_it_is_gone(tmp_path: Path) -> None:
    with Lab("contract") as lab:
        engine = lab.host("one", "10.99.0.1/24").engine(tmp_path / "engine")
        with networks_of(engine.socket) as docker:
            await docker.create_network(WANTED)
            with pytest.raises(EngineError, match=r"(?i)overlap"):
                await docker.create_network(
                    BridgeNetwork(name="again", bridge="again", subnet=WANTED.subnet, gateway=WANTED.gateway)
                )
            engine.import_image()
            engine.docker("run", "-d", "--network", WANTED.name, "shoal-lab", "sleep", "100")
            assert not await docker.remove_network(WANTED.name), "a container is on it"
            engine.docker("rm", "-f", engine.docker("ps", "-q"))
            engine.stop()
            with pytest.raises(EngineUnavailable):
                await docker.list_networks("shoal.network")
