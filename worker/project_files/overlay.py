"""Decides how a one-off container sees a checkout's files without changing their volume. Pure.

The container mounts the live volume, with a read-only copy over what differs. An edited file is covered by
itself. A new or deleted one requires a copy of its directory, in which all data is mounted from the volume
again. No write is lost: it either reaches the volume or fails.
"""

from collections.abc import Collection

from shoal_common.api.stacks.project_files import Entries, Entry, Overlay, get_parent
from worker.project_files.merge import Changes, VolumeView

_MAX_SINGLE_FILES = 32
"""Each edited file costs a mount. For more, their directories are copied."""


def plan_overlay(
    changes: Changes, local: Entries, mount_points: Collection[bytes], volume: VolumeView
) -> Overlay:
    changed = {entry.path: entry for entry in (*changes.writes, *changes.metadata) if entry.is_revisioned}
    removed = {*changes.removals}
    copied: dict[bytes, Entry] = {}
    directories = {get_parent(path) for path in removed}
    for path, entry in changed.items():
        current = volume.inspect(path)
        if entry.kind == "directory" and (path in mount_points or (current and current.kind == entry.kind)):
            continue
        copied[path] = entry
        if entry.kind == "directory":
            directories.add(path)
        if current is None or current.kind != "file" or entry.kind != "file":
            directories.add(get_parent(path))
    if sum(get_parent(path) not in directories for path in copied) > _MAX_SINGLE_FILES:
        directories |= {get_parent(path) for path in copied}

    shared = []
    for directory in sorted(directories - removed):
        copied.setdefault(directory, volume.inspect(directory) or Entry(directory))
        for path in {*volume.list_children(directory)} - removed - directories - copied.keys():
            ours = local.get(path) if path not in mount_points else None
            current = volume.inspect(path, ours.size if ours and ours.is_revisioned else 0)
            if current is None or current.kind == "other":
                continue
            is_code = ours is not None and ours.is_revisioned and current.kind == "file"
            if current.kind == "link" or (is_code and ours and ours.has_same_content(current)):
                copied[path] = current
            else:
                shared.append(Entry(path, current.kind))
    return Overlay(copied=tuple(copied.values()), shared=tuple(shared))
