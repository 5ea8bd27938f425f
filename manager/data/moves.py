"""Which tasks keep a volume from moving, because they have a copy open and can't come along. Pure."""

from manager.data.copies import format_replica, iter_mounting_tasks
from manager.data.mounts import OPT_OUT
from manager.data.pins import find_own_copies, iter_staying_claims
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path


def find_move_obstacle(snapshot: Snapshot, volume: Volume, target: Id) -> str:
    """Return why the move in the volume's record can't finish, or ""."""
    what, node = describe_volume(volume.id), snapshot.get_node_name(target)
    for claim in iter_staying_claims(snapshot, volume):
        if claim.node_id == target:
            return f"{what} on {node} holds the data of {format_replica(claim)}. Select another node"
    for node_id in (target,) if is_host_path(volume.id) else (target, volume.primary_node):
        for task in iter_mounting_tasks(snapshot, volume.id, node_id):
            if task.state.is_terminal or not task.is_desired:
                continue
            name = snapshot.template_of(task).service_name + (f".{task.slot}" if task.slot else "")
            if node_id == target:
                return f"{name} uses its own copy of {what} on {node}. Select another node, or stop it first"
            if not task.slot:
                return f"{name} uses {what} and can't move with it. Stop it first"
    return _find_parted_replica(snapshot, volume, target)


def _find_parted_replica(snapshot: Snapshot, volume: Volume, target: Id) -> str:
    """Only primary copies move, so a replica that also stays with another copy could never start again."""
    for task in iter_mounting_tasks(snapshot, volume.id, volume.primary_node):
        is_active = task.is_desired and not task.state.is_terminal
        for name, node_id in find_own_copies(snapshot, task).items() if is_active else ():
            if node_id != target:
                return (
                    f"{snapshot.template_of(task).service_name}.{task.slot} also has its own copy of "
                    f"{describe_volume(name)}, which can't move. To leave that copy behind, label its "
                    f"mount {OPT_OUT}"
                )
    return ""
