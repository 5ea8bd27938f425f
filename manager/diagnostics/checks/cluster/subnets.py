"""Finds cluster subnets that probably hide a part of the nodes' private network. No I/O."""

from collections.abc import Iterator

from manager.allocator.subnets import parse_ipv4_network
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.store.snapshot import Snapshot
from shoal_common.api.network.address_pools import (
    find_hidden_network,
    format_renumbering_advice,
    guess_private_networks,
)
from shoal_common.api.network.lan import is_lan
from shoal_common.api.states import Kind


def check_subnets(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a note, because only the administrator knows whether the hidden addresses are in use."""
    nodes = (node for node in snapshot.nodes.values() if not node.has_left)
    mesh = snapshot.cluster.wireguard if snapshot.cluster else ""
    # Nodes also report the mesh's reject route, which belongs to no interface.
    reported = {route for node in nodes for route in node.description.subnets} - {mesh}
    routes = [*filter(parse_ipv4_network, reported)]
    private = guess_private_networks(routes)
    networks = [
        network
        for network in snapshot.networks.values()
        if network.subnet and not is_lan(network.spec) and find_hidden_network(network.subnet, private)
    ]
    ranges = sorted(f"{network.spec.name} ({network.subnet})" for network in networks)
    if has_mesh := bool(mesh and find_hidden_network(mesh, private)):
        ranges.insert(0, f"the WireGuard mesh ({mesh})")
    if not ranges:
        return
    yield Problem(
        type_key="subnet-conflict",
        kind=Kind.NETWORK,
        ids=tuple(sorted(network.id for network in networks)),
        title="Cluster networks may hide a part of your private network",
        reason=f"nodes and tasks cannot reach other hosts in the range of {format_name_list(ranges)}",
        remediation=Remediation(
            code="change_address_pool",
            text=f"If you use those addresses, {format_renumbering_advice(routes, has_mesh=has_mesh)}",
        ),
        is_note=True,
        details={"networks": sorted(network.spec.name for network in networks)},
    )
