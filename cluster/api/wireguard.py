"""WireGuard between the nodes of a swarm: its settings, and what each node reports of its device.

The swarm has a subnet, and a node's address is the subnet's base plus the node's number. All other traffic
between nodes uses these addresses. docs/design/wireguard.md has the whole.
"""

import enum
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv4Network, ip_address, ip_network

from cluster.api.addresses import with_port
from cluster.api.ids import Id
from cluster.api.values import Value

WIREGUARD = "io.shoal.wireguard"
"""A label of the cluster, `true` or `false`: whether the nodes speak with each other by WireGuard."""
RELAY = "io.shoal.relay"
"""A label of a node: `true` lets a worker pass packets on between nodes that do not reach each other."""
WIREGUARD_MTU = "io.shoal.wireguard-mtu"
"""A label of the cluster: the MTU of the WireGuard devices."""
DEFAULT_MTU = 1330
"""1410 bytes outside with IPv6, which DSL, DS-Lite and most mobile lines carry. Overlays get 1280, the least
that IPv6 allows.
"""
_MTUS = range(576, 1441)
PORT = 51820
PREFIX = 20
"""The subnet has an address for every node number."""


class TunnelStep(enum.IntEnum):
    """How far a swarm has moved into its tunnel, or out of it. Each step ends when all ready nodes have done
    it.
    """

    COMPLETE = 0
    """As from the start in a swarm that was founded with a tunnel."""
    DEVICES = 1
    """The nodes make their devices and hear each other. Nothing else uses the tunnel."""
    TRAFFIC = 2
    """The traffic between tasks uses it."""
    ADDRESSES = 3
    """The nodes advertise their addresses in it, the managers one after the other."""
    FORMER_ADDRESSES = 4
    FORMER_TRAFFIC = 5
    """The way back. Then the tunnel is removed."""

    @property
    def carries_traffic(self) -> bool:
        return self not in (TunnelStep.DEVICES, TunnelStep.FORMER_TRAFFIC)

    @property
    def has_addresses(self) -> bool:
        return self in (TunnelStep.COMPLETE, TunnelStep.ADDRESSES)


class TunnelPlan(Value, frozen=True, kw_only=True):
    """The managers' settings of the tunnel, which all nodes get."""

    subnet: str
    step: TunnelStep = TunnelStep.COMPLETE
    turn: Id = ""
    """The manager that changes its address now."""
    mtu: int = DEFAULT_MTU


class TunnelEnd(Value, frozen=True, kw_only=True):
    """How other nodes reach this one's device, and whom it reaches. Only the node itself writes it.

    It needs no feature level of its own: only a swarm with the label has such nodes.
    """

    key: str
    """The public key, in base64."""
    next: str = ""
    """The key that it uses soon. Everybody has to know it before."""
    endpoints: tuple[str, ...] = ()
    """`host:port` at which all hosts reach it, the best one first; none behind an address translator."""
    local: tuple[str, ...] = ()
    """The same with its private addresses, at which only its neighbours do."""
    seen: Mapping[str, str] = {}
    """Only of relays: from where nodes without `endpoints` speak, by their number."""
    met: tuple[int, ...] = ()
    """The numbers of nodes that it reaches directly, although neither side has endpoints for the other."""
    lost: tuple[int, ...] = ()
    """The numbers of nodes that it should reach directly, and does not."""
    driver: str = ""
    """What carries its packets: `kernel` or `wireguard-go`."""
    heard: int = 0
    """Only in the step `DEVICES`: the number of nodes that it hears, itself or by a relay."""
    step: TunnelStep = TunnelStep.COMPLETE
    """The last step that it has done."""


class TunnelSettings(Value, frozen=True, kw_only=True):
    """A node's place in the tunnel, which it keeps on its disk."""

    subnet: str
    number: int
    port: int = PORT
    given: tuple[str, ...] = ()
    """The endpoints that the user has named, as `host:port`."""
    entrances: tuple[str, ...] = ()
    """Where the node joined: a manager's address outside of the tunnel (host:port), maybe with a name."""
    former: str = ""
    """The address that the node advertised before the swarm had a tunnel."""
    mtu: int = DEFAULT_MTU

    @property
    def address(self) -> str:
        return tunnel_address(self.subnet, self.number)


def parse_tunnel_mtu(labels: Mapping[str, str]) -> int:
    """Return the MTU in the cluster's labels, or the default. Raises ValueError."""
    text = labels.get(WIREGUARD_MTU) or str(DEFAULT_MTU)
    if not (text.isdecimal() and len(text) < 5 and int(text) in _MTUS):
        raise ValueError(f"invalid WireGuard MTU {text[:20]!r}: use a number from {_MTUS[0]} to {_MTUS[-1]}")
    return int(text)


def is_inside(address: str, subnet: str) -> bool:
    """True if this IPv4 address (`host` or `host:port`) is in the tunnel."""
    host = address.rpartition(":")[0] if address.count(":") == 1 else address
    return ":" not in host and bool(host) and ip_address(host) in IPv4Network(subnet)


def tunnel_address(subnet: str, number: int) -> str:
    """Return a node's address in the tunnel."""
    return str(IPv4Network(subnet).network_address + number)


def possible_subnets() -> Sequence[IPv4Network]:
    """Return the subnets among which one is chosen for a new tunnel."""
    return tuple(IPv4Network("10.0.0.0/8").subnets(new_prefix=PREFIX))


def entrance(end: TunnelEnd, port: int) -> str:
    """Return where others reach another port of this node from outside of the tunnel; empty if nowhere.

    IPv4 comes first, as more hosts have it.
    """
    hosts = sorted(map(host_of, end.endpoints), key=lambda host: ":" in host)
    return with_port(hosts[0], port) if hosts else ""


# -- endpoints -----------------------------------------------------------------------------------------------
_PRIVATE = tuple(
    map(
        ip_network,
        (
            *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "127.0.0.0/8", "169.254.0.0/16"),
            "100.64.0.0/10",  # of providers that translate the addresses of their customers
            *("fc00::/7", "fe80::/10", "::1/128"),
        ),
    )
)


def is_private(host: str) -> bool:
    """True if only neighbours reach this address."""
    address = ip_address(host)
    return any(address in network for network in _PRIVATE)


def is_name(host: str) -> bool:
    """True for a host name in the place of an address."""
    try:
        ip_address(host)
    except ValueError:
        return True
    return False


def host_of(endpoint: str) -> str:
    """Return the address in `host:port` or `[v6]:port`."""
    return endpoint.rpartition(":")[0].strip("[]")


def own_endpoints(
    hosts: Iterable[str], *, port: int, given: tuple[str, ...] = ()
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return a node's `endpoints` and `local` ones, from its addresses and what the user has named."""
    public, private = list(given), list[str]()
    for host in hosts:
        endpoint = with_port(host, port)
        if endpoint not in given:
            (private if is_private(host) else public).append(endpoint)
    return tuple(public), tuple(private)
