"""IP address validation and IPv6 address derivation for tasks."""

import socket
from functools import lru_cache
from ipaddress import IPv6Network, ip_address

MIN_IPV6_MTU = 1280
"""Minimum link MTU for IPv6. The kernel rejects IPv6 addresses on links below it."""


def is_ip_address(text: str) -> bool:
    """Return True for an IPv4 or IPv6 address without a port or prefix length."""
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def join_host_port(host: str, port: int) -> str:
    """Return `host:port`, or `[v6]:port`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


# -- IPv6 addresses on overlay networks ----------------------------------------------------------------------
def derive_ipv6(subnet: str, address: str) -> str:
    """Return the IPv6 address of a task, service or gateway: the subnet prefix plus its IPv4 address.

    A derived address needs no storage or transmission, and is always consistent with the IPv4 address.
    Returns an empty string if the network has no IPv6 `subnet`.
    """
    if not subnet or not address:
        return ""
    return socket.inet_ntop(socket.AF_INET6, ipv6_prefix_bytes(subnet) + socket.inet_aton(address))


def extract_ipv4(address: str) -> str:
    """Return the IPv4 address embedded in a derived IPv6 address."""
    return socket.inet_ntoa(socket.inet_pton(socket.AF_INET6, address)[12:])


@lru_cache(maxsize=1024)
def ipv6_prefix_bytes(subnet: str) -> bytes:
    """Return the 12-byte prefix that precedes the embedded IPv4 address."""
    return IPv6Network(subnet).network_address.packed[:12]
