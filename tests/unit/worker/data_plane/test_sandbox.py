"""How a task's container is connected, and what is read of its sockets and the host's routes."""

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedAttachment, AssignedTask
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.specs import ContainerSpec, DNSConfig, NetworkAttachmentConfig, TaskSpec
from shoal_common.api.states import TaskState
from shoal_common.kernel.netlink import (
    pack_attribute,
    pack_nested,
    pack_string,
    pack_u8,
    pack_u32,
    parse_attributes,
)
from shoal_common.kernel.routes import Route, find_overlapping_route
from worker.data_plane.kernel.connections import count_inbound_connections, parse_tcp_table
from worker.data_plane.plan.object_names import (
    bridge_name_for,
    derive_mac,
    engine_network_name_for,
    routing_mesh_address,
    vxlan_name_for,
)
from worker.data_plane.plan.sandbox import build_engine_networks, find_predefined_network, render_resolv_conf
from worker.interfaces import EngineNetwork


def task(*targets: str, attached: tuple[str, ...] = (), dns: DNSConfig | None = None) -> AssignedTask:
    return AssignedTask(
        id="t",
        service_id="s",
        service_name="web",
        slot=1,
        node_id="n",
        spec=TaskSpec(
            container_spec=ContainerSpec(dns_config=dns),
            networks=tuple(NetworkAttachmentConfig(target=target) for target in targets),
        ),
        desired_state=TaskState.RUNNING,
        attachments=tuple(AssignedAttachment(network_id=one, address="10.0.1.2/24") for one in attached),
    )


@pytest.mark.parametrize("name", ["host", "none", "bridge"])
def test_the_engines_own_networks_are_recognised_by_name(name: str) -> None:
    assert find_predefined_network(task(name)) == name
    assert find_predefined_network(task("mynet", attached=("mynet",))) == ""


def test_the_network_that_leads_out_comes_first_and_addresses_bring_their_mac() -> None:
    addresses = {"inner00000000": "10.0.2.2", "outer00000000": "10.0.1.2"}
    outer = OverlayNetwork(
        network_id="outer00000000", name="out", subnet="", gateway="", vni=5000, ipv6_subnet="fd00:1::/64"
    )
    inner = replace(outer, network_id="inner00000000", internal=True, ipv6_subnet="")
    networks = {network.network_id: network for network in (inner, outer)}
    plan = build_engine_networks(addresses, uses_gateway=False, networks=networks)
    assert plan == (
        EngineNetwork(
            name="shoal-outer0000000", address="10.0.1.2", ipv6="fd00:1::a00:102", mac="02:42:0a:00:01:02"
        ),
        EngineNetwork(name="shoal-inner0000000", address="10.0.2.2", mac="02:42:0a:00:02:02"),
    )
    assert build_engine_networks({}, uses_gateway=True, networks={}) == (EngineNetwork(name="shoal_gw"),)


HOST = DNSConfig(search=("corp.example",), options=("timeout:1", "attempts:2"))


@pytest.mark.parametrize(
    ("own", "inherited", "expected"),
    [
        (None, DNSConfig(), "options ndots:0\n"),
        (None, HOST, "search corp.example\noptions timeout:1 attempts:2 ndots:0\n"),
        (None, DNSConfig(options=("ndots:3",)), "options ndots:3\n"),
        (
            DNSConfig(
                nameservers=("9.9.9.9",), search=("a.example", "b.example"), options=("ndots:2", "timeout:1")
            ),
            HOST,
            "search a.example b.example\noptions ndots:2 timeout:1\n",
        ),
        (DNSConfig(search=("a.example",)), HOST, "search a.example\noptions timeout:1 attempts:2 ndots:0\n"),
        (DNSConfig(search=(".",)), HOST, "options timeout:1 attempts:2 ndots:0\n"),
    ],
)
def test_a_task_asks_our_name_server_and_has_the_hosts_domains_and_options_but_for_its_own(
    own: DNSConfig | None, inherited: DNSConfig, expected: str
) -> None:
    """Recorded from tasks of a Docker Swarm, 20.10 and 28.5, but for the name server."""
    assert render_resolv_conf(task(dns=own), "10.0.1.1", inherited) == f"nameserver 10.0.1.1\n{expected}"


