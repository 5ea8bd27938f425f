"""The steps of a cluster upgrade: prepare every node, then switch and confirm one node at a time. Pure.

Progress is read from what the nodes report, and every order can be repeated by any leader. The leader never
restores a node: a host does that by itself unless it is confirmed. See docs/design/membership.md.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from manager.maintenance import rolling
from manager.maintenance.rolling import TRANSFERRING_LEADERSHIP, LeaderView, Plan
from manager.store.snapshot import Snapshot
from shoal_common.api.assignment import UpgradeOrder
from shoal_common.api.features import format_too_old
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.operations.maintenance import Maintenance, MaintenanceState, Upgrade
from shoal_common.api.operations.upgrades import (
    BROKEN_INSTALLATION,
    InstallationState,
    Package,
    UpgradeAction,
)
from shoal_common.api.states import NODE_TOO_OLD_MESSAGE

MAX_CONCURRENT_PREPARATIONS = 10
"""Limits the load on the managers and on the package index."""
_MAX_ERROR_LENGTH = 1000


def is_upgraded(node: Node, package: Package) -> bool:
    installation = node.description.installation
    return installation.build_id == package.build_id and installation.state is not InstallationState.TRIAL


def find_upgrade_obstacle(snapshot: Snapshot, node: Node) -> str:
    """Return why the node cannot be upgraded unattended, or an empty string."""
    installation, cluster = node.description.installation, snapshot.cluster
    if node.status.message == NODE_TOO_OLD_MESSAGE:
        return format_too_old("it")
    if installation.unsupported:
        return installation.unsupported
    if installation.is_broken:
        return BROKEN_INSTALLATION
    if node.member is not None and cluster is not None and cluster.spec.encryption_config.auto_lock_managers:
        return "autolock is enabled, so the manager would restart locked. Disable autolock during the upgrade"
    return ""


def order_for_upgrade(nodes: Iterable[Node], leader_id: Id) -> list[Node]:
    """Put the followers first, then the leader, then the workers."""
    return sorted(nodes, key=lambda node: (node.member is None, node.id == leader_id, node.called))


def plan_upgrade(
    snapshot: Snapshot, operation: Maintenance, upgrade: Upgrade, view: LeaderView, *, is_overdue: bool
) -> Plan:
    """Return the next transition. `is_overdue` is True if the current step has used up its timeout."""
    operation = rolling.halt_after_recovery(snapshot, operation, upgrade.current or operation.pending[0])
    if operation.state is MaintenanceState.HALTED and not upgrade.current:
        return Plan(operation=operation)
    node_ids = (upgrade.current,) if upgrade.current else operation.pending
    for node_id in node_ids:
        node = snapshot.nodes.get(node_id)
        if node is None or node.has_left or is_upgraded(node, upgrade.package):
            is_done = node is not None and not node.has_left
            released = replace(operation, upgrade=replace(upgrade, current=""))
            return Plan(operation=rolling.finish_node(released, node_id, is_done=is_done))
        if _has_state(node, upgrade, InstallationState.FAILED):
            halted = rolling.halt(operation, node.id, node.description.installation.error[:_MAX_ERROR_LENGTH])
            return _release(halted, upgrade)
    if upgrade.current:
        node = snapshot.nodes[upgrade.current]
        return _plan_current(snapshot, operation, upgrade, node, view, is_overdue=is_overdue)

    nodes = order_for_upgrade((snapshot.nodes[node_id] for node_id in node_ids), view.leader_id)
    # An operation that was canceled may have left a node on trial.
    if on_trial := [node for node in nodes if _is_on_trial(node, upgrade)]:
        return _select(operation, upgrade, on_trial[0])
    if waiting := [node for node in nodes if not _has_state(node, upgrade, InstallationState.PREPARED)]:
        return _plan_preparation(snapshot, operation, upgrade, waiting, view, is_overdue=is_overdue)
    blocked = _plan_blocked(snapshot, operation, nodes[0], view, is_overdue=is_overdue)
    return blocked or _select(operation, upgrade, nodes[0])


def _plan_preparation(
    snapshot: Snapshot,
    operation: Maintenance,
    upgrade: Upgrade,
    waiting: list[Node],
    view: LeaderView,
    *,
    is_overdue: bool,
) -> Plan:
    """No daemon restarts until every node has verified and installed the package."""
    for node in waiting:
        if obstacle := find_upgrade_obstacle(snapshot, node):
            return Plan(operation=rolling.halt(operation, node.id, obstacle))
    prepared = len(operation.pending) - len(waiting)
    if prepared > upgrade.prepared:
        operation = replace(rolling.advance(operation), upgrade=replace(upgrade, prepared=prepared))
        is_overdue = False
    batch = [node for node in waiting if view.is_up(node)][:MAX_CONCURRENT_PREPARATIONS]
    reason = "waiting for the node to connect"
    if batch:
        reason = f"installing next to the running version ({prepared} of {len(operation.pending)} nodes done)"
    return Plan(
        operation=rolling.wait_or_halt(operation, (batch or waiting)[0].id, reason, is_overdue=is_overdue),
        orders={node.id: _build_order(operation, upgrade, UpgradeAction.PREPARE) for node in batch},
    )


def _plan_blocked(
    snapshot: Snapshot, operation: Maintenance, node: Node, view: LeaderView, *, is_overdue: bool
) -> Plan | None:
    """Return None if the node's daemon may restart now."""
    if obstacle := find_upgrade_obstacle(snapshot, node):
        return Plan(operation=rolling.halt(operation, node.id, obstacle))
    blocker = rolling.find_node_blocker(snapshot, operation, node, view)
    if not blocker and not rolling.must_transfer_leadership(node, view):
        return None
    reason = blocker or TRANSFERRING_LEADERSHIP
    return Plan(
        operation=rolling.wait_or_halt(operation, node.id, reason, is_overdue=is_overdue),
        transfer_leadership=not blocker and not is_overdue,
    )


