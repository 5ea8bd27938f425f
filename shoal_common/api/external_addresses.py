"""The addresses at which a node is reached from outside the cluster: by visitors, clients and joining hosts.

With WireGuard, a node advertises its mesh address, which only other nodes can reach. Its WireGuard endpoints
then tell its real addresses. All lists are in order of preference, with IPv4 before IPv6.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from shoal_common.api.network.wireguard import WireGuardStatus, parse_endpoint_host

if TYPE_CHECKING:  # workers don't load the stored objects
    from shoal_common.api.objects import Node


def list_public_addresses(node: "Node") -> list[str]:
    """Return the IP addresses and hostnames that the node announces to other sites. Empty behind NAT."""
    if node.description.wireguard is None:
        return [node.status.addr] if node.status.addr else []
    return list_public_hosts(node.description.wireguard)


def list_public_hosts(status: WireGuardStatus) -> list[str]:
    return _list_hosts(status.endpoints)


def list_lan_addresses(node: "Node") -> list[str]:
    """Return the node's other addresses outside the mesh, which work only on its private networks."""
    status = node.description.wireguard
    return [] if status is None else _list_hosts(status.private_endpoints)


def list_external_addresses(node: "Node") -> list[str]:
    """Return the node's public addresses, or else its private ones."""
    return list_public_addresses(node) or list_lan_addresses(node)


def select_external_address(node: "Node") -> str:
    """Return the address that a client should use, or "" if the node has reported none."""
    return next(iter(list_external_addresses(node)), "")


def _list_hosts(endpoints: Iterable[str]) -> list[str]:
    return sorted(map(parse_endpoint_host, endpoints), key=lambda host: ":" in host)
