"""Resolves DNS queries against the zone, based on the client's networks and stack. Performs no I/O."""

from collections.abc import Hashable, Mapping, Sequence
from functools import cached_property, lru_cache
from ipaddress import IPv4Address, IPv4Network
from random import Random
from socket import AF_INET6, inet_aton, inet_pton
from typing import Any, NamedTuple

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import extract_ipv4, ipv6_prefix_bytes
from shoal_common.api.values import Value
from worker.data_plane.dns import wire
from worker.data_plane.dns.zone_update import diff_by_value
from worker.data_plane.plan.object_names import GATEWAY_BRIDGE
from worker.data_plane.plan.zone import (
    DnsClient,
    EngineResolver,
    NameTargets,
    NetworkZone,
    ServiceNames,
    Zone,
    format_last_served_key,
    get_owning_service,
)


class Answer(Value, frozen=True, kw_only=True):
    """Respond locally with these records and response code."""

    records: tuple[bytes, ...] = ()
    code: int = wire.NOERROR
    limited_task: Id = ""
    """If set, the name is refused because this task's egress list lacks it."""


class Defer(Value, frozen=True):
    """Hold the query until the client's VIPs are programmed and its networks' records have arrived."""


class Forward(Value, frozen=True, kw_only=True):
    """Forward an external name to these servers or, if there are none, to the host's."""

    upstreams: tuple[str, ...] = ()
    limited_task: Id = ""
    """If set, this task's egress list has the name, so it may reach the answer's addresses on `ports`."""
    ports: frozenset[int] = frozenset()


class ForwardToEngine(Value, frozen=True, kw_only=True):
    """Forward an external name to the engine's resolver in the client's container."""

    resolver: EngineResolver


Decision = Answer | Defer | Forward | ForwardToEngine
_NO_NAMES = ServiceNames()


# -- per-network index ---------------------------------------------------------------------------------------
class _NetworkIndex:
    """Index of one network's records by wire-format name.

    The previous index is updated in place, so that adding a name does not copy thousands of others. Records
    are encoded by the first query after a change.
    """

    def __init__(self, zone: NetworkZone, previous: _NetworkIndex | None = None) -> None:
        self.zone = zone
        self._prefix = ipv6_prefix_bytes(zone.ipv6_subnet) if zone.ipv6_subnet else b""
        self.contents = _Contents()
        known: Mapping[str, ServiceNames] = {}
        if previous is not None and previous.zone.ipv6_subnet == zone.ipv6_subnet:
            self.contents, known = previous.contents, previous.zone.services
        changed, removed = diff_by_value(known, zone.services)
        for owner in (*removed, *changed):
            self.contents.update(owner, known.get(owner, _NO_NAMES), changed.get(owner, _NO_NAMES))

    @cached_property
    def subnet(self) -> IPv4Network | None:
        return IPv4Network(self.zone.subnet, strict=False) if self.zone.subnet else None

    @cached_property
    def suffix(self) -> bytes:
        return wire.encode_name(self.zone.name)

    def to_ipv4(self, address: str) -> str:
        """Map an address to its IPv4 form. Return an empty string for IPv6 addresses outside this network."""
        if ":" not in address:
            return address
        has_prefix = self._prefix and inet_pton(AF_INET6, address).startswith(self._prefix)
        return extract_ipv4(address) if has_prefix else ""

    def find_ptr_record(self, address: str) -> bytes | None:
        """Return the PTR record for an address, or None."""
        owners = self.contents.pointers.get(self.to_ipv4(address))
        # A service sorts before its tasks, so a replica's address has the replica's name.
        name = owners[min(owners)] if owners else None
        # A Compose name can be too long for DNS.
        if name is None or not 0 < len(wire.encode_name(f"{name}.{self.zone.name}")) <= 255:
            return None
        return wire.encode_ptr_record(f"{name}.{self.zone.name}")

    def find(
        self, name: bytes, stack: str = "", *, is_container: bool = False, client_service: Id = ""
    ) -> _Records | None:
        """Return the records for `name` or `name.network`.

        `stack` restricts the search to that stack's services. `is_container` selects container names instead
        of service names.
        """
        names = self.contents.names
        if name not in names:
            if not (self.suffix and name.endswith(self.suffix) and len(name) > len(self.suffix)):
                return None
            # Wire-format names end with the empty root label.
            name = name[: -len(self.suffix)] + b"\0"
            if name not in names:
                return None
        records = [
            entry.peer_records if entry.service == client_service else entry.records
            for entry in self.contents.encoded.get(name) or self.contents.encode(name, self._prefix)
            if stack in ("", entry.stack) and entry.is_container is is_container
        ]
        if not records:
            return None
        return records[0] if len(records) == 1 else _merge_records(records)


