"""First-fit subnet allocation from the default address pools. Pure.

An overlay's bridge adds a route for its subnet on the host, so overlapping a host network would disconnect
the node. Such subnets are skipped.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from functools import lru_cache
from ipaddress import IPv4Network, ip_address, ip_network

from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Network, Node

AddressRange = tuple[int, int]
"""Inclusive range of IPv4 addresses, as integers."""

MAX_INGRESS_PREFIX_LENGTH = 20
"""Longest prefix that provides an address for every node number."""


def to_address_range(network: IPv4Network) -> AddressRange:
    return int(network.network_address), int(network.broadcast_address)


class BlockedRanges:
    """Address ranges that a new subnet must not overlap."""

    def __init__(self, ranges: Iterable[AddressRange]) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []
        for start, end in sorted(ranges):
            # Merge adjacent and overlapping ranges, so that one binary search is enough.
            if self._ends and start <= self._ends[-1] + 1:
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def find_overlap_end(self, start: int, end: int) -> int | None:
        """Return the end of the last blocked range that overlaps [start, end], or None."""
        index = bisect_right(self._starts, end) - 1
        if index < 0 or self._ends[index] < start:
            return None
        return self._ends[index]


def find_free_subnet(pools: Iterable[str], prefix: int, blocked: BlockedRanges) -> IPv4Network | None:
    """Return the first free subnet with the given prefix length, or None."""
    size = 1 << (32 - prefix)
    for text in pools:
        pool = ip_network(text, strict=False)
        if not isinstance(pool, IPv4Network) or pool.prefixlen > prefix:
            continue
        start, last = to_address_range(pool)
        while start + size - 1 <= last:
            overlap_end = blocked.find_overlap_end(start, start + size - 1)
            if overlap_end is None:
                return IPv4Network((start, prefix))
            start = (overlap_end // size + 1) * size  # next aligned subnet after the overlap
    return None


def iter_host_ranges(nodes: Iterable[Node]) -> Iterator[AddressRange]:
    """Yield the address ranges of the nodes' host networks and known addresses."""
    for node in nodes:
        for text in node.description.subnets:
            network = parse_ipv4_network(text)
            # Skip the default route, which overlaps everything.
            if network is not None and network.prefixlen:
                yield to_address_range(network)
        member_addr = "" if node.member is None else node.member.addr
        for addr in (node.status.addr, node.data_path_addr, member_addr):
            address = _parse_ipv4_host(addr)
            if address is not None:
                yield address, address


def iter_network_ranges(networks: Iterable[Network]) -> Iterator[AddressRange]:
    for network in networks:
        subnet = parse_ipv4_network(network.subnet)
        if subnet is not None:
            yield to_address_range(subnet)


def list_used_ranges(snapshot: Snapshot) -> list[AddressRange]:
    ranges = [*iter_host_ranges(snapshot.nodes.values()), *iter_network_ranges(snapshot.networks.values())]
    mesh = None if snapshot.cluster is None else parse_ipv4_network(snapshot.cluster.wireguard)
    return ranges if mesh is None else [*ranges, to_address_range(mesh)]


@lru_cache(maxsize=256)
def parse_ipv4_network(text: str) -> IPv4Network | None:
    """Parse an IPv4 network. Return None if the text is invalid or IPv6."""
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        return None
    return network if isinstance(network, IPv4Network) else None


def _parse_ipv4_host(text: str) -> int | None:
    """Parse `host` or `host:port` into an IPv4 address as an integer.

    Returns None for hostnames and IPv6 addresses, which cannot overlap an overlay.
    """
    host = text.rpartition(":")[0] if ":" in text else text
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return int(address) if address.version == 4 else None
