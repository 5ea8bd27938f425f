"""The rule for encryption between nodes: task traffic crosses a public network in plaintext only by choice.

A cluster has made the choice once it has the WireGuard label, with either value. `swarm init` sets the label
if the first address is public, and a cluster without it admits no public address.
"""

from collections.abc import Callable, Mapping

from shoal_common.api.network.wireguard import WIREGUARD_LABEL, is_public_address


def with_encryption_choice(
    labels: Mapping[str, str], find_address: Callable[[], str], *, default: bool | None = None
) -> Mapping[str, str]:
    """Return a new cluster's labels. The request decides, then the daemon's `default`, then the address.

    `find_address` returns the first node's data path address. It may fail on a host that only a mesh can use.
    """
    if has_encryption_choice(labels):
        return labels
    if default is None and not is_public_address(find_address()):
        return labels
    return {**labels, WIREGUARD_LABEL: "false" if default is False else "true"}


def has_encryption_choice(cluster_labels: Mapping[str, str]) -> bool:
    return cluster_labels.get(WIREGUARD_LABEL) in ("true", "false")


def admits_address(cluster_labels: Mapping[str, str], data_path_addr: str) -> bool:
    """Return True if a node of this cluster may use the address for task traffic."""
    return has_encryption_choice(cluster_labels) or not is_public_address(data_path_addr)
