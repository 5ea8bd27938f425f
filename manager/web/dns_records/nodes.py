"""Decides which ingress nodes belong in DNS, and at which addresses. No I/O.

A node leaves quickly and returns slowly. The timers are local to the leader: a new leader starts from the
published addresses, and restarts them.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from manager.queries.nodes.maintenance import get_maintenance
from manager.store.snapshot import Snapshot
from manager.web.routes import group_failed_ingress_nodes, list_ingress_nodes
from shoal_common.api.cluster_spec import WEB_NODES_LABEL
from shoal_common.api.constraints import matches_constraints, parse_constraint_list
from shoal_common.api.external_addresses import list_external_addresses
from shoal_common.api.ids import Id
from shoal_common.api.ingress.certificates import parse_web_addresses
from shoal_common.api.ingress.dns_failover import is_publishable, parse_node_addresses
from shoal_common.api.network.wireguard import is_private_address
from shoal_common.api.objects import Node
from shoal_common.api.operations.maintenance import MaintenanceState, RebootPhase

WITHDRAW_DELAY = 5.0
"""Seconds for which a node must have failed before it is withdrawn."""
RETURN_DELAYS = (30.0, 30.0, 60.0, 120.0, 300.0, 600.0)
"""Seconds for which a node must have worked before it is published, by the number of recent withdrawals."""
STABLE_PERIOD = 3600.0
"""Seconds of health after which withdrawals are forgotten."""
MAX_PUBLISHED_NODES = 8
"""Keeps a DNS response within 512 bytes."""


class NodeHealth(NamedTuple):
    is_working: bool
    since: float
    is_eligible: bool
    """`is_working` after damping."""
    withdrawals: int = 0


def get_labeled_addresses(node: Node) -> tuple[str, ...]:
    with suppress(ValueError):  # 1.0 did not validate the label
        return parse_node_addresses(node.spec.labels)
    return ()


def get_own_addresses(node: Node) -> list[str]:
    """Return the IP addresses that the node reports, outside the WireGuard mesh."""
    return [str(ip_address(host)) for host in list_external_addresses(node) if is_publishable(host)]


def map_ingress_addresses(snapshot: Snapshot) -> dict[Id, tuple[str, ...]]:
    """Return the addresses of every ingress node, working or not. Empty if visitors may not reach it."""
    constraints = parse_constraint_list(snapshot.settings.get(WEB_NODES_LABEL, ""))
    nodes = [node for node in snapshot.nodes.values() if matches_constraints(constraints, node)]
    gateways = parse_web_addresses(snapshot.settings)
    is_public = any(
        not is_private_address(address)
        for node in nodes
        for address in get_labeled_addresses(node) or get_own_addresses(node)
    )

    def select(node: Node) -> tuple[str, ...]:
        by_family: dict[bool, str] = {}
        for address in get_own_addresses(node):
            if address in gateways or not (gateways or (is_public and is_private_address(address))):
                by_family.setdefault(":" in address, address)
        return tuple(by_family.values())

    return {node.id: get_labeled_addresses(node) or select(node) for node in nodes}


def find_working_nodes(snapshot: Snapshot) -> set[Id]:
    failed = {node.id for nodes in group_failed_ingress_nodes(snapshot).values() for node in nodes}
    return {node.id for node in list_ingress_nodes(snapshot) if not node.is_silent} - failed


def _get_rebooting_node(snapshot: Snapshot) -> Id:
    operation = get_maintenance(snapshot)
    if operation is None or (current := operation.reboot.current) is None:
        return ""
    is_back = current.phase is RebootPhase.RECOVERING and operation.state is MaintenanceState.HALTED
    return "" if is_back else current.node_id


def track_health(
    snapshot: Snapshot, previous: Mapping[Id, NodeHealth], published: Collection[str], now: float
) -> dict[Id, NodeHealth]:
    """Advance the timers. A planned reboot does not count as a failure."""
    working, rebooting = find_working_nodes(snapshot), _get_rebooting_node(snapshot)
    tracked = {}
    for node_id, addresses in map_ingress_addresses(snapshot).items():
        is_working, is_published = node_id in working, any(address in published for address in addresses)
        health = previous.get(node_id) or NodeHealth(is_working, now, is_eligible=is_published)
        if health.is_working != is_working:
            health = health._replace(is_working=is_working, since=now)
        elapsed = now - health.since
        if node_id == rebooting:
            health = health._replace(is_eligible=is_working)
        elif is_working:
            delay = RETURN_DELAYS[min(health.withdrawals, len(RETURN_DELAYS) - 1)]
            health = health._replace(
                is_eligible=health.is_eligible or is_published or elapsed >= delay,
                withdrawals=0 if elapsed >= STABLE_PERIOD else health.withdrawals,
            )
        elif health.is_eligible and elapsed >= WITHDRAW_DELAY:
            health = health._replace(is_eligible=False, withdrawals=health.withdrawals + 1)
        tracked[node_id] = health
    return tracked


def select_addresses(
    snapshot: Snapshot, health: Mapping[Id, NodeHealth], published: Collection[str]
) -> frozenset[str]:
    """Return the addresses that every hostname should have. Empty if no node works."""
    addresses, rebooting = map_ingress_addresses(snapshot), _get_rebooting_node(snapshot)
    candidates = [node_id for node_id in health if addresses.get(node_id) and node_id != rebooting]
    selected = [node_id for node_id in candidates if health[node_id].is_eligible]
    if not any(health[node_id].is_working for node_id in selected):
        # An unproven node is better than none.
        selected = [node_id for node_id in candidates if health[node_id].is_working]
    selected.sort(key=lambda node_id: (addresses[node_id][0] not in published, node_id))
    return frozenset(address for node_id in selected[:MAX_PUBLISHED_NODES] for address in addresses[node_id])
