"""Detection of host routes that a new bridge would shadow. No I/O.

The allocator already avoids the networks of all nodes. Each node checks again before creating a bridge,
because an overlap with its own network would immediately disconnect it.
"""

from collections.abc import Iterable
from ipaddress import IPv4Network, IPv6Network

from shoal_common.api.values import Value


class Route(Value, frozen=True, kw_only=True):
    """A route in the main table. The default route's destination is `0.0.0.0/0` or `::/0`."""

    destination: str
    device: int
    gateway: str = ""


def find_overlapping_route(
    subnet: str, routes: Iterable[Route], ignored_devices: Iterable[int]
) -> Route | None:
    """Return a host route that a bridge for `subnet` would break, or None.

    All routes must have the same address family as the subnet.
    """
    network_type = IPv6Network if ":" in subnet else IPv4Network
    network = network_type(subnet, strict=False)
    ignored = set(ignored_devices)
    for route in routes:
        destination = network_type(route.destination, strict=False)
        # The default route overlaps every subnet, but is not broken by a bridge.
        if destination.prefixlen and route.device not in ignored and destination.overlaps(network):
            return route
    return None
