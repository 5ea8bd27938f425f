"""IP address allocation (IPAM) within a network's subnet. Pure.

Each search starts after the last allocated address, which delays the reuse of released ones. The snapshot
indexes the addresses in use, so a pool tracks only the allocations of the current pass.
"""

from collections.abc import Collection, Mapping
from ipaddress import IPv4Address, IPv4Network
from itertools import chain

from manager.allocator.subnets import parse_ipv4_network
from shoal_common.api.objects import Network
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import IPAMConfig


class AddressPool:
    """Address allocator for one network during one allocation pass."""

    def __init__(
        self,
        network: Network,
        subnet: IPv4Network,
        in_use: Mapping[int, int],
        *,
        last_offset: int = 0,
        static_addresses: Collection[str] = (),
    ) -> None:
        """`static_addresses` are requested by services and excluded from dynamic allocation."""
        self.network = network
        self.subnet = subnet
        self.last_allocated_offset = last_offset
        """Offset of the last allocated address. The next search starts after it."""
        self._base = int(subnet.network_address)
        self._in_use = in_use
        self._allocated: set[int] = set()
        self._is_exhausted = False
        """Caches a failed search, because no address is released during a pass."""
        self._reserved = _get_reserved_offsets(network, self._base, static_addresses)
        self._first, self._end = _get_usable_range(network, subnet)

    def allocate(self) -> str | None:
        """Allocate an address in CIDR notation, or return None if the pool is exhausted."""
        if self._is_exhausted:
            return None
        start = self.last_allocated_offset + 1
        if not self._first <= start < self._end:
            start = self._first
        for offset in chain(range(start, self._end), range(self._first, start)):
            if offset not in self._in_use and offset not in self._allocated and offset not in self._reserved:
                self._allocated.add(offset)
                self.last_allocated_offset = offset
                return self.format_address(offset)
        self._is_exhausted = True
        return None

    def allocate_static(self, address: str) -> str:
        """Allocate a specific address and return it in CIDR notation.

        Raises ValueError if the address is unavailable.
        """
        subject = f"{address} on network {self.network.spec.name}"
        offset = int(IPv4Address(address)) - self._base
        if not 0 < offset < self.subnet.num_addresses - 1:
            raise ValueError(f"{subject} is not a usable address in subnet {self.subnet}")
        # `self._reserved` cannot be used, because it includes this static address.
        if offset in _get_reserved_offsets(self.network, self._base):
            raise ValueError(f"{subject} is reserved as the gateway or by the network's IPAM configuration")
        if offset in self._in_use or offset in self._allocated:
            raise ValueError(f"{subject} is already in use")
        self._allocated.add(offset)
        return self.format_address(offset)

    def contains(self, address: str) -> bool:
        """Return True if an address in CIDR notation belongs to this subnet."""
        subnet = parse_ipv4_network(address)
        return subnet is not None and subnet == self.subnet

    def format_address(self, offset: int) -> str:
        return f"{IPv4Address(self._base + offset)}/{self.subnet.prefixlen}"

    @property
    def usable(self) -> int:
        """Number of allocatable addresses."""
        return self._end - self._first - sum(self._first <= offset < self._end for offset in self._reserved)

    @property
    def used(self) -> int:
        """Number of addresses in use, excluding the gateway and other reserved addresses."""
        # Ignore addresses outside the configured IP range.
        in_use = [offset for offset in self._in_use if self._first <= offset < self._end]
        return len(self._allocated) + len(set(in_use) - self._reserved)

    @property
    def exhausted_reason(self) -> str:
        """Pending reason to report when `allocate` returns None."""
        return (
            f"network {self.network.spec.name} ({self.subnet}) has no free addresses: {self.usable} of "
            f"{self.usable} in use"
        )


def create_address_pool(network: Network, in_use: Mapping[int, int]) -> AddressPool | None:
    """Return a pool for the network, or None if it has no subnet yet."""
    subnet = parse_ipv4_network(network.subnet)
    return None if subnet is None else AddressPool(network, subnet, in_use)


def get_ipam_config(network: Network) -> IPAMConfig:
    """Return the network's user-defined IPv4 IPAM configuration, which may be empty."""
    if network.spec.ipam is None:
        return IPAMConfig()
    return network.spec.ipam.ipv4


def get_static_address(extensions: Extensions, network: Network) -> str:
    """Return the address that a service requests on the network, by its ID or name, or ""."""
    return extensions.network_ip.get(network.id) or extensions.network_ip.get(network.spec.name, "")


def get_gateway(network: Network, subnet: IPv4Network) -> str:
    """Return the configured gateway, or else the first host address. It is the same on every node."""
    return get_ipam_config(network).gateway.partition("/")[0] or str(subnet.network_address + 1)


def _get_reserved_offsets(
    network: Network, base: int, static_addresses: Collection[str] = ()
) -> frozenset[int]:
    """Return the offsets of the gateway, auxiliary addresses and static addresses."""
    reserved = [
        network.gateway.partition("/")[0],
        *get_ipam_config(network).auxiliary_addresses.values(),
        *static_addresses,
    ]
    return frozenset(int(IPv4Address(address)) - base for address in reserved if _is_address(address))


def _is_address(text: str) -> bool:
    try:
        IPv4Address(text)
    except ValueError:
        return False
    return True


def _get_usable_range(network: Network, subnet: IPv4Network) -> tuple[int, int]:
    """Return the half-open range of allocatable offsets.

    The range excludes the network and broadcast addresses and is limited to the configured IP range.
    """
    base, size = int(subnet.network_address), subnet.num_addresses
    # /31 and /32 subnets have no network or broadcast address.
    first, end = (1, size - 1) if size > 2 else (0, size)
    ip_range = parse_ipv4_network(get_ipam_config(network).ip_range)
    if ip_range is None or not ip_range.subnet_of(subnet):
        return first, end
    start = int(ip_range.network_address) - base
    return max(first, start), min(end, start + ip_range.num_addresses)
