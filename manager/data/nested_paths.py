"""Merges the record of a host path into that of an ancestor directory. No I/O.

A project may deploy `./data/db` first and `.` later. Its services are then pinned to the outer directory,
which contains the same files. A second record would prevent both from moving.
"""

from collections.abc import Sequence
from pathlib import PurePosixPath

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Put, Remove
from shoal_common.api.objects import Volume
from shoal_common.api.states import Kind
from shoal_common.api.storage.sticky_paths import is_host_path, is_subpath


def merge_nested_paths(snapshot: Snapshot) -> Sequence[Change]:
    """Return changes that clear the primary node of every path now covered by an ancestor."""
    changes: list[Change] = []
    for volume in snapshot.volumes.values():
        if not is_host_path(volume.id) or not volume.primary_node or not _is_merged(snapshot, volume):
            continue
        if volume.stale_copies:  # its stale copies stay fenced
            inner = replace(volume, primary_node="", hostname="", has_data=False, placed_tasks=())
            changes.append(Put(object=inner, base=volume.version))
        else:
            changes.append(Remove(kind=Kind.VOLUME, id=volume.id, base=volume.version))
    return changes


def _is_merged(snapshot: Snapshot, volume: Volume) -> bool:
    """Return True if services use the path only through an ancestor with the same primary node."""
    parents = (snapshot.volumes.get(str(parent)) for parent in PurePosixPath(volume.id).parents)
    outer = {
        parent.id for parent in parents if parent is not None and parent.primary_node == volume.primary_node
    }
    if not outer or any(
        job is not None for job in (volume.move, volume.restore, volume.backup_run, volume.replica)
    ):
        return False
    if any(volume.id in service.extensions.sticky_paths for service in snapshot.services.values()):
        return False
    return any(
        not outer.isdisjoint(service.extensions.sticky_paths) and is_subpath(mount.source, volume.id)
        for service in snapshot.services.values()
        for mount in service.spec.task_template.container.mounts
    )
