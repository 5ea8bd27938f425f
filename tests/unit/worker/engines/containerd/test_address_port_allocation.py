"""An address or a port has one container, and what a full disk left of a claim does not block others."""

import asyncio
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.api.specs import PortConfig
from testkit.assertions import raises_code
from worker.engines.containerd.host_ports import HostPortAllocator
from worker.engines.containerd.ipam import AddressAllocator
from worker.interfaces import BridgeNetwork, EngineError

NETWORK = BridgeNetwork(name="web", bridge="b0", subnet="10.1.0.0/24", gateway="10.1.0.1")
HTTP = PortConfig(protocol="tcp", target_port=80, published_port=8080)


@contextmanager
def full_disk() -> Iterator[None]:
    _, hard = limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def test_an_address_without_room_to_note_it_is_free(tmp_path: Path) -> None:
    (tmp_path / "web" / "addresses").mkdir(parents=True)
    with full_disk(), pytest.raises(EngineError, match=r"10\.1\.0\.2"):
        AddressAllocator(tmp_path).allocate(NETWORK, "", "c1")
    assert AddressAllocator(tmp_path).allocate(NETWORK, "10.1.0.2", "c1") == "10.1.0.2"


def test_half_a_claim_of_an_address_is_nobodys(tmp_path: Path) -> None:
    (tmp_path / "web" / "addresses").mkdir(parents=True)
    (tmp_path / "web" / "addresses" / "10.1.0.2").touch()
    addresses = AddressAllocator(tmp_path)
    assert addresses.list_containers() == frozenset()
    assert addresses.allocate(NETWORK, "10.1.0.2", "c1") == "10.1.0.2"


async def test_an_address_is_waited_for_while_its_container_is_removed(tmp_path: Path) -> None:
    (tmp_path / "web" / "addresses").mkdir(parents=True)
    addresses, clock = AddressAllocator(tmp_path), ManualClock()
    addresses.allocate(NETWORK, "10.1.0.2", "c1")
    after = [
        asyncio.ensure_future(addresses.allocate_when_free(NETWORK, "10.1.0.2", one, clock))
        for one in ("c2", "c3")
    ]
    await clock.advance(1)
    addresses.release("c1", NETWORK.name)
    await clock.advance(1)
    assert await after[0] == "10.1.0.2"
    await clock.advance(60)
    with raises_code(EngineError, "address_in_use"):
        await after[1]


def test_a_port_without_room_to_note_it_is_free(tmp_path: Path) -> None:
    ports = HostPortAllocator(tmp_path / "ports")
    with full_disk(), raises_code(EngineError, "state_write_failed"):
        ports.allocate("c1", "10.1.0.2", [HTTP])
    ports.allocate("c1", "10.1.0.2", [HTTP])
    with pytest.raises(EngineError, match=r"0\.0\.0\.0:8080 failed: port is already allocated"):
        ports.allocate("c2", "10.1.0.3", [HTTP])


def test_a_port_that_the_node_chose_is_known_with_its_address(tmp_path: Path) -> None:
    ports = HostPortAllocator(tmp_path)
    ports.allocate("c1", "10.1.0.2", [PortConfig(protocol="tcp", target_port=80, host_ip="127.0.0.1")])
    (port,), (told,) = ports.list_bindings("c1"), ports.list_published("c1")
    assert (port.published_port > 0, port.host_ip, told.host_ip) == (True, "127.0.0.1", "")


def test_half_a_claim_of_a_port_is_nobodys(tmp_path: Path) -> None:
    ports = HostPortAllocator(tmp_path)
    (tmp_path / "tcp-8080").touch()
    assert ports.list_all() == []
    ports.allocate("c1", "10.1.0.2", [HTTP])
    assert [one.container_id for one in ports.list_all()] == ["c1"]


def test_a_start_that_was_cut_off_is_not_in_the_way_of_the_next(tmp_path: Path) -> None:
    ports = HostPortAllocator(tmp_path)
    ports.allocate("c1", "10.1.0.2", [HTTP])
    ports.allocate("c1", "10.1.0.2", [HTTP])
    assert len(ports.list_all()) == 1


def test_each_address_of_the_host_has_ports_of_its_own(tmp_path: Path) -> None:
    ports = HostPortAllocator(tmp_path)
    inner, outer = (
        PortConfig(protocol="tcp", target_port=80, published_port=80, host_ip=one)
        for one in ("10.0.0.1", "192.0.2.1")
    )
    ports.allocate("c1", "10.1.0.2", [inner])
    ports.allocate("c2", "10.1.0.3", [outer])
    for wanted in (outer, PortConfig(protocol="tcp", target_port=80, published_port=80)):
        with raises_code(EngineError, "port_conflict"):
            ports.allocate("c3", "10.1.0.4", [wanted])
    assert (ports.release("c1"), ports.release("c1")) == (True, False)
    assert [one.host_ip for one in ports.list_all()] == ["192.0.2.1"]
