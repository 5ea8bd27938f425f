"""A container's network namespace, and what is in it, as `ip` sees it."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from shoal_common.kernel import netns
from testkit.netlab import Host, Lab, namespace_prefix
from testkit.waits import WAIT_TIMEOUT
from worker.engines.containerd.interfaces import (
    connect_namespace,
    create_bridge,
    delete_bridge,
    interface_exists,
    list_routed_subnets,
)
from worker.engines.containerd.network_plan import ContainerInterface, plan_interface
from worker.interfaces import BridgeNetwork, EngineError, EngineNetwork

pytestmark = [pytest.mark.root]
FRONT = BridgeNetwork(name="front", bridge="front0", subnet="10.61.0.0/24", gateway="10.61.0.1", mtu=1450)
INNER = BridgeNetwork(
    name="inner", bridge="inner0", subnet="10.62.0.0/24", gateway="10.62.0.1", internal=True, isolated=True
)
LATER = BridgeNetwork(name="later", bridge="later0", subnet="10.63.0.0/24", gateway="10.63.0.1")


@pytest.fixture
def host() -> Iterator[Host]:
    with Lab("ifs") as lab:
        host = lab.host("h1", "10.60.0.1/24")
        with host.inside():
            for network in (FRONT, INNER, LATER):
                create_bridge(network)
            yield host


@pytest.fixture
def name() -> Iterator[str]:
    name = namespace_prefix("container")
    yield name
    netns.delete_netns(name)


def an_end(network: BridgeNetwork, number: int) -> ContainerInterface:
    return plan_interface(
        network,
        EngineNetwork(name=network.name),
        network.gateway[:-1] + "7",
        index=number,
        container_id="c" * 64,
    )


def ip(host: Host, *words: str, within: str = "") -> Any:
    return json.loads(host.run("ip", *(("-netns", within) if within else ()), "-json", "-details", *words))


def test_a_namespace_has_an_interface_on_each_network_and_one_way_out(host: Host, name: str) -> None:
    connect_namespace(name, [an_end(INNER, 0), an_end(FRONT, 1)], create_namespace=True)
    connect_namespace(name, [an_end(LATER, 2)], create_namespace=False)
    own = {one["ifname"]: one for one in ip(host, "address", within=name)}
    addresses = {
        called: [had["local"] for had in one["addr_info"] if had["family"] == "inet"]
        for called, one in own.items()
    }
    assert (
        addresses | {"lo": ["127.0.0.1"], "eth0": ["10.62.0.7"], "eth1": ["10.61.0.7"], "eth2": ["10.63.0.7"]}
        == addresses
    )
    assert (own["eth1"]["address"], own["eth1"]["mtu"]) == ("02:42:0a:3d:00:07", 1450)
    assert all("UP" in own[called]["flags"] for called in ("lo", "eth0", "eth1", "eth2"))
    ways = {
        (route["gateway"], route.get("metric", 0))
        for route in ip(host, "route", within=name)
        if route["dst"] == "default"
    }
    assert ways == {("10.61.0.1", 1), ("10.63.0.1", 2)}
    with (
        netns.enter_netns(netns.NETNS_DIR / name),
        pytest.raises(ConnectionRefusedError),
    ):  # so the host has answered
        socket.create_connection(("10.61.0.1", 9), timeout=WAIT_TIMEOUT)


def test_an_isolated_network_keeps_its_ports_apart(host: Host, name: str) -> None:
    connect_namespace(name, [an_end(INNER, 0), an_end(FRONT, 1)], create_namespace=True)
    ports = {
        one["master"]: one["linkinfo"]["info_slave_data"]["isolated"]
        for one in ip(host, "link", "show", "type", "veth")
        if "master" in one
    }
    assert ports == {"inner0": True, "front0": False}


def test_a_bridge_that_is_gone_is_said_and_nothing_has_moved_us(host: Host, name: str) -> None:
    before = netns.read_netns_inode("/proc/thread-self/ns/net")
    delete_bridge("front0")
    assert not interface_exists("front0")
    with pytest.raises(EngineError, match=r"create.*network"):
        connect_namespace(name, [an_end(FRONT, 0)], create_namespace=True)
    assert netns.read_netns_inode("/proc/thread-self/ns/net") == before
    assert "10.62.0.0/24" in list_routed_subnets()
    assert "10.61.0.0/24" not in list_routed_subnets()


def test_a_namespace_is_made_once_and_goes(name: str) -> None:
    path = netns.create_netns(name)
    assert netns.read_netns_inode(path) not in (0, netns.read_netns_inode("/proc/self/ns/net"))
    with pytest.raises(FileExistsError):
        netns.create_netns(name)
    netns.delete_netns(name)
    assert not path.exists()
    netns.delete_netns(name)  # one that is gone is fine


def test_names_are_files_that_ip_lists(name: str, host: Host) -> None:
    assert netns.create_netns(name) == Path("/run/netns") / name
    assert name in {one["name"] for one in ip(host, "netns", "list")}


def test_a_bridge_keeps_its_mac_address_when_its_ports_change(host: Host, name: str) -> None:
    """Containers cache the gateway's MAC address, and would lose DNS and egress until it expired."""
    before = ip(host, "link", "show", FRONT.bridge)[0]["address"]
    connect_namespace(name, [an_end(FRONT, 0)], create_namespace=True)
    assert ip(host, "link", "show", FRONT.bridge)[0]["address"] == before
