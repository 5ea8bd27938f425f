"""Selection of the issuing CA and the trust bundle. Pure.

The bundle contains only the issuing root, except during a rotation.
"""

from manager.ca.authority import CAKeyPair
from shoal_common.api.objects import Cluster


def get_issuing_ca(cluster: Cluster) -> CAKeyPair:
    """Return the root CA that issues node certificates. An empty key means that an external CA signs."""
    rotation, root = cluster.root_rotation, cluster.root_ca
    if rotation is None:
        return CAKeyPair(certificate=root.cert, key=root.key.decode())
    return CAKeyPair(certificate=rotation.cert, key=rotation.key.decode())


def get_intermediates(cluster: Cluster) -> str:
    """Return the cross-signed intermediate, or "" if no rotation is in progress.

    Nodes append it to their certificate for peers that trust only the previous root.
    """
    if cluster.root_rotation is None:
        return ""
    return cluster.root_rotation.cross_signed


def get_trust_bundle(cluster: Cluster) -> str:
    """Return the PEM bundle of trusted roots.

    The issuing root comes first. A node whose certificate has a different issuer renews it.
    """
    rotation = cluster.root_rotation
    if rotation is None:
        return cluster.root_ca.cert
    return "".join(dict.fromkeys((rotation.cert, *rotation.abandoned, cluster.root_ca.cert)))
