"""What each node learns of the others: numbers, addresses, and the way into their tunnel. Pure."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from cluster.api.cluster_spec import WEB_NODES
from cluster.api.constraints import all_satisfied, parse_list
from cluster.api.endpoint import Peer
from cluster.api.ids import Id
from cluster.api.objects import Cluster, Node
from cluster.api.states import NodeMembership, NodeState
from cluster.api.wireguard import RELAY, TunnelPlan, TunnelStep, is_inside, parse_tunnel_mtu, tunnel_address
from manager.store.snapshot import Snapshot

HIGHEST = 4094
"""The highest number. The node link's subnet may be a /20, whose last address is the broadcast address."""


def free_numbers(now: Snapshot) -> Iterator[int]:
    """Return the numbers that no node has, the lowest first."""
    # Also those of nodes that are down, as a number is for good.
    taken = {node.number for node in now.nodes.values()}
    return (number for number in range(1, HIGHEST + 1) if number not in taken)


def peer_of(node: Node | None, cluster: Cluster | None) -> Peer | None:
    if node is None or not node.number or node.membership is not NodeMembership.ACCEPTED:
        return None
    addr, also = _addresses(node, cluster)
    if not addr:
        return None
    said = node.description
    tunnel = said.tunnel
    if tunnel is not None:
        # Only for the leader: all nodes would be told of each step of each other one.
        tunnel = replace(tunnel, heard=0, step=TunnelStep.COMPLETE)
    return Peer(
        node_id=node.id,
        number=node.number,
        addr=addr,
        hostname=said.hostname,
        linked=said.linked,
        deaf=said.deaf,
        tunnel=tunnel,
        relays=_relays(node),
        also=also,
        ipv6=said.ipv6_addresses,
        serves_names=serves_names(node, cluster),
    )


def serves_names(node: Node, cluster: Cluster | None) -> bool:
    """True if the swarm's settings let this node serve host names."""
    chosen = "" if cluster is None else cluster.spec.labels.get(WEB_NODES, "")
    return all_satisfied(parse_list(chosen), node)


def _addresses(node: Node, cluster: Cluster | None) -> tuple[str, str]:
    """Return where traffic for this node's tasks goes, and its other address while the swarm moves."""
    known = node.data_path_addr or node.status.addr
    if cluster is None or not cluster.wireguard:
        return known, ""
    inside = tunnel_address(cluster.wireguard, node.number)
    if cluster.wireguard_step is TunnelStep.COMPLETE:
        return inside, ""
    outside = "" if is_inside(known, cluster.wireguard) else known
    # A node without an address outside is one that has moved already.
    if cluster.wireguard_step.carries_traffic or not outside:
        return inside, outside
    return outside, inside


def tunnel_plan(now: Snapshot) -> TunnelPlan | None:
    """Return the tunnel's plan for the nodes; None without a tunnel."""
    cluster = now.cluster
    if cluster is None or not cluster.wireguard:
        return None
    step, turn = cluster.wireguard_step, ""
    # Also later, for managers that were down meanwhile.
    if step in (TunnelStep.ADDRESSES, TunnelStep.COMPLETE, TunnelStep.FORMER_ADDRESSES):
        managers = [node for node in now.nodes.values() if node.member is not None]
        # The next one only once the last one is back, as a majority has to be there.
        if all(node.status.state is NodeState.READY for node in managers):
            turn = _next_to_move(managers, cluster)
    plan = TunnelPlan(subnet=cluster.wireguard, step=step, turn=turn)
    try:
        return replace(plan, mtu=parse_tunnel_mtu(cluster.spec.labels))
    except ValueError:  # An older leader does not validate the label.
        return plan


def _next_to_move(managers: Iterable[Node], cluster: Cluster) -> Id:
    for node in sorted(managers, key=lambda node: node.number):
        addr = "" if node.member is None else node.member.addr
        if is_inside(addr, cluster.wireguard) is not cluster.wireguard_step.has_addresses:
            return node.id
    return ""


def _relays(node: Node) -> bool:
    """True if the node passes packets on between others.

    A relay sees them in the clear. Managers have all secrets anyway, and a worker relays only on request.
    """
    if node.description.tunnel is None or node.status.state is not NodeState.READY:
        return False
    return node.member is not None or node.spec.labels.get(RELAY) == "true"


def entrance_peers(now: Snapshot, node_id: str) -> tuple[Peer, ...]:
    """Return those with which a node finds the rest of its swarm: the managers, the relays and itself."""
    peers = []
    for node in now.nodes.values():
        peer = peer_of(node, now.cluster)
        if peer is not None and (node.member is not None or peer.relays or node.id == node_id):
            peers.append(peer)
    return tuple(sorted(peers, key=lambda peer: peer.number))
