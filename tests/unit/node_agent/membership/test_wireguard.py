"""A node knows its managers outside of the tunnel too, as that is the way back into it."""

from ipaddress import IPv4Network
from random import Random

from node_agent.membership import wireguard_join
from node_agent.membership.wireguard import (
    RECONNECT_INTERVAL,
    MeshReconnector,
    external_manager_hosts,
    find_manager_endpoint,
)
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import WireGuardAssignment
from shoal_common.api.errors import FailedPrecondition, Unavailable
from shoal_common.api.network.wireguard import WireGuardStatus
from testkit.assertions import raises_code
from tests.unit.worker.data_plane.wireguard.swarms import at_home, node
from tests.unit.worker.data_plane.wireguard.test_tunnel import SETTINGS, Host, opened

FIRST = node(1, "[2001:db8::1]:51820", "203.0.113.1:51820", relays=True)
SECOND = node(2, "203.0.113.2:4711", relays=True)
PEERS = (at_home(3), node(4, "203.0.113.4:51820"), FIRST, SECOND)


def test_the_port_that_is_closed_is_that_of_the_manager_that_answers() -> None:
    assert find_manager_endpoint("203.0.113.2:2377", PEERS) == "203.0.113.2:4711"
    assert find_manager_endpoint("shoal.example.org:2377", PEERS) == "[2001:db8::1]:51820"
    assert find_manager_endpoint("203.0.113.9:2377", ()) == "203.0.113.9:7946"


def test_managers_in_the_tunnel_are_known_by_their_first_endpoints() -> None:
    managers = (ManagerAddr(node_id="n1", addr="10.9.0.1:2377"),)
    assert external_manager_hosts(managers, PEERS) == [
        "10.9.0.1",
        "2001:db8::1",
        "203.0.113.2",
    ]


async def test_managers_that_do_not_answer_for_a_moment_are_asked_again_soon() -> None:
    """A single manager restarts when its own address changes, as while the swarm leaves its tunnel."""
    host, manager = Host(), ManagerAddr(node_id="n1", addr="203.0.113.1:2377")
    begun, asked = host.clock.monotonic(), list[float]()
    found = list[WireGuardAssignment]()

    async def ask(address: str, end: WireGuardStatus) -> WireGuardAssignment:
        assert (address, end.private_endpoints) == (manager.addr, ("192.168.1.10:51820",))
        asked.append(host.clock.monotonic() - begun)
        if len(asked) < 3:
            raise Unavailable("connection refused")
        return WireGuardAssignment(subnet="", managers=(manager,))

    way_back = MeshReconnector(
        await opened(host),
        SETTINGS,
        has_session=lambda: False,
        managers=lambda: [manager],
        on_assignment=found.append,
        fetch_assignment=ask,
        clock=host.clock,
        rng=Random(1),
    )
    async with background(way_back.run):
        await host.clock.advance(RECONNECT_INTERVAL)
    assert asked[-1] < RECONNECT_INTERVAL
    assert found == [WireGuardAssignment(subnet="", managers=(manager,))]


def test_mesh_subnet_is_the_only_free_one(monkeypatch):
    free = IPv4Network("10.0.0.0/20")
    routes = [str(route) for route in IPv4Network("10.0.0.0/8").address_exclude(free)]
    monkeypatch.setattr(wireguard_join, "read_routed_networks", lambda: routes)
    assert wireguard_join.choose_mesh_subnet("") == str(free)


def test_mesh_subnet_selection_fails_if_host_routes_cover_the_pool(monkeypatch):
    monkeypatch.setattr(wireguard_join, "read_routed_networks", lambda: ["10.0.0.0/9", "10.128.0.0/9"])
    with raises_code(FailedPrecondition, "address_pool_exhausted") as caught:
        wireguard_join.choose_mesh_subnet("")
    caught.match("--wireguard-subnet")


def test_mesh_subnet_is_taken_from_the_address_pool(monkeypatch):
    monkeypatch.setattr(wireguard_join, "read_routed_networks", list)
    assert wireguard_join.choose_mesh_subnet("", ["192.168.0.0/20", "172.20.0.0/16"]).startswith("172.20.")
