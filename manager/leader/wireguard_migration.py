"""Live migration of a cluster into or out of the WireGuard mesh. No I/O.

A phase ends when all ready nodes report that they have completed it. Nodes that are down catch up when they
return. See `shoal_common.api.network.wireguard.WireGuardPhase`.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Put
from shoal_common.api.network.wireguard import WireGuardPhase, is_mesh_address
from shoal_common.api.objects import Cluster, Node
from shoal_common.api.states import NodeState

_NEXT_PHASE = {
    WireGuardPhase.DEVICES: WireGuardPhase.TRAFFIC,
    WireGuardPhase.TRAFFIC: WireGuardPhase.ADDRESSES,
    WireGuardPhase.ADDRESSES: WireGuardPhase.COMPLETE,
    WireGuardPhase.REVERT_ADDRESSES: WireGuardPhase.REVERT_TRAFFIC,
}


def plan_migration_phase(snapshot: Snapshot) -> Sequence[Change]:
    """Return the change that advances to the next phase, if all ready nodes have completed this one."""
    cluster = snapshot.cluster
    if cluster is None or not cluster.wireguard or cluster.wireguard_phase is WireGuardPhase.COMPLETE:
        return ()
    if find_pending_nodes(snapshot):
        return ()
    next_phase = _NEXT_PHASE.get(cluster.wireguard_phase)
    if next_phase is None:
        updated = replace(cluster, wireguard="", wireguard_phase=WireGuardPhase.COMPLETE)
    else:
        updated = replace(cluster, wireguard_phase=next_phase)
    return (Put(object=updated, base=cluster.version),)


def find_pending_nodes(snapshot: Snapshot) -> Sequence[Node]:
    """Return the ready nodes that have not completed the current phase."""
    cluster = snapshot.cluster
    if cluster is None or cluster.wireguard_phase is WireGuardPhase.COMPLETE:
        return ()
    ready = [node for _, node in sorted(snapshot.nodes.items()) if node.status.state is NodeState.READY]
    return [node for node in ready if not _has_completed_phase(node, cluster, peer_count=len(ready) - 1)]


def _has_completed_phase(node: Node, cluster: Cluster, *, peer_count: int) -> bool:
    status, phase = node.description.wireguard, cluster.wireguard_phase
    if status is None:
        return False
    match phase:
        case WireGuardPhase.DEVICES:
            return status.reachable_count >= peer_count
        case WireGuardPhase.ADDRESSES | WireGuardPhase.REVERT_ADDRESSES:
            addresses = [node.status.addr, node.data_path_addr]
            if node.member is not None:
                addresses.append(node.member.addr)
            in_mesh = [is_mesh_address(address, cluster.wireguard) for address in addresses]
            return all(in_mesh) if phase.uses_mesh_addresses else not any(in_mesh)
        case _:
            return status.phase is phase