def test_names_of_interfaces_fit_the_kernel() -> None:
    network = "abcdefghijklmnopqrstuvwxy"
    assert (bridge_name_for(network), vxlan_name_for(network), engine_network_name_for(network)) == (
        "sb-abcdefghijkl",
        "sv-abcdefghijkl",
        "shoal-abcdefghijkl",
    )
    assert len(bridge_name_for(network)) == len(vxlan_name_for(network)) == 15
    assert (derive_mac("10.96.0.1"), routing_mesh_address("10.96.0.0/20", 4095)) == (
        "02:42:0a:60:00:01",
        "10.96.15.255",
    )


# -- open connections ----------------------------------------------------------------------------------------
PROC_NET_TCP = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:1F40 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 0 0 10 0
   1: 0201000A:1F40 09020063:9C40 01 00000000:00000000 00:00000000 00000000     0        0 2 1 0 20 4 30 10 -1
   2: 0201000A:9C41 0301000A:1F40 01 00000000:00000000 00:00000000 00000000     0        0 3 1 0 20 4 30 10 -1
   3: 0100007F:1F40 0100007F:9C42 01 00000000:00000000 00:00000000 00000000     0        0 4 1 0 20 4 30 10 -1
   4: 0201000A:1F40 09020063:9C43 08 00000000:00000000 00:00000000 00000000     0        0 5 1 0 20 4 30 10 -1
"""
PROC_NET_TCP6 = """\
  sl  local_address                         remote_address                        st
   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 0
   1: 0000000000000000FFFF00000201000A:0050 0000000000000000FFFF000009020063:9C40 01 0
"""


def test_connections_that_others_opened_to_the_task_are_counted_and_no_others() -> None:
    sockets = [*parse_tcp_table(PROC_NET_TCP), *parse_tcp_table(PROC_NET_TCP6)]
    assert count_inbound_connections(["10.0.1.2"], sockets) == 2
    assert count_inbound_connections(["10.0.1.9"], sockets) == 0


# -- what must not be shadowed -------------------------------------------------------------------------------
def test_a_subnet_meets_a_host_route_unless_it_is_the_default_or_its_own_bridge() -> None:
    routes = [
        Route(destination="0.0.0.0/0", device=2, gateway="10.0.0.1"),
        Route(destination="10.0.0.0/16", device=2),
        Route(destination="10.1.5.0/24", device=7),
    ]
    assert find_overlapping_route("10.0.1.0/24", routes, ignored_devices=[]) == routes[1]
    assert find_overlapping_route("10.0.0.0/8", routes, ignored_devices=[]) == routes[1]
    assert find_overlapping_route("10.1.5.0/24", routes, ignored_devices=[7]) is None
    assert find_overlapping_route("10.2.0.0/24", routes, ignored_devices=[]) is None


# -- netlink -------------------------------------------------------------------------------------------------
def test_attributes_are_padded_and_read_back() -> None:
    body = (
        pack_u8(1, 7) + pack_string(3, "eth0") + pack_u32(4, 1450) + pack_nested(18, pack_string(1, "vxlan"))
    )
    assert len(body) % 4 == 0
    assert parse_attributes(body) == {
        1: b"\x07",
        3: b"eth0\0",
        4: (1450).to_bytes(4, "little"),
        18: pack_attribute(1, b"vxlan\0"),
    }


def test_damaged_attributes_end_the_reading() -> None:
    assert parse_attributes(pack_u8(1, 7) + b"\0\0\0\0") == {1: b"\x07"}
    assert parse_attributes(b"\x03") == {}
