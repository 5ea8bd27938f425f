"""The addresses at which a node is reached from outside the cluster: by visitors, clients and joining hosts.

With WireGuard, a node advertises its mesh address, which only other nodes can reach. Its WireGuard endpoints
then tell its real addresses. All lists are in order of preference, with IPv4 before IPv6.

A host behind 1:1 NAT cannot see its public address, so a label of the node records it.
"""

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Address

from msgspec.structs import replace

from shoal_common.api.network.wireguard import WireGuardStatus, is_public_address, parse_endpoint_host
lazy from shoal_common.api.objects import Node

PUBLIC_ADDRESS_LABEL = "io.shoal.public-address"
"""Node label with the public IPv4 address that is translated to the node, with unchanged ports."""


def parse_public_address(labels: Mapping[str, str]) -> str:
    """Return the address in a node's labels, or "" if there is no valid one."""
    text = labels.get(PUBLIC_ADDRESS_LABEL, "")
    if not text or ":" in text or not is_public_address(text):
        return ""
    return "" if IPv4Address(text).is_multicast or IPv4Address(text).is_unspecified else text


def add_public_endpoint(status: WireGuardStatus, labels: Mapping[str, str]) -> WireGuardStatus:
    """Return a node's status with an endpoint at its recorded address.

    That endpoint comes last, so that nodes on the same private network keep their direct path.
    """
    address, own = parse_public_address(labels), status.endpoints or status.private_endpoints[:1]
    if not address or not own or address in _list_hosts(own):
        return status
    port = (status.private_endpoints or own)[0].rpartition(":")[2]
    return replace(status, endpoints=(*own, f"{address}:{port}"))


def list_public_addresses(node: Node) -> list[str]:
    """Return the IP addresses and hostnames at which other sites reach the node. May be empty behind NAT."""
    status = node.description.wireguard
    announced = [node.status.addr] if status is None else [status.advertised_host, *list_public_hosts(status)]
    return [*dict.fromkeys(filter(None, (parse_public_address(node.spec.labels), *announced)))]


def list_public_hosts(status: WireGuardStatus) -> list[str]:
    return _list_hosts(status.endpoints)


def list_lan_addresses(node: Node) -> list[str]:
    """Return the node's other addresses outside the mesh, which work only on its private networks."""
    status = node.description.wireguard
    return [] if status is None else _list_hosts(status.private_endpoints)


def list_external_addresses(node: Node) -> list[str]:
    """Return the node's public addresses, or else its private ones."""
    return list_public_addresses(node) or list_lan_addresses(node)


def select_external_address(node: Node) -> str:
    """Return the address that a client should use, or "" if the node has reported none."""
    return next(iter(list_external_addresses(node)), "")


def select_own_address(status: WireGuardStatus) -> str:
    """Return the address that a node in the mesh shows as its own, which is where hosts join it."""
    hosts = (status.advertised_host, *list_public_hosts(status), *_list_hosts(status.private_endpoints))
    return next(filter(None, hosts), "")


def _list_hosts(endpoints: Iterable[str]) -> list[str]:
    return sorted(map(parse_endpoint_host, endpoints), key=lambda host: ":" in host)
