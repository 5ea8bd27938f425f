"""The peer list and the cluster-wide data plane settings."""

from msgspec import Struct

from manager.queries.nodes.peers import build_peer, build_wireguard_plan
from manager.store.snapshot import Snapshot
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import WireGuardPlan


class DataPlaneSettings(Struct, frozen=True, gc=False):
    """Data plane settings shared by all nodes."""

    vxlan_port: int = 4789
    mark_base: int = 20
    ingress_subnet: str = ""
    tunnel: WireGuardPlan | None = None


def list_peers(snapshot: Snapshot) -> tuple[Peer, ...]:
    """Return all nodes with a node number and an address, including down nodes, which may recover."""
    peers = filter(None, (build_peer(node, snapshot.cluster) for node in snapshot.nodes.values()))
    return tuple(sorted(peers, key=lambda peer: peer.number))


def data_plane_settings(snapshot: Snapshot) -> DataPlaneSettings:
    subnet = next((network.subnet for network in snapshot.networks.values() if network.spec.ingress), "")
    if snapshot.cluster is None:
        return DataPlaneSettings(ingress_subnet=subnet)
    return DataPlaneSettings(
        snapshot.cluster.data_path_port, snapshot.cluster.mark_base, subnet, build_wireguard_plan(snapshot)
    )
