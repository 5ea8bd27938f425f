"""Names of the data plane's kernel objects, as seen by a restarted daemon, `shoal doctor` and operators.

Interface names are limited to 15 characters: a 3-character prefix plus the first 12 characters of the network
ID. Rules match the prefix with a wildcard.
"""

from functools import lru_cache
from ipaddress import IPv4Network
from socket import AF_INET, inet_pton

from shoal_common.api.ids import Id

BRIDGE_PREFIX = "sb-"
VXLAN_PREFIX = "sv-"
ENCRYPTED_PREFIX = "sc-"
"""Prefix of the TAP device that an encrypted overlay uses instead of a VXLAN device."""
ROUTING_MESH_DEVICE = "shoal_link"
"""Carries published port connections from the node that the client connected to, to the task's node."""
WIREGUARD_DEVICE = "shoal_wg"
"""Exists only in clusters that use the WireGuard mesh."""
GATEWAY_BRIDGE = "shoal_gw"
"""Node-local bridge for tasks that publish a port but have only internal networks."""
ENGINE_BRIDGE_PREFIXES = ("docker", "br-", "podman", "cni-podman", "shoal0")
"""How Docker, Podman and the containerd driver name the bridges of their own networks."""
ROUTING_MESH_IPV6_SUBNET = "fd53:686f:616c::/96"
"""The same in every cluster, because no other network routes to it. The low 32 bits of a node's address are
its IPv4 routing mesh address.
"""
ROUTING_MESH_VNI = 4096
"""Overlay VNIs are allocated from 4097 upward."""
NETWORK_LABEL = "shoal.network"
TABLE = "shoal"
"""Shoal's nftables table, in the node's namespace and in every task's."""
ANCHOR_TABLE = "shoal_anchor"
"""A table of empty NAT chains, which keeps NAT active for live connections while `TABLE` is replaced."""
SHADOW_TABLE = "shoal_next"
"""A temporary copy of `TABLE` that filters packets while `TABLE` is replaced."""
EGRESS_TABLE = "shoal_egress"
"""An `inet` table in the node's namespace, while a task with an egress list runs there."""


_ID_LENGTH = 12
_DEVICE_NAME_LENGTH = len(BRIDGE_PREFIX) + _ID_LENGTH


def bridge_name_for(network_id: Id) -> str:
    return BRIDGE_PREFIX + network_id[:_ID_LENGTH]


def vxlan_name_for(network_id: Id) -> str:
    return VXLAN_PREFIX + network_id[:_ID_LENGTH]


def tap_name_for(network_id: Id) -> str:
    return ENCRYPTED_PREFIX + network_id[:_ID_LENGTH]


def is_network_device(interface: str, *prefixes: str) -> bool:
    """Return True if the interface name is one of the prefixes followed by a truncated network ID.

    Unused devices are deleted, so the check must not match an operator's interface such as `sv-lan`.
    """
    return (
        interface.startswith(prefixes)
        and len(interface) == _DEVICE_NAME_LENGTH
        and interface[-_ID_LENGTH:].isalnum()
    )


def engine_network_name_for(network_id: Id) -> str:
    """Return the name of the engine bridge network that backs an overlay."""
    return f"shoal-{network_id[:_ID_LENGTH]}"


def derive_mac(address: str) -> str:
    """Derive a MAC address from an IPv4 address, so that MAC addresses need not be distributed."""
    return "02:42:" + inet_pton(AF_INET, address).hex(":")


@lru_cache(maxsize=4096)  # Each endpoint update needs the address of every node and backend.
def routing_mesh_address(subnet: str, number: int) -> str:
    """Return a node's routing mesh address: the subnet's network address plus the node number."""
    return str(IPv4Network(subnet, strict=False).network_address + number)
