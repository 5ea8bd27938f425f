"""What the name server of a node knows, as the daemon sends it over the control socket. Pure values."""

from collections.abc import Mapping

from cluster.api.ids import Id
from cluster.api.values import Value

NAME_SERVER_PORTS = (20053, 21053, 22053, 23053)
"""Where the name server may listen at the gateways, in order of preference. Port 53 is left to other
programs, which often want it at all addresses; rules lead the tasks' questions from there to the name server
(`isolation`).
"""


class NameTargets(Value, frozen=True, kw_only=True):
    """The addresses of one name on one network."""

    vips: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    """The ready tasks.

    They are the answer without a VIP, or if the caller's namespace is not programmed by us.
    """
    is_container: bool = False
    """True for a hostname or a replica's name. It never takes traffic from a service with that name."""


class ServiceNames(Value, frozen=True, kw_only=True):
    """The names of one service, or of the attachments of a network, on one network."""

    names: Mapping[str, NameTargets] = {}
    """By name in lower case."""
    stack: str = ""
    """The service's stack. Its tasks find this service before others of the same name."""
    pointers: Mapping[str, str] = {}
    """Addresses and their names; the network's name is appended."""


class NetworkZone(Value, frozen=True, kw_only=True):
    """The names of one network."""

    network_id: Id
    name: str
    subnet: str = ""
    gateway: str = ""
    """The address at which its containers reach the name server on this node."""
    services: Mapping[str, ServiceNames] = {}
    """By service, so that a changed one is sent and indexed alone.

    Services that share a name share its answer.
    """
    told: bool = True
    """False until the managers have said who is on the network. Until then, unknown names are not denied."""
    ipv6_subnet: str = ""
    """If it is set, names have IPv6 addresses as well, which follow from the others."""


class EngineResolver(Value, frozen=True, kw_only=True):
    """The engine's resolver in a container that was not created for one of our networks.

    It knows the containers on its other networks, and its upstream servers.
    """

    pid: int
    namespace: int
    """The identity of its network namespace. The pid alone may belong to another process by now."""


class DnsClient(Value, frozen=True, kw_only=True):
    """A task of this node, recognised by the address from which it asks."""

    addresses: tuple[str, ...]
    networks: tuple[Id, ...] = ()
    """In the order in which they are searched."""
    held: bool = False
    """True while its VIPs are not programmed. An answer with a VIP would lead nowhere."""
    outbound: bool = True
    """True if it may ask about the outside, because one of its networks leads there."""
    stack: str = ""
    """The stack that it belongs to, if any."""
    upstreams: tuple[str, ...] = ()
    """Its own name servers; empty for those of the host."""
    resolver: EngineResolver | None = None
    """If set, it is asked instead of the upstream servers."""


class Zone(Value, frozen=True, kw_only=True):
    """Everything that the name server knows."""

    networks: Mapping[Id, NetworkZone] = {}
    callers: tuple[DnsClient, ...] = ()
