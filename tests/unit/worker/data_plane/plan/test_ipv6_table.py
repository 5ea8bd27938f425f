"""Published ports and the isolation of tasks, for clients with IPv6 addresses."""

from msgspec.structs import replace

from testkit.data_plane.plane_oracle import list_destinations
from worker.data_plane.plan.desired import NodeRules
from worker.data_plane.plan.published_ports import Port, PublishedPort, Topology
from worker.data_plane.plan.tables import Table, collect_elements

PLACES = Topology(
    mesh_address_by_number={2: "10.96.0.2"},
    node_by_mesh_address={"10.96.0.2": "192.0.2.2"},
    ipv6_subnets=("fd00:1::/64",),
    ipv6_egress_subnets=("fd00:1::/64",),
    node_ipv6_addresses={"10.96.0.2": ("2001:db8::2",)},
)
WEB = PublishedPort(
    protocol="tcp",
    port=8080,
    target=80,
    local=("10.0.1.2", "10.0.3.3"),
    remote={"10.96.0.2": 2},
    local_ipv6={"10.0.1.2": "fd00:1::a00:102"},
    ipv6_nodes={"10.96.0.2": 2},
)


def table(*ports: PublishedPort, relayed: tuple[Port, ...] = ()) -> Table:
    rules = NodeRules(topology=PLACES, bridges=("sb-one",), ipv6_relayed_ports=frozenset(relayed))
    return rules.build_table(ports).families[1]


def test_clients_reach_the_tasks_that_have_ipv6_addresses_here_and_on_other_nodes() -> None:
    made = table(WEB)
    assert list_destinations(made, "n_tcp", 8080) == [
        "fd00:1::a00:102 . 80",
        *["fd53:686f:616c::a60:2 . 8080"] * 2,
    ]
    assert collect_elements(made, "published6") == {"tcp . 8080": "goto n_tcp"}


def test_a_port_that_is_closed_to_some_is_left_to_the_daemon_and_still_taken_from_other_nodes() -> None:
    made = table(WEB, relayed=(WEB.key,))
    assert collect_elements(made, "published6") == {}
    assert collect_elements(made, "arrived6") == {"tcp . 8080": "jump l_tcp"}


def test_a_port_without_such_tasks_has_no_rules() -> None:
    without = (
        replace(WEB, local_ipv6={}, ipv6_nodes={}),
        replace(WEB, port=8081, host_ip="192.0.2.1"),
        replace(WEB, port=8082, web=True),
    )
    made = table(*without)
    assert collect_elements(made, "published6") == collect_elements(made, "arrived6") == {}


def test_a_node_that_gets_its_own_connection_back_sees_another_address() -> None:
    assert "2001:db8::2 . fd53:686f:616c::a60:2" in table(WEB).sets["returning"].elements
