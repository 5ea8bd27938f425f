"""Subnet and address selection, and nftables rule generation, for bridge networks without dockerd."""

from collections.abc import Collection, Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network

import msgspec

from shoal_common.api.values import Value
from worker.interfaces import BridgeNetwork, EngineError, EngineNetwork

_POOLS = (
    *(IPv4Network(f"172.{number}.0.0/16") for number in range(18, 32)),
    *IPv4Network("192.168.0.0/16").subnets(new_prefix=20),
)
"""Docker's default address pools."""
NFT_TABLE = "ip shoal_engine"
"""The nftables table that holds all engine rules. It is always replaced as a whole."""


class ContainerInterface(Value, frozen=True, kw_only=True):
    """A container's interface on a bridge."""

    network: BridgeNetwork
    address: str
    mac: str
    index: int = msgspec.field(name="Number")
    """0 for eth0."""
    host_ifname: str = msgspec.field(name="HostName")
    """Name of the host end of the veth pair, at most 15 characters."""
    ipv6: str = ""
    """Empty on a network without IPv6."""

    @property
    def name(self) -> str:
        """Interface name inside the container."""
        return f"eth{self.index}"


# -- subnets and addresses -----------------------------------------------------------------------------------
def find_free_subnet(in_use: Iterable[str]) -> IPv4Network:
    """Return the first default pool that overlaps no subnet in use. Raises EngineError."""
    others = [IPv4Network(subnet, strict=False) for subnet in in_use]
    for pool in _POOLS:
        if not any(pool.overlaps(other) for other in others):
            return pool
    raise EngineError(
        "could not find an available, non-overlapping IPv4 address pool. Remove unused networks",
        code="address_pool_exhausted",
    )


def find_free_address(network: BridgeNetwork, in_use: Collection[str], *, last_allocated: str) -> str:
    """Return the next free address after `last_allocated`, wrapping around. Raises EngineError.

    This delays reuse, because peers may still send to an address that was just released.
    """
    subnet = IPv4Network(network.subnet)
    first, size = int(subnet.network_address), subnet.num_addresses
    start = int(IPv4Address(last_allocated)) - first if last_allocated else 0
    for step in range(1, size + 1):
        offset = (start + step) % size
        address = str(IPv4Address(first + offset))
        if 0 < offset < size - 1 and address != network.gateway and address not in in_use:
            return address
    raise EngineError(
        f"no available IPv4 addresses on network {network.name} ({network.subnet})",
        code="subnet_exhausted",
        network=network.name,
    )


def plan_interface(
    network: BridgeNetwork, requested: EngineNetwork, address: str, *, index: int, container_id: str
) -> ContainerInterface:
    """Build a container's interface settings. As in Docker, the MAC defaults to one derived from the IP."""
    # The first byte marks the address as locally administered.
    derived_mac = "02:42:" + ":".join(f"{byte:02x}" for byte in IPv4Address(address).packed)
    return ContainerInterface(
        network=network,
        address=address,
        mac=requested.mac or derived_mac,
        index=index,
        host_ifname=f"{host_veth_prefix(container_id)}{index}",
        ipv6=requested.ipv6,
    )


def host_veth_prefix(container_id: str) -> str:
    """Return the name prefix of the container's host-side interfaces."""
    return f"sp{container_id[:10]}"


def find_default_route_interface(interfaces: Sequence[ContainerInterface]) -> ContainerInterface | None:
    """Return the first interface on a non-internal network, which gets the default route."""
    return next((interface for interface in interfaces if not interface.network.internal), None)


# -- published ports and rules -------------------------------------------------------------------------------
class HostPort(Value, frozen=True, kw_only=True):
    """A host port that is forwarded to a container."""

    container_id: str
    protocol: str
    published: int
    """Host port. `target` is the container port."""
    address: str
    target: int
    host_ip: str = ""
    """Empty for all host addresses."""


def render_nft_rules(networks: Iterable[BridgeNetwork], ports: Iterable[HostPort] = ()) -> str:
    """Render the nftables table for all networks.

    The rules masquerade outbound traffic, isolate internal networks and DNAT published ports. To serve
    clients on 127.0.0.1, bridges accept loopback addresses (`interfaces.enable_route_localnet`), so packets
    from containers to those addresses are dropped.
    """
    masquerade_rules, isolation_rules, loopback_rules = [], [], list[str]()
    dnat_rules = [
        f"    {f'ip daddr {item.host_ip}' if item.host_ip else 'fib daddr type local'} "
        f"{item.protocol} dport {item.published} dnat to {item.address}:{item.target}"
        for item in ports
    ]
    for network in sorted(networks, key=lambda item: item.name):
        if network.internal:
            isolation_rules += [
                f'    iifname "{network.bridge}" oifname != "{network.bridge}" drop',
                f'    oifname "{network.bridge}" iifname != "{network.bridge}" drop',
            ]
        else:
            masquerade_rules.append(f'    ip saddr {network.subnet} oifname != "{network.bridge}" masquerade')
            # Hairpin NAT: when containers connect through a host port, replies must also go through the host.
            masquerade_rules.append(
                f"    ip saddr {network.subnet} ip daddr {network.subnet} ct status dnat masquerade"
            )
        # A container cannot reply to a source address of 127.0.0.1.
        masquerade_rules.append(f'    ip saddr 127.0.0.0/8 oifname "{network.bridge}" masquerade')
        loopback_rules.append(f'    iifname "{network.bridge}" ip daddr 127.0.0.0/8 drop')
    return "\n".join(
        [
            f"table {NFT_TABLE}",
            # The table is declared first, because `nft` fails to delete a missing table.
            f"delete table {NFT_TABLE}",
            f"table {NFT_TABLE} {{",
            *(
                "  chain postrouting {",
                "    type nat hook postrouting priority 100;",
                *masquerade_rules,
                "  }",
            ),
            *("  chain prerouting {", "    type nat hook prerouting priority -100;", *dnat_rules, "  }"),
            *("  chain output {", "    type nat hook output priority -100;", *dnat_rules, "  }"),
            *("  chain loopback {", "    type filter hook prerouting priority -300;", *loopback_rules, "  }"),
            *("  chain forward {", "    type filter hook forward priority -10;", *isolation_rules, "  }"),
            "}",
            "",
        ]
    )