def _plan_current(
    snapshot: Snapshot,
    operation: Maintenance,
    upgrade: Upgrade,
    node: Node,
    view: LeaderView,
    *,
    is_overdue: bool,
) -> Plan:
    def wait(reason: str, action: UpgradeAction | None = None) -> Plan:
        return Plan(
            operation=rolling.wait_or_halt(operation, node.id, reason, is_overdue=is_overdue),
            orders={} if action is None else {node.id: _build_order(operation, upgrade, action)},
        )

    if not view.is_up(node):
        return wait("waiting for the daemon to come back")
    if _is_on_trial(node, upgrade):
        if node.id in view.voters and node.id not in view.replicating:
            return wait("waiting for the manager to catch up")
        if node.description.engine_unavailable:
            return wait("waiting for the container engine")
        return wait("checking the new version", UpgradeAction.CONFIRM)
    if operation.state is MaintenanceState.HALTED or not _has_state(
        node, upgrade, InstallationState.PREPARED
    ):
        return _release(operation, upgrade)
    # The conditions are checked again before each repetition of the order.
    blocked = _plan_blocked(snapshot, operation, node, view, is_overdue=is_overdue)
    return blocked or wait("restarting the daemon", None if is_overdue else UpgradeAction.SWITCH)


def _select(operation: Maintenance, upgrade: Upgrade, node: Node) -> Plan:
    selected = replace(rolling.advance(operation), upgrade=replace(upgrade, current=node.id))
    return Plan(operation=rolling.report(selected, node.id, "restarting the daemon"))


def _release(operation: Maintenance, upgrade: Upgrade) -> Plan:
    released = replace(rolling.advance(operation), upgrade=replace(upgrade, current=""))
    return Plan(
        operation=rolling.end(released, MaintenanceState.CANCELED) if operation.is_canceled else released
    )


def _is_on_trial(node: Node, upgrade: Upgrade) -> bool:
    installation = node.description.installation
    return installation.state is InstallationState.TRIAL and installation.build_id == upgrade.package.build_id


def _has_state(node: Node, upgrade: Upgrade, state: InstallationState) -> bool:
    """Reports about earlier attempts do not count."""
    installation = node.description.installation
    return installation.state is state and installation.attempt == upgrade.attempt


def _build_order(operation: Maintenance, upgrade: Upgrade, action: UpgradeAction) -> UpgradeOrder:
    return UpgradeOrder(
        action=action, attempt=upgrade.attempt, package=upgrade.package, timeout=operation.timeout
    )
