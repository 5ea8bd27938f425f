"""Identifies stale conntrack entries. No I/O; `kernel.conntrack` lists and deletes them.

NAT rules apply only to the first packet of a flow, and conntrack keeps the result as long as packets arrive.
A UDP client whose first datagram found no task, or whose task has since exited, would therefore be
blackholed. Such entries are deleted as soon as a task is available.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import extract_ipv4
from shoal_common.api.values import Value
from worker.data_plane.plan.published_ports import DNS_PORT, LOOPBACK, Port, PortConflicts, PublishedPort
from worker.data_plane.plan.roles import Primaries
from worker.data_plane.plan.shards import diff_keys, diff_maps

TCP, UDP = "tcp", "udp"
_MAX_QUERIES = 100


class Flow(Value, frozen=True, kw_only=True):
    """A TCP or UDP conntrack entry."""

    protocol: str
    destination: str = msgspec.field(name="To")
    """The original destination address. IPv6 addresses are reduced to their embedded IPv4 address."""
    port: int
    reply_source: str = msgspec.field(name="AnsweredBy")
    """The destination address after DNAT."""
    seen_reply: bool = msgspec.field(default=True, name="Answered")
    raw_key: bytes = msgspec.field(default=b"", name="Identity")
    """The encoded tuple and zone that identify the entry to the kernel."""
    raw_reply: bytes = b""
    """The encoded tuple of the reply direction."""
    is_forwarded: bool = False
    """True if another node forwarded the flow over the routing mesh."""
    is_closed: bool = False
    """True for a TCP connection that has ended."""

    @property
    def can_delete(self) -> bool:
        """True if the entry is safe to delete.

        TCP entries are kept if they have seen a reply or were already DNATed, even to a task that is
        stopping.
        """
        return self.protocol == UDP or (not self.seen_reply and self.reply_source == self.destination)


class FlowQuery(Value, frozen=True, kw_only=True):
    """Filter for a conntrack dump. The table can have a hundred thousand unrelated entries."""

    protocol: str = UDP
    port: int = 0
    """0 matches any port."""
    reply_source: str = msgspec.field(default="", name="AnsweredBy")
    """Empty matches any address."""
    untranslated: bool = False
    """Match only flows without DNAT."""


UNREPLIED_TCP = FlowQuery(protocol=TCP, untranslated=True)


class ServedPort(Value, frozen=True, kw_only=True):
    """The backends of a published port on this node."""

    backends: frozenset[str] = msgspec.field(default=frozenset(), name="By")
    """The addresses of the local tasks that receive new connections."""
    nodes: Collection[str] = ()
    """The addresses of the other nodes that do."""
    is_reserved: bool = msgspec.field(default=True, name="Ours")
    """False if another process uses the port."""
    excluded_addresses: frozenset[str] = msgspec.field(default=frozenset(), name="TakenAt")
    """Local addresses on which another process serves the port."""
    primaries: Primaries | None = None
    """See `PublishedPort.primaries`."""
    ipv6_aliases: Mapping[str, str] = {}
    """For a local task's address, the IPv4 address that its IPv6 flows are reported with."""

    def has_destination(self, address: str) -> bool:
        return address in self.backends or address in self.nodes

    def is_served_at(self, address: str) -> bool:
        return self.is_reserved and address not in self.excluded_addresses


NOT_SERVED = ServedPort(is_reserved=False)


class LostDestinations(Value, frozen=True, kw_only=True):
    """The destinations of tasks on lost nodes, whose TCP connections must be reset. See `lost_tasks`."""

    addresses: Mapping[Id, frozenset[str]] = {}
    """For each local task, the lost IPv4 and IPv6 addresses on its networks."""
    ports: frozenset[tuple[str, int]] = frozenset()
    """See `LostTask.ports`."""


def build_served_ports(
    ports: Iterable[PublishedPort], conflicts: PortConflicts, gateways: Iterable[str]
) -> dict[Port, ServedPort]:
    """Return the backends of each published port.

    `gateways` lists the addresses where tasks query DNS, which are excluded if port 53 is published.
    """
    served = {}
    for port in ports:
        excluded_addresses = {
            address
            for address, protocol, number in conflicts.in_use_at
            if protocol == port.protocol and number == port.port
        }
        if port.port == DNS_PORT:
            excluded_addresses.update(gateways)
        ipv6_aliases = {address: extract_ipv4(ipv6) for address, ipv6 in port.local_ipv6.items()}
        served[port.key] = ServedPort(
            backends=frozenset(
                (*port.local, *(ipv6_aliases[key] for key in port.local if key in ipv6_aliases))
            ),
            nodes=port.remote,
            is_reserved=port.key not in conflicts.in_use,
            excluded_addresses=frozenset(excluded_addresses),
            primaries=port.primaries,
            ipv6_aliases=ipv6_aliases,
        )
    return served


