"""Decides where the files that a restore replaces are kept for an undo. Pure.

They normally stay on the node's disk. They move to the backup repository if the volume is a mount point,
where its tasks would see them, or if a later restore needs their space. The order is always the same:

    the node saves them and reads them back -> the store records the backup -> the node deletes them

If they cannot be saved, the restore fails. Only a restore that the user starts with `no_undo` deletes them.
"""

from collections import Counter
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from manager.volumes.backups.restores import (
    estimate_written_size,
    get_reinstated_files,
    is_populated_offline,
    require_restore,
)
from shoal_common.api.changes import Change, Put
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import PreviousFiles, VolumeBackup

TargetInfo = Sequence[tuple[Volume, VolumeInfo]]


def check_undo_possible(target_info: TargetInfo) -> None:
    """Raise FailedPrecondition if an undo would stop the tasks for files that their node no longer has."""
    for volume, info in target_info:
        files = get_reinstated_files(volume)
        # A superseded undo may already have moved them into the volume.
        if files is None or files.backup is not None or require_restore(volume).undo_node:
            continue
        if info.previous_sizes is not None and files.id not in info.previous_sizes:
            raise FailedPrecondition(
                f"the pre-restore files of {describe_volume(volume.id)} are no longer on its node",
                code="no_previous_data",
                volume=volume.id,
            )


def select_mount_points(snapshot: Snapshot, target_info: TargetInfo) -> Sequence[Volume]:
    """Return the volumes whose current files must move to the repository once they are replaced."""
    # A manager of 2.0 would drop the record of the backup. Until it is upgraded, they stay inside the volume.
    if snapshot.feature_level < LEVEL_3_0:
        return ()
    return [
        volume
        for volume, info in target_info
        if info.is_mount_point and is_populated_offline(volume)
        if volume.primary_node in ("", (restore := require_restore(volume)).target) and not restore.no_undo
    ]


def select_files_to_evict(snapshot: Snapshot, target_info: TargetInfo) -> tuple[Volume, PreviousFiles] | None:
    """Return the oldest files of an earlier restore that must leave the disk for this one to fit.

    None is selected on a node that would lack the space even without all of them.
    """
    for volume, info in target_info:
        # A rollback from the repository empties the volume, so an undo must not move its only copy there.
        files = get_reinstated_files(volume)
        is_on_disk = files is not None and files.id in (info.previous_sizes or {})
        if files is not None and is_on_disk and select_mount_points(snapshot, [(volume, info)]):
            return volume, files
    needed, reclaimable, free = Counter[Id](), Counter[Id](), dict[Id, int]()
    candidates = []
    for volume, info in target_info:
        target, sizes = require_restore(volume).target, info.previous_sizes or {}
        needed[target] += estimate_written_size(volume, info)
        free[target] = min(info.free, free.get(target, info.free))
        for files in volume.previous_files:
            if files.node_id == target and files.id in sizes and files != get_reinstated_files(volume):
                reclaimable[target] += sizes[files.id]
                candidates.append((volume, files))
    useful = (
        (volume, files)
        for volume, files in candidates
        if 0 < needed[files.node_id] - free[files.node_id] <= reclaimable[files.node_id]
    )
    return min(useful, key=lambda candidate: candidate[1].at, default=None)


def explain_cannot_save(snapshot: Snapshot) -> str:
    """Return why the cluster cannot move previous files to the repository, or ""."""
    if snapshot.is_inactive:
        return "a restored cluster does not write to it until it is active"
    if snapshot.feature_level < LEVEL_3_0:
        return "not all managers are upgraded yet"
    return ""


def build_unsaved_error(name: str, reason: str, *, is_eviction: bool) -> FailedPrecondition:
    subject = f"{describe_volume(name)} is a mount point, so its current data cannot stay on the disk"
    if is_eviction:
        subject = f"the restore needs the space of data that an earlier restore of {name} replaced"
    return FailedPrecondition(
        f"{subject}, and that data cannot be saved to the backup repository: {reason}. To delete it instead, "
        "repeat the restore with --no-undo",
        code="previous_data_not_saved",
        volume=name,
    )


# -- store updates -------------------------------------------------------------------------------------------
def record_mount_points(snapshot: Snapshot, names: Sequence[str]) -> Sequence[Change]:
    return [
        Put(object=replace(volume, restore=replace(volume.restore, saves_previous=True)), base=volume.version)
        for volume in (snapshot.volumes[name] for name in names)
        if volume.restore is not None and not volume.restore.saves_previous
    ]


def record_saved(snapshot: Snapshot, backups: Mapping[str, VolumeBackup]) -> Sequence[Change]:
    """Record the backups of the files that the running restore has replaced."""
    changes = []
    for name, backup in backups.items():
        volume = snapshot.volumes[name]
        restore = replace(require_restore(volume), previous_backup=backup)
        changes.append(Put(object=replace(volume, restore=restore), base=volume.version))
    return changes


def record_evicted(volume: Volume, evicted: PreviousFiles, backup: VolumeBackup) -> Sequence[Change]:
    """Record the backup of the files that an earlier restore has replaced."""
    retained = tuple(
        replace(files, backup=backup) if files.id == evicted.id else files for files in volume.previous_files
    )
    return [Put(object=replace(volume, previous_files=retained), base=volume.version)]
