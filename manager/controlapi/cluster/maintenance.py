"""Admission of node reboots and cluster upgrades, and of canceling and resuming them. Pure."""

from msgspec.structs import replace

from manager.controlapi.admission import Admission
from manager.data.volumes import format_node_name
from manager.maintenance import rolling
from manager.maintenance.reboot import find_reboot_obstacle, release_node
from manager.maintenance.upgrade import find_upgrade_obstacle
from manager.queries.nodes.maintenance import get_maintenance, is_rebooting, is_upgrading
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, RecordRequest
from shoal_common.api.commands import (
    CancelMaintenance,
    CancelUpgrade,
    RebootNodes,
    ResumeMaintenance,
    UpgradeCluster,
)
from shoal_common.api.errors import (
    Conflict,
    FailedPrecondition,
    InvalidValue,
    MissingField,
    NotFound,
)
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.operations.maintenance import Maintenance, MaintenanceState, Reboot, Upgrade
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion
from shoal_common.version import parse_release


def reboot_nodes(snapshot: Snapshot, command: RebootNodes) -> Admission:
    """Reject what is known to fail now. The controller repeats the checks when a node's turn comes."""
    if (operation := get_maintenance(snapshot)) is not None:
        raise _build_conflict(operation)
    if not command.nodes:
        raise MissingField("no node to reboot was specified", "Nodes")
    _check_timeout(command.timeout)
    nodes = [_check_node(snapshot, node_id, command) for node_id in dict.fromkeys(command.nodes)]
    operation = Maintenance(
        id=command.request_id,
        pending=tuple(node.id for node in nodes),
        timeout=command.timeout,
        recovered_at=snapshot.recovered_at,
        allow_outage=command.allow_outage,
        reboot=Reboot(boot_ids={node.id: node.description.boot_id for node in nodes}, force=command.force),
    )
    return _admit(snapshot, operation, command.request_id)


def list_managers(snapshot: Snapshot) -> set[Id]:
    return {node.id for node in snapshot.nodes.values() if node.member is not None}


def _build_conflict(operation: Maintenance) -> Conflict:
    message = (
        f"a reboot is {operation.state}. To follow or continue it, run "
        f"`{Suggestion('node reboot --resume')}`. To end it, run `{Suggestion('node reboot --cancel')}`"
    )
    if operation.upgrade is not None:
        package = operation.upgrade.package
        message = (
            f"an upgrade to {package.version} (build {package.build_id}) is {operation.state}. To end it, "
            f"run `{Suggestion('cluster upgrade --cancel')}`"
        )
    return Conflict(message, code="maintenance_in_progress")


def _check_timeout(timeout: int) -> None:
    if timeout < SECOND:
        raise InvalidValue("the timeout must be at least 1s", "Timeout")


def _require_node(snapshot: Snapshot, node_id: Id) -> Node:
    node = snapshot.nodes.get(node_id)
    if node is None:
        raise NotFound(f"node {node_id} not found", kind="node", name=node_id)
    return node


def _check_quorum(snapshot: Snapshot, node: Node, managers: set[Id], prefix: str) -> None:
    available = {other for other in managers if snapshot.nodes[other].is_responsive}
    if risk := rolling.find_quorum_risk(snapshot, node.id, managers, available):
        raise FailedPrecondition(f"{prefix}: {risk}", code="quorum_at_risk", node=node.called)


def _check_node(snapshot: Snapshot, node_id: Id, command: RebootNodes) -> Node:
    node = _require_node(snapshot, node_id)
    prefix, managers = f"cannot reboot node {node.called}", list_managers(snapshot)
    if node.status.state is not NodeState.READY:
        raise FailedPrecondition(
            f"{prefix}: it is {node.status.state}", code="node_not_ready", node=node.called
        )
    if obstacle := find_reboot_obstacle(snapshot, node):
        raise FailedPrecondition(f"{prefix}: {obstacle}", code="reboot_unsupported", node=node.called)
    _check_quorum(snapshot, node, managers, prefix)
    if rolling.interrupts_control_plane(node.id, managers) and not command.allow_outage:
        raise FailedPrecondition(
            f"{prefix}: with fewer than three managers, the control plane is unavailable until the node is "
            "back. Set AllowOutage to confirm",
            code="control_plane_outage",
            node=node.called,
        )
    return node


