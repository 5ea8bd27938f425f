"""Peer information distributed to each node: node numbers, addresses and WireGuard endpoints. Pure."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.api.cluster_spec import WEB_NODES_LABEL
from shoal_common.api.constraints import matches_constraints, parse_constraint_list
from shoal_common.api.external_addresses import add_public_endpoint
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import (
    RELAY_LABEL,
    WireGuardPhase,
    WireGuardPlan,
    compute_mesh_address,
    is_mesh_address,
    parse_wireguard_mtu,
    parse_wireguard_port,
)
from shoal_common.api.objects import Cluster, Node
from shoal_common.api.states import NodeMembership, NodeState

MAX_NODE_NUMBER = 4094
"""The routing mesh subnet can be as small as a /20, in which offset 4095 is the broadcast address."""


def iter_free_node_numbers(snapshot: Snapshot) -> Iterator[int]:
    """Return the unassigned node numbers in ascending order."""
    # Numbers are permanent, so nodes that are down keep theirs.
    used = {node.number for node in snapshot.nodes.values()}
    return (number for number in range(1, MAX_NODE_NUMBER + 1) if number not in used)


def build_peer(node: Node | None, cluster: Cluster | None) -> Peer | None:
    if node is None or not node.number or node.membership is not NodeMembership.ACCEPTED:
        return None
    addr, alternate_addr = _select_addresses(node, cluster)
    if not addr:
        return None
    description = node.description
    wireguard = description.wireguard
    if wireguard is not None:
        # Strip leader-only fields, or every node would be notified of every other node's progress.
        wireguard = replace(wireguard, reachable_count=0, phase=WireGuardPhase.COMPLETE)
        wireguard = add_public_endpoint(wireguard, node.spec.labels)
    return Peer(
        node_id=node.id,
        number=node.number,
        addr=addr,
        hostname=description.hostname,
        in_routing_mesh=description.in_routing_mesh,
        firewalled=description.firewalled,
        wireguard=wireguard,
        wireguard_port=parse_wireguard_port(node.spec.labels),
        is_relay=_is_relay(node),
        alternate_addr=alternate_addr,
        ipv6=description.ipv6_addresses,
        serves_http_ingress=is_ingress_node(node, cluster),
    )


def is_ingress_node(node: Node, cluster: Cluster | None) -> bool:
    """Return True if the cluster settings allow the node to serve HTTP ingress."""
    constraints = "" if cluster is None else cluster.spec.labels.get(WEB_NODES_LABEL, "")
    return matches_constraints(parse_constraint_list(constraints), node)


def _select_addresses(node: Node, cluster: Cluster | None) -> tuple[str, str]:
    """Return the node's data path address, and its alternate address during a WireGuard migration."""
    node_addr = node.data_path_addr or node.status.addr
    if cluster is None or not cluster.wireguard:
        return node_addr, ""
    mesh_addr = compute_mesh_address(cluster.wireguard, node.number)
    if cluster.wireguard_phase is WireGuardPhase.COMPLETE:
        return mesh_addr, ""
    underlay_addr = "" if is_mesh_address(node_addr, cluster.wireguard) else node_addr
    # A node with no underlay address has already migrated.
    if cluster.wireguard_phase.carries_traffic or not underlay_addr:
        return mesh_addr, underlay_addr
    return underlay_addr, mesh_addr


def build_wireguard_plan(snapshot: Snapshot) -> WireGuardPlan | None:
    """Return the WireGuard plan to send to nodes, or None if the mesh is disabled."""
    cluster = snapshot.cluster
    if cluster is None or not cluster.wireguard:
        return None
    phase, migrating_manager = cluster.wireguard_phase, ""
    # COMPLETE is included for managers that were down during the migration.
    if phase in (WireGuardPhase.ADDRESSES, WireGuardPhase.COMPLETE, WireGuardPhase.REVERT_ADDRESSES):
        managers = [node for node in snapshot.nodes.values() if node.member is not None]
        # To preserve quorum, migrate the next manager only after the previous one is ready again.
        if all(node.status.state is NodeState.READY for node in managers):
            migrating_manager = _next_manager_to_migrate(managers, cluster)
    plan = WireGuardPlan(
        subnet=cluster.wireguard,
        phase=phase,
        migrating_manager=migrating_manager,
        port=cluster.wireguard_port,
    )
    try:
        return replace(plan, mtu=parse_wireguard_mtu(cluster.spec.labels))
    except ValueError:  # builds before 1.0 did not validate the label
        return plan


def _next_manager_to_migrate(managers: Iterable[Node], cluster: Cluster) -> Id:
    for node in sorted(managers, key=lambda node: node.number):
        addr = "" if node.member is None else node.member.addr
        if is_mesh_address(addr, cluster.wireguard) is not cluster.wireguard_phase.uses_mesh_addresses:
            return node.id
    return ""


def _is_relay(node: Node) -> bool:
    """Return True if the node relays packets between other peers.

    A relay sees plaintext traffic. Managers already hold all secrets, but workers must opt in.
    """
    if node.description.wireguard is None or node.status.state is not NodeState.READY:
        return False
    return node.member is not None or node.spec.labels.get(RELAY_LABEL) == "true"


def get_bootstrap_peers(snapshot: Snapshot, node_id: str) -> tuple[Peer, ...]:
    """Return the peers that a node needs to join the mesh: the managers, the relays and the node itself."""
    peers = []
    for node in snapshot.nodes.values():
        peer = build_peer(node, snapshot.cluster)
        if peer is not None and (node.member is not None or peer.is_relay or node.id == node_id):
            peers.append(peer)
    return tuple(sorted(peers, key=lambda peer: peer.number))
