"""Volumes whose driver or options are set on the nodes, and not in the service that mounts them. Pure.

An engine creates a plain local volume for any name that it lacks, which would split the data between a share
and a node's disk. Once any node has a volume with a driver or options, tasks that give only its name run
only where it exists. An existing plain volume still counts, because it may hold data that is in use.
"""

from collections.abc import Iterable

from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task, Template
from shoal_common.api.reports import VolumeKind
from shoal_common.api.specs import DriverConfig, Mount
from shoal_common.api.storage.volume_options import NETWORK_FILE_SYSTEMS, is_local_volume, local_volume_names


def get_volume_kind(snapshot: Snapshot, name: str, node_id: Id) -> VolumeKind | None:
    """Return None if the node lacks the volume, or has not listed its volumes."""
    node = snapshot.nodes.get(node_id)
    return None if node is None else (node.description.named_volumes or {}).get(name)


def is_node_volume(snapshot: Snapshot, task: Task, mount: Mount) -> bool:
    """Like `is_local_volume`, but False if the task's node has defined the volume as shared storage."""
    share = task.status.shares.get(mount.source, "")
    return is_local_volume(mount) and is_node_copy(snapshot, mount.source, task.node_id, share)


def is_node_copy(snapshot: Snapshot, name: str, node_id: Id, share: str) -> bool:
    """Return False if the node has defined the volume as shared storage. `share` is what a task reported.

    While any node has a plain volume of the name, a task can't move safely, so it counts as local.
    """
    # A node no longer lists a bound volume as shared while the share is absent, but the task remembers.
    if not share and get_volume_kind(snapshot, name, node_id) is not VolumeKind.SHARED:
        return True
    return any(get_volume_kind(snapshot, name, other) is VolumeKind.PLAIN for other in snapshot.nodes)


def is_shared_volume(snapshot: Snapshot, name: str) -> bool:
    """Return True if the volume is shared storage on every node that has it."""
    return {get_volume_kind(snapshot, name, node) for node in snapshot.nodes} - {None} == {VolumeKind.SHARED}


def is_on_shared_storage(snapshot: Snapshot, task: Task, node_id: Id, mount: Mount) -> bool:
    """Return True if other nodes are known to have the files that the task mounts on this node."""
    driver = mount.driver or DriverConfig()
    return (
        mount.source in task.status.shares
        or get_volume_kind(snapshot, mount.source, node_id) is VolumeKind.SHARED
        or driver.name not in ("", "local")
        or driver.options.get("type", "").startswith(NETWORK_FILE_SYSTEMS)
    )


def list_defining_nodes(snapshot: Snapshot, name: str) -> list[Node]:
    """Return the nodes on which the volume has a driver or options."""
    return [node for node in snapshot.nodes.values() if _defines(node, name)]


def collect_defined_volumes(snapshot: Snapshot) -> set[str]:
    """Return the names of the volumes that have a driver or options on any node."""
    return {
        name
        for node in snapshot.nodes.values()
        for name in node.description.named_volumes or ()
        if _defines(node, name)
    }


def _defines(node: Node, name: str) -> bool:
    return (node.description.named_volumes or {}).get(name) not in (None, VolumeKind.PLAIN)


def list_sole_definitions(snapshot: Snapshot, node: Node) -> list[str]:
    """Return the external volumes of services that only this node has with a driver or options."""
    specs = (service.spec.task_template.container for service in snapshot.services.values())
    names = local_volume_names(mount for spec in specs for mount in spec.mounts)
    return sorted(
        name for name in names if _defines(node, name) and len(list_defining_nodes(snapshot, name)) == 1
    )


def list_external_volumes(snapshot: Snapshot, templates: Iterable[Template]) -> tuple[str, ...]:
    """Return the volumes that must exist on a node before the templates' tasks can run there."""
    names = local_volume_names(mount for template in templates for mount in template.spec.container.mounts)
    return tuple(name for name in names if list_defining_nodes(snapshot, name))


def lacks_volume(node: Node, name: str) -> bool:
    """Return False for a node that has not listed its volumes."""
    return node.description.named_volumes is not None and name not in node.description.named_volumes
