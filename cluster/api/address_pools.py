"""The default address pool of a new cluster.

Each subnet from the pool becomes a host route, and hides the addresses that the host reached through its
default route. Shoal cannot discover those, so it uses ranges that private networks rarely do.
"""

from collections.abc import Iterable
from ipaddress import IPv4Network

_DEFAULT_POOLS = tuple(map(IPv4Network, ("10.72.0.0/13", "10.56.0.0/13", "10.232.0.0/13")))
"""Away from the start and the middle of 10.0.0.0/8, where cloud providers number their subnets."""
_LAST_RESORT = "198.18.0.0/15"
"""Reserved for benchmarks. Many applications trust only proxies in private ranges."""


def choose_default_pool(host_networks: Iterable[str]) -> str:
    """Return a pool without any of the host's networks, whose neighboring subnets are probably in use too."""
    used = [IPv4Network(network, strict=False) for network in host_networks]
    return next((str(pool) for pool in _DEFAULT_POOLS if not any(map(pool.overlaps, used))), _LAST_RESORT)