class _Records(msgspec.Struct, frozen=True, kw_only=True):
    """Encoded address records for a name."""

    vips: tuple[bytes, ...]
    tasks: tuple[bytes, ...]
    ipv6: _Records | None = None
    """The corresponding AAAA records, if the network has IPv6."""


class _Entry(NamedTuple):
    """One service's records for a name."""

    stack: str
    records: _Records
    is_container: bool
    service: Id
    peer_records: _Records
    """The records for the service's own tasks."""


class _Contents:
    """The names, groups and reverse names of one network, each by the services and tasks that have them."""

    def __init__(self) -> None:
        self.names: dict[bytes, dict[tuple[str, str], tuple[str, NameTargets]]] = {}
        """(stack, targets) by owner and the name as the owner spells it."""
        self.pointers: dict[str, dict[str, str]] = {}
        self._members: dict[tuple[Id, str], dict[str, str]] = {}
        """Task addresses by (service, group)."""
        self.encoded: dict[bytes, list[_Entry]] = {}
        self._encoded_from: dict[tuple[Id, str], set[bytes]] = {}
        """The names in `encoded` that include each group."""

    def update(self, owner: str, before: ServiceNames, after: ServiceNames) -> None:
        changed, removed = diff_by_value(before.names, after.names)
        for name in (*removed, *(changed if before.stack == after.stack else after.names)):
            if key := wire.encode_name(name):
                targets = after.names.get(name)
                _set_claim(
                    self.names, key, (owner, name), None if targets is None else (after.stack, targets)
                )
                self.encoded.pop(key, None)
        if before.ptr_records != after.ptr_records:
            for address in {*before.ptr_records, *after.ptr_records}:
                _set_claim(self.pointers, address, owner, after.ptr_records.get(address))
        if before.groups != after.groups:
            for name in {*before.groups, *after.groups}:
                group = get_owning_service(owner), name
                _set_claim(self._members, group, owner, after.groups.get(name))
                for key in self._encoded_from.pop(group, ()):
                    self.encoded.pop(key, None)
        elif not after.names:
            # Forget the empty groups of a removed service.
            for targets in before.names.values():
                self._encoded_from.pop((owner, targets.group), None)
                self._encoded_from.pop((owner, targets.peer_group), None)

    def encode(self, name: bytes, ipv6_prefix: bytes) -> list[_Entry]:
        """Encode and cache the entries of a name, one for each service that has it."""
        by_service: dict[tuple[Id, str, bool], list[NameTargets]] = {}
        for (owner, _), (stack, targets) in sorted(self.names[name].items()):
            by_service.setdefault((get_owning_service(owner), stack, targets.is_container), []).append(
                targets
            )
        entries = self.encoded[name] = []
        for (service, stack, is_container), candidates in by_service.items():
            best = min(targets.rank for targets in candidates)
            vips, tasks, peers = list[str](), list[str](), list[str]()
            for targets in (targets for targets in candidates if targets.rank == best):
                vips += targets.vips
                tasks += targets.tasks
                for group, addresses in ((targets.group, tasks), (targets.peer_group, peers)):
                    if group:
                        addresses.extend(sorted(self._members.get((service, group), {}).values()))
                        self._encoded_from.setdefault((service, group), set()).add(name)
            records = _encode_records(vips, tasks, ipv6_prefix)
            peer_records = _encode_records(vips, tasks + peers, ipv6_prefix) if peers else records
            entries.append(_Entry(stack, records, is_container, service, peer_records))
        return entries