def build_flow_queries(
    before: Mapping[Port, ServedPort] | None, after: Mapping[Port, ServedPort]
) -> set[FlowQuery]:
    """Return the conntrack queries that find potentially stale flows after a change.

    `before` is None if the table is new, in which case any flow may be stale.
    """
    queries = set[FlowQuery]()
    if before is None:
        for protocol, _, number in after:
            if protocol == UDP:
                queries.add(FlowQuery(protocol=UDP, port=number))
        if after:
            queries.add(UNREPLIED_TCP)
        return _merge_port_queries(queries)
    changed, removed = diff_maps(before, after)
    for port in (*changed, *removed):
        old, new = before.get(port, NOT_SERVED), after.get(port, NOT_SERVED)
        queries.update(_build_port_queries(port, old, new))
    return _merge_port_queries(queries)


def _merge_port_queries(queries: set[FlowQuery]) -> set[FlowQuery]:
    """Each query scans the whole table, so a range of ports gets one query for any port."""
    if len(queries) <= _MAX_QUERIES:
        return queries
    return {msgspec.structs.replace(query, port=0) for query in queries}


def _build_port_queries(port: Port, old: ServedPort, new: ServedPort) -> Iterator[FlowQuery]:
    """Yield the queries for the flows to one port that a change may have made stale.

    UDP has no connection teardown, so a client would keep sending to a removed task, or keep bypassing the
    rule for a newly published port. For TCP, only unreplied attempts matter, because the client retransmits
    them.
    """
    protocol, _, number = port
    was_served = old.is_reserved and old.excluded_addresses <= new.excluded_addresses
    is_newly_served = new.is_reserved and not was_served
    if protocol == UDP:
        for address in (*(old.backends - new.backends), *diff_keys(old.nodes, new.nodes)[1]):
            yield FlowQuery(port=number, reply_source=address)
        if (new.backends or new.nodes) and (is_newly_served or not (old.backends or old.nodes)):
            yield FlowQuery(port=number, untranslated=True)
    elif is_newly_served:
        yield UNREPLIED_TCP


def is_stale_flow(
    flow: Flow,
    before: Mapping[Port, ServedPort],
    after: Mapping[Port, ServedPort],
    local_addresses: frozenset[str],
) -> bool:
    """Return True if a flow to a published port does not point to one of the port's current backends."""
    old, new = _find_served_port(flow, before), _find_served_port(flow, after)
    if new.has_destination(flow.reply_source) or not flow.can_delete:
        return False
    return old.has_destination(flow.reply_source) or (
        flow.destination in local_addresses and new.is_served_at(flow.destination)
    )


def find_demoted_port_flows(
    flows: Iterable[Flow], key: Port, ports: Mapping[Port, ServedPort], valid: frozenset[str]
) -> list[Flow]:
    """Return the translated flows to a primary-only port that do not lead to a `valid` destination."""
    port = ports[key]
    valid |= {port.ipv6_aliases.get(address, address) for address in valid}
    stale = []
    for flow in flows:
        # Other nodes forward to the routing mesh address, even if the port is bound to another one.
        is_direct = _find_served_port(flow, ports) is port and port.is_served_at(flow.destination)
        if (is_direct or (flow.is_forwarded and flow.port == key[2])) and flow.reply_source not in valid:
            stale.append(flow)
    return stale


def _find_served_port(flow: Flow, ports: Mapping[Port, ServedPort]) -> ServedPort:
    """Return the port that the flow is addressed to. A specific host IP takes precedence over a wildcard."""
    exact_match = ports.get((flow.protocol, flow.destination, flow.port))
    if exact_match is None and flow.destination.startswith("127.") and flow.reply_source != flow.destination:
        # The HTTP ingress proxy has connected through a lane or a sticky slot.
        exact_match = ports.get((flow.protocol, LOOPBACK, flow.port))
    return exact_match or ports.get((flow.protocol, "", flow.port), NOT_SERVED)
