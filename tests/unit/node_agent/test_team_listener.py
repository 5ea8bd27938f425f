"""The team API's certificate covers the addresses at which clients reach a manager in a WireGuard mesh."""

from cluster.api.objects import Node
from cluster.api.reports import NodeDescription
from cluster.api.wireguard import WireGuardStatus
from node_agent.api.team_listener import list_wireguard_hosts
from testkit.snapshots import snapshot_with


def test_only_the_nodes_own_endpoints_are_listed():
    endpoints = ("[2001:db8::7]:51820", "m1.example.org:51820", "bücher.example.org:51820")
    status = WireGuardStatus(key="k", endpoints=endpoints, private_endpoints=("10.0.0.7:51820",))
    snapshot = snapshot_with(Node(id="n1", description=NodeDescription(wireguard=status)), Node(id="n2"))
    assert list_wireguard_hosts(snapshot, "n1") == ["2001:db8::7", "m1.example.org", "10.0.0.7"]
    assert list_wireguard_hosts(snapshot, "n2") == list_wireguard_hosts(None, "") == []
