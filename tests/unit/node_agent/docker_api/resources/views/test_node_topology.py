"""Clients see where a node is, and through whom others reach it, as the nodes themselves decide it."""

from node_agent.docker_api.resources.views.node_topology import (
    nat_addresses_by_node,
    relays_to_json,
    wireguard_to_json,
)
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.objects import Node, NodeStatus, RaftMember
from shoal_common.api.reports import NodeDescription
from shoal_common.api.states import NodeState
from testkit.snapshots import new_cluster, snapshot_with


def host(number: int, name: str, *, state: NodeState = NodeState.READY, **end: object) -> Node:
    tunnel = WireGuardStatus(key=name, driver="kernel", **end)  # type: ignore[arg-type]
    return Node(
        id=f"id-{name}",
        number=number,
        description=NodeDescription(hostname=name, wireguard=tunnel),
        status=NodeStatus(state=state, addr=f"10.9.0.{number}"),
        member=RaftMember(addr=f"10.9.0.{number}:2377") if number == 1 else None,
    )


RELAY = host(
    1,
    "a",
    endpoints=("203.0.113.1:51820",),
    observed_endpoints={"2": "203.0.113.21:4711", "3": "[2001:db8::3]:9"},
)
HOME, OTHER = (
    host(2, "h", private_endpoints=("192.168.1.10:51820",)),
    host(3, "k", private_endpoints=("192.168.1.10:51820",)),
)
AWAY = host(4, "off", state=NodeState.DOWN, private_endpoints=("192.168.1.10:51820",))
NOW = snapshot_with(new_cluster(wireguard="10.9.0.0/20"), RELAY, HOME, OTHER, AWAY)


def test_a_node_behind_a_router_is_where_the_relays_see_it() -> None:
    seen = nat_addresses_by_node(NOW.nodes.values())
    assert seen == {2: "203.0.113.21", 3: "2001:db8::3"}
    assert wireguard_to_json(HOME, seen) == {
        "Driver": "kernel",
        "Endpoints": [],
        "ExternalAddr": "192.168.1.10",
        "PublicKey": "h",
        "Router": "203.0.113.21",
    }
    shown = wireguard_to_json(RELAY, seen)
    assert shown is not None
    assert "Router" not in shown
    assert wireguard_to_json(Node(id="x"), seen) is None


def test_a_relay_is_named_with_those_that_it_connects() -> None:
    assert relays_to_json(HOME, NOW) == [{"ID": "id-a", "Hostname": "a", "For": ["k"]}]
    assert relays_to_json(RELAY, NOW) == []
    assert relays_to_json(AWAY, NOW) == [], "nobody reaches it"