def _set_claim[K, V](claims: dict[K, dict[Any, V]], key: K, owner: Hashable, value: V | None) -> None:
    """Set an owner's value for a key, or remove it if it is None."""
    if value is not None:
        claims.setdefault(key, {})[owner] = value
    elif key in claims:
        claims[key].pop(owner, None)
        if not claims[key]:
            del claims[key]


def _encode_records(vips: Sequence[str], tasks: Sequence[str], ipv6_prefix: bytes) -> _Records:
    """Encode a name's records. IPv6 addresses are formed by prepending `ipv6_prefix` to the IPv4 address."""

    def encode(addresses: Sequence[str], prefix: bytes) -> tuple[bytes, ...]:
        return tuple(wire.encode_address_record(prefix + inet_aton(address)) for address in addresses)

    ipv6 = _Records(vips=encode(vips, ipv6_prefix), tasks=encode(tasks, ipv6_prefix)) if ipv6_prefix else None
    return _Records(vips=encode(vips, b""), tasks=encode(tasks, b""), ipv6=ipv6)


def _merge_records(record_sets: list[_Records]) -> _Records:
    """Merge the records of services that share an alias."""
    vips, tasks, ipv6 = list[bytes](), list[bytes](), list[_Records]()
    for records in record_sets:
        vips += records.vips
        tasks += records.tasks
        if records.ipv6 is not None:
            ipv6.append(records.ipv6)
    return _Records(vips=tuple(vips), tasks=tuple(tasks), ipv6=_merge_records(ipv6) if ipv6 else None)


# -- resolution ----------------------------------------------------------------------------------------------
class Resolver:
    """Resolves queries against one version of the zone.

    A new resolver is built for each zone change. It takes over the indexes of `previous`, which must not be
    used afterwards.
    """

    def __init__(self, zone: Zone, previous: Resolver | None = None) -> None:
        networks = {}
        for key, network in zone.networks.items():
            index = previous.networks.get(key) if previous else None
            # Reuse the indexes of unchanged networks.
            if index is None or index.zone is not network:
                index = _NetworkIndex(network, index)
            networks[key] = index
        self.networks: Mapping[Id, _NetworkIndex] = networks
        self._clients = {address: client for client in zone.clients for address in client.addresses}
        self._by_gateway = {network.gateway: key for key, network in zone.networks.items() if network.gateway}
        limited = [(client, client.egress) for client in zone.clients if client.egress is not None]
        self.limited_tasks = {egress.task_id: egress for _, egress in limited}
        self._by_mac = {egress.gateway_mac: client for client, egress in limited if egress.gateway_mac}
        self._clients |= self._by_mac

    def needs_mac(self, gateway: str) -> bool:
        """Return True if a source address may not suffice to identify the clients of this gateway."""
        return bool(self._by_mac) and self._by_gateway.get(gateway) == GATEWAY_BRIDGE

    def identify(self, source: str, mac: str) -> str:
        """Return the `source` under which to resolve a query from the gateway bridge.

        The engine gives a new task its address as it starts, and may reuse that of a task that just exited.
        """
        if mac in self._by_mac:
            return mac
        client = self._clients.get(source)
        return "" if mac and client is not None and client.egress is not None else source

    @property
    def gateways(self) -> frozenset[str]:
        return frozenset(self._by_gateway)

    def find_client(self, source: str, gateway: str) -> DnsClient | None:
        """Return the client with this source address, or None if its queries must be refused.

        An unknown client in the gateway's subnet can resolve that network's names. The firewall guarantees
        that the query arrived through the network's bridge.
        """
        client, network = self._clients.get(source), self._by_gateway.get(gateway)
        if client is not None or network is None:
            return client
        subnet = self.networks[network].subnet
        if subnet is not None and IPv4Address(source) not in subnet:
            return None
        return DnsClient(addresses=(source,), networks=(network,))

    def resolve(self, query: wire.Query, source: str, gateway: str, rng: Random) -> Decision:
        """Decide whether to answer, defer or forward the query."""
        client = self.find_client(source, gateway)
        if client is None:
            return Answer(code=wire.REFUSED)
        use_vips = source in self._clients  # VIPs are not programmed for unknown clients
        networks = [self.networks[key] for key in client.networks if key in self.networks]
        is_complete = all(network.zone.is_synced for network in networks)
        # Several stacks on a network can each have a service `db`. Prefer the client's own stack.
        for stack in (client.stack, "") if client.stack else ("",):
            for is_container in (False, True):
                for network in networks:
                    records = network.find(
                        query.name, stack, is_container=is_container, client_service=client.service_id
                    )
                    if records is not None and not records.tasks:
                        key = format_last_served_key(network.zone.network_id)
                        if key in client.networks and key in self.networks:
                            last = self.networks[key].find(query.name, stack, is_container=is_container)
                            records = last or records
                    if records is not None:
                        return _answer_address_query(query, records, client, use_vips=use_vips, rng=rng)
            # The client's stack may define the name on a network whose records have not arrived, so don't
            # fall back to other stacks yet.
            if not is_complete:
                return Defer()
        if query.qtype == wire.PTR:
            pointer = _answer_ptr_query(query, networks)
            if pointer is not None:
                return pointer
        if client.egress is not None:
            task_id = client.egress.task_id
            if ports := _find_listed_ports(client.egress.names, query.name):
                return Forward(upstreams=client.upstreams, limited_task=task_id, ports=ports)
            # Forwarding the query would let the task send data to the owner of any domain.
            return Answer(code=wire.NXDOMAIN, limited_task="" if query.qtype == wire.PTR else task_id)
        if client.resolver is not None:
            return ForwardToEngine(resolver=client.resolver)
        if client.has_egress:
            return Forward(upstreams=client.upstreams)
        return Answer(code=wire.NXDOMAIN)


