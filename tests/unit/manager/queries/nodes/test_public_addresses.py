"""The recorded address of a node behind 1:1 NAT serves DNS, WireGuard and joins."""

import pytest
from msgspec.structs import replace

from manager.controlapi.cluster import nodes
from manager.queries.nodes.peers import build_peer
from manager.web.dns_records.nodes import map_ingress_addresses
from node_agent.listeners.team_listener import list_client_hosts
from node_agent.membership.wireguard import external_manager_hosts
from shoal_common.api.commands import UpdateNode
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.external_addresses import PUBLIC_ADDRESS_LABEL, select_external_address
from shoal_common.api.network.wireguard import WireGuardStatus
from testkit.snapshots import new_cluster, snapshot_with
from tests.unit.manager.leader.test_wireguard_migration import host

PUBLIC = "203.0.113.1"


def behind_nat(address=PUBLIC, wireguard=None):
    node = host(1)
    spec = replace(node.spec, labels={PUBLIC_ADDRESS_LABEL: address})
    return replace(node, spec=spec, description=replace(node.description, wireguard=wireguard))


def test_dns_gets_the_address_unless_a_load_balancer_is_in_front():
    assert map_ingress_addresses(snapshot_with(behind_nat(), host(2))) == {"node1": (PUBLIC,), "node2": ()}
    cluster = new_cluster()
    balanced = replace(cluster, spec=replace(cluster.spec, labels={"io.shoal.web-address": "192.0.2.1"}))
    assert map_ingress_addresses(snapshot_with(balanced, behind_nat())) == {"node1": ()}


@pytest.mark.parametrize(
    ("own", "private", "expected"),
    [
        (("10.0.0.1:51821",), (), ("10.0.0.1:51821", f"{PUBLIC}:51821")),
        ((), ("10.0.0.1:51820",), ("10.0.0.1:51820", f"{PUBLIC}:51820")),
        ((f"{PUBLIC}:4000",), ("10.0.0.1:51820",), (f"{PUBLIC}:4000",)),
    ],
)
def test_peers_try_the_address_after_the_private_one(own, private, expected):
    node = behind_nat(wireguard=WireGuardStatus(key="k", endpoints=own, private_endpoints=private))
    peer = build_peer(node, None)
    assert (peer.wireguard.endpoints, select_external_address(node)) == (expected, PUBLIC)
    assert external_manager_hosts((), [peer]) == [expected[0].partition(":")[0]]


@pytest.mark.parametrize("address", ["10.0.0.1", "example.org", "2001:db8::1", "0.0.0.0", "224.0.0.1"])
def test_an_invalid_address_is_rejected_or_ignored(address):
    node = behind_nat(address)
    with pytest.raises(InvalidArgument):
        nodes.update(
            snapshot_with(host(1)), UpdateNode(request_id="r", id=node.id, version=99, spec=node.spec)
        )
    assert select_external_address(node) == node.status.addr


def test_team_certificate_covers_the_address_without_a_mesh():
    assert list_client_hosts(snapshot_with(behind_nat()), "node1") == [PUBLIC]
