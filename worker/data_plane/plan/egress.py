"""The nftables table that limits tasks to the destinations in their `egress` list. No I/O.

The table is on the host, because a task's own table exists only after its container has started. It matches
the task's MAC addresses, which are known beforehand and cover both IP versions. The prerouting hook runs
before DNAT, so the node's published ports count as outside too.

Each task has a chain and sets of its own. The DNS server adds the addresses of listed names to those sets, so
an update never deletes a running task's sets. See docs/design/networking.md#egress.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from hashlib import sha256
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_address, ip_network

from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import extract_ipv4
from shoal_common.api.services.egress import ANY_PORT, parse_egress
from shoal_common.api.values import Value
from worker.data_plane.plan.node_state import LocalTask, NodeNetworkState
from worker.data_plane.plan.object_names import BRIDGE_PREFIX, EGRESS_TABLE, GATEWAY_BRIDGE, derive_mac

TABLE_REF = f"inet {EGRESS_TABLE}"
TASK_MAP = "tasks"
_ADDRESS_TYPES = {"ip": "ipv4_addr", "ip6": "ipv6_addr"}
_HAS_PORT = "meta l4proto { tcp, udp }"
_NEIGHBOR_DISCOVERY = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert }"
_TO_GROUP = "fib daddr type { broadcast, multicast }"
_MAX_BLOCKED = 128
"""Destinations that are recorded for each task and IP version."""

Learned = tuple[str, int]
"""An address that a task has resolved for a listed name, and the entry's port."""


class TaskEgress(Value, frozen=True, kw_only=True):
    """All inputs to one task's rules."""

    task_id: Id
    macs: tuple[str, ...]
    entries: tuple[str, ...]
    subnets: tuple[str, ...] = ()
    """Those of the task's networks."""
    name_servers: tuple[str, ...] = ()


def derive_gateway_mac(task_id: Id) -> str:
    """Return a limited task's MAC address on the gateway bridge, where the engine chooses the IP address."""
    return "06:" + sha256(task_id.encode()).digest()[:5].hex(":")


def list_macs(task: LocalTask) -> tuple[str, ...]:
    gateway = (derive_gateway_mac(task.task_id),) if task.uses_gateway else ()
    return (*gateway, *map(derive_mac, task.addresses.values()))


def find_address_holder(state: NodeNetworkState, task: LocalTask) -> LocalTask | None:
    """Return a started task with one of this task's addresses, if one would get the other's rules."""
    for other in state.tasks.values():
        if (
            other.task_id != task.task_id
            and other.is_started
            and (task.egress is not None or other.egress is not None)
            and not other.addresses.items().isdisjoint(task.addresses.items())
        ):
            return other
    return None


def plan_egress(state: NodeNetworkState) -> dict[str, TaskEgress]:
    """Return the inputs of the started tasks that have a list, by the name of their chain."""
    tasks = [task for task in state.tasks.values() if task.egress is not None and task.is_started]
    known = state.networks if tasks else {}
    gateways = [bridge.gateway for bridge in state.bridges if bridge.name == GATEWAY_BRIDGE]
    planned = {}
    for task in tasks:
        networks = [known[key] for key in task.addresses if key in known]
        subnets = (subnet for network in networks for subnet in (network.subnet, network.ipv6_subnet))
        servers = (*(network.gateway for network in networks), *(gateways if task.uses_gateway else ()))
        planned[format_chain_name(task.task_id)] = TaskEgress(
            task_id=task.task_id,
            macs=list_macs(task),
            entries=task.egress or (),
            subnets=tuple(filter(None, subnets)),
            name_servers=tuple(filter(None, servers)),
        )
    return planned


def is_allowed(task: TaskEgress, learned: Collection[Learned], address: str, port: int) -> bool:
    """Return True if the task's rules accept a connection, or it never leaves the task."""
    target = ip_address(address)
    is_own = target.is_loopback or any(target in ip_network(subnet) for subnet in task.subnets)
    # An overlay's IPv6 addresses embed the IPv4 ones.
    if (extract_ipv4(address) if is_own and target.version == 6 else address) in task.name_servers:
        is_own = port == 53
    return (
        is_own
        or any((address, each) in learned for each in (ANY_PORT, port))
        or any(
            not isinstance(host, str) and target in host and listed in (ANY_PORT, port)
            for host, listed in parse_egress(task.entries)
        )
    )


