"""The set elements of the published ports in the node's tables. No I/O.

`published_ports` builds the chains that use them. Given a port's previous elements, only the difference is
computed.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.values import Value
from worker.data_plane.plan.balancing import Pool
from worker.data_plane.plan.lanes import format_lane_key, parse_tag
from worker.data_plane.plan.object_names import ROUTING_MESH_IPV6_SUBNET
from worker.data_plane.plan.published_ports import (
    ANY_TASK,
    DNS_PORT,
    FROM_LOOPBACK,
    LOCAL_TASK,
    NO_CONFLICTS,
    Port,
    PortConflicts,
    PublishedPort,
    get_stage_name,
    has_slot_sources,
    list_stages,
    sticky_slot_source,
)
from worker.data_plane.plan.shards import EMPTY_MAP, ShardedMap, diff_maps


class PortSettings(Value, frozen=True, kw_only=True):
    """The node's part in the elements of every port."""

    conflicts: PortConflicts = NO_CONFLICTS
    mesh_subnet: str = ""
    ipv6_relayed_ports: frozenset[Port] | None = None
    """See `NodeRules.ipv6_relayed_ports`."""


class _Stage(Value, frozen=True, kw_only=True):
    """The destinations that one selection stage of a port may choose, in one address family."""

    port: PublishedPort
    is_ipv6: bool
    local: tuple[str, ...]
    has_remote: bool
    excluded_nodes: Collection[str]
    has_affinity: bool
    has_lanes: bool

    @property
    def tasks(self) -> Mapping[str, str]:
        """The address of each task, for a pool that names its tasks."""
        return self.port.tasks if self.has_lanes else self.port.affinity_backends

    def get_weight(self, address: str) -> int:
        """Return the number of tasks behind an address, so that local and remote tasks get an equal share."""
        if address in self.local:
            return 1
        if not self.has_remote or address in self.excluded_nodes:
            return 0
        return (self.port.ipv6_nodes if self.is_ipv6 else self.port.remote).get(address, 0)

    def get_destination(self, address: str) -> str:
        """Return the map value for an address that has a weight."""
        port = self.port
        if address in self.local:
            return f"{port.local_ipv6[address] if self.is_ipv6 else address} . {port.get_target(address)}"
        return f"{derive_ipv6(ROUTING_MESH_IPV6_SUBNET, address) if self.is_ipv6 else address} . {port.port}"


def _build_stage(port: PublishedPort, name: str, ip: str) -> _Stage:
    local, draining = port.local, port.draining
    if ip == "ip6":
        local, draining = (tuple(filter(port.local_ipv6.__contains__, tasks)) for tasks in (local, draining))
    return _Stage(
        port=port,
        is_ipv6=ip == "ip6",
        local=(local or draining) if name == LOCAL_TASK else local,
        has_remote=name != LOCAL_TASK and not (port.prefer_local and local),
        excluded_nodes=port.non_mesh_nodes if name == FROM_LOOPBACK else (),
        has_affinity=bool(port.affinity_backends and (local if name == LOCAL_TASK else name == ANY_TASK)),
        has_lanes=name == ANY_TASK and port.web and port.lane_count > 0,
    )


class _Seats(Value, frozen=True, kw_only=True):
    """The elements through which the proxy reaches single tasks: a port's sticky sessions, or its lanes."""

    kind: str
    """The start of the maps' names."""
    subnet: str
    destinations: ShardedMap[str, str] = EMPTY_MAP
    """By the loopback address that the proxy connects to."""
    sources: ShardedMap[str, str] = EMPTY_MAP
    """The source address by which a remote task's node identifies the slot."""
    local: Mapping[int, tuple[str, str]] = {}
    """The source address and destination of each local task, by slot or lane."""
    seated: Mapping[str, str] = {}
    """The elements that lead those source addresses to their tasks."""


class _PortPools(Value, frozen=True, kw_only=True):
    port: PublishedPort
    stages: Mapping[tuple[str, str], tuple[_Stage, Pool]] = {}
    """By (stage, address family)."""
    seats: _Seats | None = None


class PortGroup(Value, frozen=True, kw_only=True):
    """The elements of the ports that have the same protocol and number, and so share some keys."""

    ports: Mapping[Port, _PortPools]
    sizes: frozenset[int]
    """The sizes of all pools."""
    elements: Mapping[str, Mapping[str, str]]
    """Keyed by set name."""


