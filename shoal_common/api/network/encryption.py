"""The rule for encryption between nodes: task traffic crosses a public network in plaintext only by choice.

A cluster has made the choice once it has the WireGuard label, with either value. `swarm init` sets the label
if the first address is public, and a cluster without it admits no public address.
"""

from collections.abc import Mapping

from shoal_common.api.network.wireguard import WIREGUARD_LABEL, is_public_address


def admits_address(cluster_labels: Mapping[str, str], data_path_addr: str) -> bool:
    """Return True if a node of this cluster may use the address for task traffic."""
    return cluster_labels.get(WIREGUARD_LABEL) in ("true", "false") or not is_public_address(data_path_addr)