# -- Names of chains and sets --------------------------------------------------------------------------------
def format_chain_name(task_id: Id) -> str:
    return f"t_{task_id}"


def list_learned_sets(chain: str) -> dict[str, str]:
    """Return the types of the sets that the DNS server fills, by name."""
    return {
        f"{chain}_{kind}_{ip}": f"{address}{suffix}"
        for ip, address in _ADDRESS_TYPES.items()
        for kind, suffix in (("host", ""), ("port", " . inet_service"))
    }


def list_blocked_sets(chain: str) -> dict[str, str]:
    """Return the types of the sets that record the last hour's rejected destinations, by name."""
    flags = f"flags dynamic, timeout; timeout 1h; size {_MAX_BLOCKED}"
    return {
        f"{chain}_deny_{ip}": f"{address} . inet_proto . inet_service; {flags}"
        for ip, address in _ADDRESS_TYPES.items()
    }


def group_learned(chain: str, learned: Iterable[Learned]) -> dict[str, list[str]]:
    """Return the set elements for these addresses, by the name of their set."""
    elements = defaultdict[str, list[str]](list)
    for address, port in learned:
        ip = "ip6" if ":" in address else "ip"
        if port == ANY_PORT:
            elements[f"{chain}_host_{ip}"].append(address)
        else:
            elements[f"{chain}_port_{ip}"].append(f"{address} . {port}")
    return elements


# -- Transactions --------------------------------------------------------------------------------------------
def render_removal() -> str:
    return f"add table {TABLE_REF}\ndelete table {TABLE_REF}\n"


def render_base() -> str:
    """Return the commands that create or restore what all tasks share."""
    bridges = (f'iifname "{BRIDGE_PREFIX}*"', f'iifname "{GATEWAY_BRIDGE}"')
    lines = [
        f"add table {TABLE_REF}",
        f"add map {TABLE_REF} {TASK_MAP} {{ type ether_addr : verdict; }}",
        f"add set {TABLE_REF} senders {{ type ether_addr; }}",
        *_render_chain(
            "c_leave",
            (f"{bridge} ether saddr vmap @{TASK_MAP}" for bridge in bridges),
            hook="prerouting priority -150",
        ),
        # A broadcast may reach the task's neighbors, but not the node's own sockets.
        *_render_chain(
            "c_node",
            (
                f"{_NEIGHBOR_DISCOVERY} accept",
                *(f"{bridge} ether saddr @senders {_TO_GROUP} drop" for bridge in bridges),
            ),
            hook="input priority -150",
        ),
    ]
    return _join(lines)


def render_changes(
    loaded: Mapping[str, Collection[str]], desired: Mapping[str, TaskEgress], changed: Iterable[str]
) -> str:
    """Return the commands that remove the chains that aren't desired, and write those in `changed`.

    `loaded` has the MAC addresses that lead to each chain now.
    """
    lines = []
    for chain, macs in loaded.items():
        kept = desired[chain].macs if chain in desired else ()
        if stale := ", ".join(mac for mac in macs if mac not in kept):
            # Deleting an element that someone else has deleted would fail.
            lines.append(f"add element {TABLE_REF} senders {{ {stale} }}")
            lines += (f"delete element {TABLE_REF} {name} {{ {stale} }}" for name in (TASK_MAP, "senders"))
        if chain not in desired:
            lines += (*_render_sets(chain), f"flush chain {TABLE_REF} {chain}")
            lines.append(f"delete chain {TABLE_REF} {chain}")
            lines += (f"delete set {TABLE_REF} {name}" for name in _list_sets(chain))
    for chain in changed:
        task = desired[chain]
        verdicts = ", ".join(f"{mac} : goto {chain}" for mac in task.macs)
        lines += (*_render_sets(chain), *_render_chain(chain, _build_rules(chain, task)))
        lines.append(f"add element {TABLE_REF} {TASK_MAP} {{ {verdicts} }}")
        lines.append(f"add element {TABLE_REF} senders {{ {', '.join(task.macs)} }}")
    return _join(lines)