def build_port_group(
    ports: Sequence[PublishedPort], settings: PortSettings, previous: PortGroup | None = None
) -> PortGroup:
    """Build the elements of ports with the same protocol and number. If two conflict, the last one wins."""
    by_key = {
        port.key: _build_pools(port, settings, previous.ports.get(port.key) if previous else None)
        for port in ports
    }
    elements: dict[str, Mapping[str, str]] = {}
    dispatch: dict[str, dict[str, str]] = {}
    sizes = set[int]()
    for pools in by_key.values():
        port = pools.port
        for (stage, ip), (_, pool) in pools.stages.items():
            if pool.destinations.size:
                name = f"{'6' if ip == 'ip6' else ''}_{get_stage_name(stage, port)}"
                elements[f"sizes{name}"], elements[f"backends{name}"] = (
                    pool.build_size_elements(),
                    pool.elements,
                )
                sizes.add(pool.size)
        if (seats := pools.seats) is not None:
            elements[f"{seats.kind}s"], elements[f"{seats.kind}_sources"] = seats.destinations, seats.sources
            elements["seated"] = seats.seated
        for name, key, value in _list_dispatch_elements(pools, settings):
            dispatch.setdefault(name, {})[key] = value
    # Keep the previous objects, which a diff skips.
    for name, members in dispatch.items():
        known = previous.elements.get(name) if previous else None
        elements[name] = known if known is not None and known == members else members
    return PortGroup(ports=by_key, sizes=frozenset(sizes), elements=elements)


def _list_dispatch_elements(pools: _PortPools, settings: PortSettings) -> list[tuple[str, str, str]]:
    """Return the (set name, key, value) elements that lead a port's packets to its chains."""
    port = pools.port
    key, verdict = f"{port.protocol} . {port.port}", f"goto {get_stage_name(ANY_TASK, port)}"
    elements = [("web", str(port.port), ""), ("seatless", str(port.port), verdict)] if port.web else []
    if port.host_ip:
        elements.append(("bound", key, ""))
        elements += (("detours", f"{node} . {key}", "") for node in port.non_mesh_nodes - {port.host_ip})
    # Even if the port has a local conflict, because the ingress node has already chosen this node.
    for ip, name in (("ip", "arrived"), ("ip6", "arrived6")):
        if (LOCAL_TASK, ip) in pools.stages and pools.stages[LOCAL_TASK, ip][1].destinations.size:
            elements.append((name, key, f"jump {get_stage_name(LOCAL_TASK, port)}"))
    if (ANY_TASK, "ip6") in pools.stages and port.key not in (settings.ipv6_relayed_ports or ()):
        elements.append(("published6", key, verdict))
        if port.protocol == "udp" and port.port != DNS_PORT:
            elements.append(("held6", key, ""))
    if port.key in settings.conflicts.in_use:
        return elements
    # Port 53 is not reserved, so rejecting it would block the host's own DNS server.
    if port.port != DNS_PORT:
        elements.append(("held", key, ""))
    if port.host_ip:
        elements.append(("published_at", f"{port.host_ip} . {key}", verdict))
    else:
        elements.append(("published", key, verdict))
    if port.is_relayed:
        elements += (("loopback", key, "accept"), ("relayed", key, ""))
    elif port.needs_loopback_chain:
        elements.append(("loopback", key, f"goto {get_stage_name(FROM_LOOPBACK, port)}"))
    return elements


# -- Pools ---------------------------------------------------------------------------------------------------
def _build_pools(port: PublishedPort, settings: PortSettings, previous: _PortPools | None) -> _PortPools:
    nodes = set[str]() if previous is None else _find_changed_nodes(previous.port, port)
    if previous is None or _is_any_redirected(previous.port, port, nodes):
        previous = _PortPools(port=port)
    stages = {}
    for ip in ("ip",) if settings.ipv6_relayed_ports is None else ("ip", "ip6"):
        for name in list_stages(port, ip):
            stage = _build_stage(port, name, ip)
            stages[name, ip] = stage, _build_pool(stage, previous.stages.get((name, ip)), nodes)
    seats = _build_seats(*stages[ANY_TASK, "ip"], settings.mesh_subnet, previous) if port.web else None
    return _PortPools(port=port, stages=stages, seats=seats)


def _find_changed_nodes(before: PublishedPort, after: PublishedPort) -> set[str]:
    """Return the addresses of the nodes whose weight may differ."""
    nodes = set(before.non_mesh_nodes ^ after.non_mesh_nodes)
    for old, new in ((before.remote, after.remote), (before.ipv6_nodes, after.ipv6_nodes)):
        changed, removed = diff_maps(old, new)
        nodes.update(changed, removed)
    return nodes


