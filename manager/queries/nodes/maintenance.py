"""Queries about rolling maintenance for the controllers that it affects. Pure."""

from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.operations.maintenance import Maintenance, NodeReboot, RebootPhase


def get_maintenance(snapshot: Snapshot) -> Maintenance | None:
    """Return the operation that is running or halted."""
    operation = None if snapshot.cluster is None else snapshot.cluster.maintenance
    return None if operation is None or operation.has_ended else operation


def get_node_reboot(snapshot: Snapshot, node_id: Id) -> NodeReboot | None:
    operation = get_maintenance(snapshot)
    current = None if operation is None else operation.reboot.current
    return current if current is not None and current.node_id == node_id else None


def is_rebooting(snapshot: Snapshot, node_id: Id) -> bool:
    """Return True if the node is expected to be down, because it was told to reboot."""
    current = get_node_reboot(snapshot, node_id)
    return current is not None and current.phase is RebootPhase.REBOOTING


def is_upgrading(snapshot: Snapshot, node_id: Id) -> bool:
    """Return True if the node's daemon may be restarting with a new version."""
    operation = get_maintenance(snapshot)
    return operation is not None and operation.upgrade is not None and operation.upgrade.current == node_id
