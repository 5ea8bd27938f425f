"""The zone data that the daemon sends to the node's DNS server over the control socket."""

from collections.abc import Mapping

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.values import Value

DNS_SERVER_PORTS = (20053, 21053, 22053, 23053)
"""Candidate ports for the DNS server, in order of preference. Port 53 is left to other software, which often
binds it on all addresses. nftables rules redirect tasks' queries from port 53 (see `isolation`).
"""


class NameTargets(Value, frozen=True, kw_only=True):
    """The addresses that one name resolves to on one network."""

    vips: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    """Addresses of ready tasks. Returned if there is no VIP, or if Shoal does not program the client's
    namespace.
    """
    is_container: bool = False
    """True for a hostname or replica name. A service with the same name takes precedence."""
    group: str = ""
    """If set, the service's tasks that are in this group are added to `tasks`."""
    peer_group: str = ""
    """Like `group`, but only for queries from the service's own tasks."""
    rank: int = 0
    """If several tasks of a service have the name, or the service itself, only the lowest rank counts."""


class ServiceNames(Value, frozen=True, kw_only=True):
    """The DNS names of one service, one task or a network's attachments, on one network."""

    names: Mapping[str, NameTargets] = {}
    """Keyed by lowercase name."""
    stack: str = ""
    """The service's stack. Tasks in this stack prefer this service to others with the same name."""
    ptr_records: Mapping[str, str] = msgspec.field(default={}, name="Pointers")
    """Maps addresses to names for reverse lookups. The network name is appended in responses."""
    groups: Mapping[str, str] = {}
    """A task's address, by each group of its service that it is in. See `NameTargets.group`."""


def format_task_owner(service_id: Id, task_id: Id) -> str:
    """Return the key of a task's entries. It sorts after the service ID, which is its service's key."""
    return f"{service_id}/{task_id}"


def get_owning_service(owner: str) -> Id:
    return owner.partition("/")[0]


def format_last_served_key(network_id: Id) -> str:
    """Return the key of the zone with the names that only stopping tasks see. See `last_served`."""
    return f"{network_id}/last"


class NetworkZone(Value, frozen=True, kw_only=True):
    """The DNS names of one network."""

    network_id: Id
    name: str
    subnet: str = ""
    gateway: str = ""
    """The DNS server address for the network's containers on this node."""
    services: Mapping[str, ServiceNames] = {}
    """Keyed by service or task, so that changes can be sent and indexed individually. Records of services
    that share a name are merged.
    """
    is_synced: bool = msgspec.field(default=True, name="Told")
    """False until the managers have sent the network's endpoints. Until then, unknown names do not get
    NXDOMAIN.
    """
    ipv6_subnet: str = ""
    """If set, names also have AAAA records, derived from their IPv4 addresses."""


class EngineResolver(Value, frozen=True, kw_only=True):
    """The engine's resolver in a container that was not created on a Shoal network.

    It resolves names on the container's other networks, and forwards to its upstream servers.
    """

    pid: int
    namespace: int
    """Inode of the network namespace, which guards against PID reuse."""


class EgressNames(Value, frozen=True, kw_only=True):
    """The only outside names that a task may resolve."""

    task_id: Id
    names: tuple[tuple[str, int], ...] = ()
    """Each name or wildcard of its list, with the entry's port."""
    search: tuple[str, ...] = ()
    """The task's search domains."""
    gateway_mac: str = ""
    """Identifies the task on the gateway bridge, where its IP address is known only after it has started."""


class DnsClient(Value, frozen=True, kw_only=True):
    """A local task, identified by the source address of its queries."""

    addresses: tuple[str, ...]
    networks: tuple[Id, ...] = ()
    """In search order."""
    is_pending: bool = msgspec.field(default=False, name="Held")
    """True until the task's VIP rules are programmed. Before that, a VIP would be unreachable."""
    has_egress: bool = msgspec.field(default=True, name="Outbound")
    """True if the task may resolve external names, because one of its networks is not internal."""
    stack: str = ""
    """The task's stack, if any."""
    service_id: Id = ""
    upstreams: tuple[str, ...] = ()
    """The task's upstream nameservers. If empty, the host's are used."""
    resolver: EngineResolver | None = None
    """If set, queried instead of the upstream servers."""
    egress: EgressNames | None = None


class Zone(Value, frozen=True, kw_only=True):
    """The complete state of the DNS server."""

    networks: Mapping[Id, NetworkZone] = {}
    clients: tuple[DnsClient, ...] = msgspec.field(default=(), name="Callers")