def _is_any_redirected(before: PublishedPort, after: PublishedPort, nodes: Iterable[str]) -> bool:
    """Return True if a task or node that stays has another destination, so that the pools must be rebuilt."""
    for node in nodes:
        stays = node in before.remote and node in after.remote
        if stays and (node in before.ipv6_nodes) != (node in after.ipv6_nodes):
            return True
    if (before.target, before.old_targets, before.local_ipv6) == (
        after.target,
        after.old_targets,
        after.local_ipv6,
    ):
        return False
    return any(
        (before.get_target(task), before.local_ipv6.get(task))
        != (after.get_target(task), after.local_ipv6.get(task))
        for task in {*before.local, *before.draining} & {*after.local, *after.draining}
    )


def _build_pool(stage: _Stage, previous: tuple[_Stage, Pool] | None, addresses: Iterable[str]) -> Pool:
    """Return a stage's pool. `addresses` are the nodes that have changed since `previous`."""
    port = stage.port
    old, pool = previous or (None, None)
    if (
        old is None
        or pool is None
        or (old.has_remote, old.has_affinity, old.has_lanes)
        != (stage.has_remote, stage.has_affinity, stage.has_lanes)
    ):
        old, pool = None, Pool(key=str(port.port), has_affinity=stage.has_affinity)
        addresses = (*stage.local, *(port.remote if stage.has_remote else ()))
    elif old.local != stage.local:
        addresses = {*addresses, *set(old.local).symmetric_difference(stage.local)}
    elif not stage.has_remote and not stage.has_affinity and not stage.has_lanes:
        return pool
    changes: dict[str, str] = {}
    if stage.has_affinity or stage.has_lanes:
        tasks, removed = diff_maps({} if old is None else old.tasks, stage.tasks)
        changes = dict.fromkeys(removed, "")
        for task_id, address in tasks.items():
            changes[task_id] = stage.get_destination(address) if stage.get_weight(address) else ""
        return pool.with_backends(changes)
    for address in addresses:
        # A node appears once for each of its tasks.
        old_weight, weight = 0 if old is None else old.get_weight(address), stage.get_weight(address)
        destination = stage.get_destination(address) if weight > old_weight else ""
        for number in range(min(old_weight, weight), max(old_weight, weight)):
            changes[f"{address}/{number}"] = destination
    return pool.with_backends(changes)


# -- Lanes and sticky sessions -------------------------------------------------------------------------------
def _build_seats(stage: _Stage, pool: Pool, subnet: str, previous: _PortPools) -> _Seats:
    """Return the elements of a web port, given the stage and pool that choose among all of its tasks."""
    port, kind, seats = stage.port, "lane" if stage.has_lanes else "seat", previous.seats
    slots: Mapping[int, str]
    if seats is None or (seats.kind, seats.subnet) != (kind, subnet):
        seats, slots, old = _Seats(kind=kind, subnet=subnet), {}, Pool(key=pool.key)
    else:
        slots, old = previous.port.sticky_slots, previous.stages[ANY_TASK, "ip"][1]
    if not stage.has_lanes:
        changed, removed = diff_maps(slots, port.sticky_slots)
        return _with_seats(
            seats, stage, {slot: (slot, address) for slot, address in changed.items()}, removed
        )
    # A task can also get another destination while it keeps its index.
    owners, removed = diff_maps(old.owners, pool.owners)
    for name in diff_maps(old.destinations, pool.destinations)[0]:
        owners[pool.indexes[name]] = name
    lanes = {index + 1: (parse_tag(name), port.tasks[name]) for index, name in owners.items()}
    return _with_seats(seats, stage, lanes, [index + 1 for index in removed])


def _with_seats(
    seats: _Seats, stage: _Stage, changed: Mapping[int, tuple[int, str]], removed: Iterable[int]
) -> _Seats:
    """Apply changes by slot or lane. `changed` holds each task's slot or tag, and its address."""
    port, has_sources = stage.port, has_slot_sources(seats.subnet)
    keys = {number: f"{format_lane_key(number)} . {port.port}" for number in (*changed, *removed)}
    local = {number: task for number, task in seats.local.items() if number not in keys}
    destinations, sources = {}, {}
    for number, (tag, address) in changed.items():
        destination = destinations[keys[number]] = stage.get_destination(address)
        if has_sources and address in port.local:
            local[number] = sticky_slot_source(seats.subnet, tag), destination
        elif has_sources:
            sources[keys[number]] = sticky_slot_source(seats.subnet, tag)
    seated = seats.seated
    if local != seats.local:
        # A source address that several tasks share is balanced, or one of them would get no requests.
        users = Counter(source for source, _ in local.values())
        seated = {f"{source} . {port.port}": task for source, task in local.values() if users[source] == 1}
    return _Seats(
        kind=seats.kind,
        subnet=seats.subnet,
        destinations=seats.destinations.with_changes(destinations, keys.values()),
        sources=seats.sources.with_changes(sources, keys.values()),
        local=local,
        seated=seated,
    )