def render_learned(chain: str, learned: Iterable[Learned]) -> str:
    return _join(
        f"add element {TABLE_REF} {name} {{ {', '.join(elements)} }}"
        for name, elements in group_learned(chain, learned).items()
    )


def _join(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in lines)


def _list_sets(chain: str) -> dict[str, str]:
    return list_learned_sets(chain) | list_blocked_sets(chain)


def _render_sets(chain: str) -> Iterator[str]:
    return (f"add set {TABLE_REF} {name} {{ type {kind}; }}" for name, kind in _list_sets(chain).items())


def _render_chain(name: str, rules: Iterable[str], *, hook: str = "") -> Iterator[str]:
    declaration = f" {{ type filter hook {hook}; policy accept; }}" if hook else ""
    yield f"add chain {TABLE_REF} {name}{declaration}"
    yield f"flush chain {TABLE_REF} {name}"
    yield from (f"add rule {TABLE_REF} {name} {rule}" for rule in rules)


def _build_rules(chain: str, task: TaskEgress) -> Iterator[str]:
    """Yield a task's rules.

    Only replies are accepted by their state. The task's own connections are checked on every packet, so that
    it gains nothing from one that its predecessor opened, or that began while the table was flushed.
    """
    yield "ct direction reply accept"
    for ip, subnets in _merge_subnets(map(ip_network, task.subnets)):
        yield f"{ip} daddr {subnets} fib daddr type != {{ local, anycast }} accept"
    for server in task.name_servers:
        yield f"ip daddr {server} {_HAS_PORT} th dport 53 accept"
    listed = defaultdict[int, list[IPv4Network | IPv6Network]](list)
    for host, port in parse_egress(task.entries):
        if not isinstance(host, str):
            listed[port].append(host)
    for port, networks in listed.items():
        match = "" if port == ANY_PORT else f" {_HAS_PORT} th dport {port}"
        yield from (f"{ip} daddr {subnets}{match} accept" for ip, subnets in _merge_subnets(networks))
    for ip in _ADDRESS_TYPES:
        yield f"{_HAS_PORT} {ip} daddr . th dport @{chain}_port_{ip} accept"
        yield f"{ip} daddr @{chain}_host_{ip} accept"
    yield "ct state related accept"
    yield f"{_NEIGHBOR_DISCOVERY} accept"
    yield f"{_TO_GROUP} accept"
    yield "ct state invalid drop"
    for ip in _ADDRESS_TYPES:
        record = f"update @{chain}_deny_{ip} {{ {ip} daddr . meta l4proto"
        yield f"{_HAS_PORT} {record} . th dport }}"
        # In ICMP, these bytes are the type and the code, which don't vary between packets.
        yield f"meta l4proto != {{ tcp, udp }} {record} . th sport }}"
    # ICMP errors are rate-limited, so a TCP client could hang.
    yield "meta l4proto tcp reject with tcp reset"
    yield "reject with icmpx type admin-prohibited"


def _merge_subnets(networks: Iterable[IPv4Network | IPv6Network]) -> Iterator[tuple[str, str]]:
    """Yield an anonymous set for each IP version. nft rejects overlapping elements."""
    networks = list(networks)
    for ip, merged in (
        ("ip", collapse_addresses(each for each in networks if isinstance(each, IPv4Network))),
        ("ip6", collapse_addresses(each for each in networks if isinstance(each, IPv6Network))),
    ):
        if text := ", ".join(map(str, merged)):
            yield ip, f"{{ {text} }}"


# -- Listings ------------------------------------------------------------------------------------------------
def parse_task_map(listing: str) -> dict[str, list[str]]:
    """Parse nft's listing of the task map into MAC addresses by chain."""
    loaded = defaultdict[str, list[str]](list)
    for mac, chain in re.findall(r"([0-9a-f:]{17}) : goto (\w+)", listing):
        loaded[chain].append(mac)
    return loaded