def cancel(snapshot: Snapshot, command: CancelMaintenance) -> Admission:
    """End the operation. A node that was told to reboot is still awaited, unless it is overdue."""
    operation = replace(_require_operation(snapshot, "reboot"), is_canceled=True)
    if operation.state is MaintenanceState.RUNNING and is_rebooting(snapshot, operation.node_id):
        name = snapshot.nodes[operation.node_id].called if operation.node_id in snapshot.nodes else ""
        warning = f"node {name} is already rebooting, and gets its availability back when it returns"
        return replace(_admit(snapshot, operation, command.request_id), warnings=(warning,))
    plan = release_node(snapshot, operation)
    return _admit(snapshot, plan.operation, command.request_id, *plan.changes)


def resume(snapshot: Snapshot, command: ResumeMaintenance) -> Admission:
    operation = _require_operation(snapshot, "reboot")
    if operation.state is not MaintenanceState.HALTED:
        return Admission(id=operation.id)
    return _admit(snapshot, rolling.resume(snapshot, operation), command.request_id)


def upgrade_cluster(snapshot: Snapshot, command: UpgradeCluster) -> Admission:
    """Start an upgrade, or resume a halted one of the same build with a new attempt."""
    package, operation = command.package, get_maintenance(snapshot)
    if operation is not None:
        if operation.upgrade is None or operation.upgrade.package.build_id != package.build_id:
            raise _build_conflict(operation)
        if operation.state is MaintenanceState.RUNNING:
            return Admission(id=operation.id)
    _check_timeout(command.timeout)
    _check_upgrade(snapshot, command)
    upgrade = Upgrade(package=package, attempt=command.request_id)
    if operation is None:
        if not command.nodes:
            raise MissingField("no node to upgrade was specified", "Nodes")
        # A daemon restarts within seconds, so one or two managers need no confirmation.
        operation = Maintenance(
            id=command.request_id,
            pending=command.nodes,
            recovered_at=snapshot.recovered_at,
            allow_outage=True,
        )
    else:
        # A node that is down is left out, and no longer blocks the others.
        operation = replace(rolling.resume(snapshot, operation), pending=command.nodes, is_canceled=False)
        if not command.nodes:
            operation = rolling.end(operation, MaintenanceState.COMPLETED)
    return _admit(snapshot, replace(operation, upgrade=upgrade, timeout=command.timeout), command.request_id)


def _check_upgrade(snapshot: Snapshot, command: UpgradeCluster) -> None:
    package, managers = command.package, list_managers(snapshot)
    nodes = [_require_node(snapshot, node_id) for node_id in command.nodes]
    for node in nodes:
        level = max(snapshot.feature_level, node.description.feature_level)
        release = parse_release(node.description.installation.version)
        if package.feature_level < level or parse_release(package.version) < release:
            raise FailedPrecondition(
                f"node {node.called} runs a newer version of Shoal than the client. Upgrade the client",
                code="downgrade_unsupported",
                node=node.called,
            )
    obstacles: dict[str, list[str]] = {}
    for node in nodes:
        if obstacle := find_upgrade_obstacle(snapshot, node):
            obstacles.setdefault(obstacle, []).append(node.called)
    if obstacles:
        raise FailedPrecondition(
            "\n".join(f"cannot upgrade {join_names(names)}: {reason}" for reason, names in obstacles.items()),
            code="upgrade_unsupported",
            nodes=sorted(name for names in obstacles.values() for name in names),
        )
    for node in nodes:
        _check_quorum(snapshot, node, managers, f"cannot upgrade {node.called}")


def cancel_upgrade(snapshot: Snapshot, command: CancelUpgrade) -> Admission:
    """End the operation. A node that was told to switch is still finished, unless it is overdue."""
    operation = replace(_require_operation(snapshot, "upgrade"), is_canceled=True)
    if operation.state is MaintenanceState.RUNNING and is_upgrading(snapshot, operation.node_id):
        warning = f"the upgrade of node {format_node_name(snapshot, operation.node_id)} is finished first"
        return replace(_admit(snapshot, operation, command.request_id), warnings=(warning,))
    return _admit(snapshot, rolling.end(operation, MaintenanceState.CANCELED), command.request_id)


def _require_operation(snapshot: Snapshot, noun: str) -> Maintenance:
    operation = get_maintenance(snapshot)
    if operation is None or operation.noun != noun:
        raise Conflict(f"no {noun} is in progress", code="no_maintenance")
    return operation


def _admit(snapshot: Snapshot, operation: Maintenance, request_id: Id, *changes: Change) -> Admission:
    record = RecordRequest(request_id=request_id, object_id=operation.id)
    return Admission(
        id=operation.id, changes=(*rolling.store_operation(snapshot, operation), *changes, record)
    )