def _find_listed_ports(names: tuple[tuple[str, int], ...], name: bytes) -> frozenset[int]:
    """Return the ports of the entries that match a name. A wildcard matches subdomains at any depth."""
    index = _index_names(names)
    wildcards = (b"\x01*" + name[offset:] for offset in wire.iter_parent_offsets(name))
    return frozenset(port for key in (name, *wildcards) for port in index.get(key, ()))


@lru_cache(maxsize=1024)
def _index_names(names: tuple[tuple[str, int], ...]) -> Mapping[bytes, Sequence[int]]:
    index: dict[bytes, list[int]] = {}
    for name, port in names:
        index.setdefault(wire.encode_name(name), []).append(port)
    return index


def _answer_address_query(
    query: wire.Query, target: _Records, client: DnsClient, *, use_vips: bool, rng: Random
) -> Decision:
    """Answer with the name's VIPs, or with its task addresses if it has none."""
    if client.is_pending and target.vips:
        return Defer()
    if query.qtype == wire.AAAA and target.ipv6 is not None:
        target = target.ipv6
    # Return NODATA. NXDOMAIN would also negate the name's A records.
    elif query.qtype not in (wire.A, wire.ANY):
        return Answer()
    records = target.vips if use_vips and target.vips else target.tasks
    if len(records) < 2:
        return Answer(records=records)
    # Rotate randomly, because many clients use only the first address.
    first = rng.randrange(len(records))
    return Answer(records=records[first:] + records[:first])


def _answer_ptr_query(query: wire.Query, networks: list[_NetworkIndex]) -> Answer | None:
    """Answer a reverse lookup for an address on the client's networks; return None for other addresses.

    No upstream server knows these subnets, so unassigned addresses get NXDOMAIN.
    """
    address = wire.parse_reverse_name(query.name)
    if not address:
        return None
    for network in networks:
        record = network.find_ptr_record(address)
        if record is not None:
            return Answer(records=(record,))
    for network in networks:
        ipv4_address = network.to_ipv4(address)
        if ipv4_address and network.subnet is not None and IPv4Address(ipv4_address) in network.subnet:
            return Answer(code=wire.NXDOMAIN)
    return None
