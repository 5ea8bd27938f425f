"""The rule that selects a volume's backup, for the restore of a volume, a service or a cluster. Pure.

A restore uses the newest backup that the cluster has recorded as complete and that is not suspect. If the
repository has a newer one, the selection names it, and the caller must report it.

The volume's record decides the order where it can. Times in the repository come from the nodes' clocks, and
the repository keeps an incomplete backup if the server refuses to delete it.
"""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.copy_records import BackupUnit, find_backup_unit
from manager.queries.backups.copies import find_predecessor
from manager.store.snapshot import Snapshot
from manager.volumes.backups.nodes import RepositoryBackup
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.storage.volume_copies import COPY_SEPARATOR
from shoal_common.api.storage.volumes import SkippedBackup, VolumeBackup

UNRECORDED_REASON = "the cluster has no record that it is complete"


class BackupSelection(NamedTuple):
    backup: VolumeBackup | None
    skipped: SkippedBackup | None = None
    """The newest backup, unless it is the selected one."""


class _Position(enum.IntEnum):
    """Where a backup stands relative to those in the volume's record, oldest first."""

    EARLIER = enum.auto()
    LAST_GOOD = enum.auto()
    SUSPECT = enum.auto()
    LAST = enum.auto()
    UNRECORDED = enum.auto()


def is_own_backup(snapshot: Snapshot, entry: RepositoryBackup) -> bool:
    """Return True if this cluster made the backup, or one that it was restored from."""
    cluster, volume = snapshot.cluster, find_backup_unit(snapshot, entry.volume)
    # A cluster that version 1.1 restored has no predecessors, but its volumes' records name their backups.
    recorded = () if volume is None else (volume.backup, volume.last_good_backup)
    if any(backup is not None and backup.id == entry.backup.id for backup in recorded):
        return True
    return cluster is not None and (
        entry.cluster_id == cluster.id or entry.cluster_id in cluster.predecessors
    )


def list_volume_history(
    snapshot: Snapshot, name: str, available: Iterable[RepositoryBackup], cluster_id: Id = ""
) -> list[RepositoryBackup]:
    """Return the volume's own backups or, with `cluster_id`, those that this one cluster made.

    A copy keeps its history when it becomes the primary one.
    """
    unit = find_backup_unit(snapshot, name)
    own = [
        entry
        for entry in available
        if (entry.cluster_id == cluster_id if cluster_id else is_own_backup(snapshot, entry))
    ]
    names, last = {name}, None if unit is None else unit.backup
    if isinstance(unit, Volume):
        names.add(f"{name}{COPY_SEPARATOR}{unit.hostname}")
        names.update(one.id for one in filter(None, [find_predecessor(snapshot, name)]))
    history = [entry for entry in own if entry.volume in names or (last and entry.backup.id == last.id)]
    if history or unit is not None:
        return history
    # The volume's node is gone. If there was only one copy, it is clear which is meant.
    copies = [entry for entry in own if entry.volume.rpartition(COPY_SEPARATOR)[0] == name]
    return copies if len({entry.volume for entry in copies}) == 1 else []


def select_backup(
    snapshot: Snapshot,
    name: str,
    history: Sequence[RepositoryBackup],
    *,
    use_latest: bool = False,
    expects_last: bool = True,
) -> BackupSelection:
    """Select one of the backups in `history`. `use_latest` takes the newest, whatever is known about it.

    Clear `expects_last` if the user's own choice has removed the last recorded backup from `history`.
    """
    volume = find_backup_unit(snapshot, name) or Volume(id=name)
    last, good = volume.backup, volume.last_good_backup
    missing = None
    # restic omits a snapshot that it cannot read.
    if last is not None and expects_last:
        reason = "it is damaged, or missing from the repository"
        missing = SkippedBackup(backup=last, cluster_id=snapshot.cluster_id, reason=reason, is_missing=True)
    if not history:
        return BackupSelection(None, missing)
    if good is not None and good.suspect_reason:
        good = None  # the volume has only had suspect backups, so an older one is no better
    trusted = {_Position.EARLIER, _Position.LAST_GOOD, *(() if good else (_Position.LAST,))}
    if _trusts_unrecorded(snapshot, last):
        trusted.add(_Position.UNRECORDED)

    def locate(entry: RepositoryBackup) -> _Position:
        return _locate(entry.backup, last, good)

    ordered = sorted(history, key=lambda entry: (locate(entry), entry.backup.at))
    sound = [
        entry
        for entry in ordered
        if locate(entry) in trusted and entry.backup.id not in volume.suspect_backups
    ]
    complete = [entry for entry in ordered if locate(entry) is not _Position.UNRECORDED]
    newest = ordered[-1]
    # Of the later backups, the first is the least likely to have the damage that the user wants to undo.
    selected = newest if use_latest else (sound or complete or ordered[:1])[-1]
    backup = next((one for one in (last, good) if one and one.id == selected.backup.id), None)
    backup = backup or mark_if_suspect(snapshot, selected).backup
    if missing is not None and locate(newest) < _Position.LAST:
        return BackupSelection(backup, missing)
    if selected == newest:
        return BackupSelection(backup)
    reason = _explain_skip(volume, newest.backup, locate(newest))
    return BackupSelection(
        backup, SkippedBackup(backup=newest.backup, cluster_id=newest.cluster_id, reason=reason)
    )


def mark_if_suspect(snapshot: Snapshot, entry: RepositoryBackup) -> RepositoryBackup:
    """Return the entry with the reason why it is suspect, which only the volume's record knows."""
    volume, backup = find_backup_unit(snapshot, entry.volume), entry.backup
    if volume is None or not is_own_backup(snapshot, entry):
        return entry
    last, good, skipped = volume.backup, volume.last_good_backup, volume.skipped_backup
    position = _locate(backup, last, good)
    if recorded := next((one for one in (last, good) if one and one.id == backup.id), None):
        reason = recorded.suspect_reason
    elif backup.id in volume.suspect_backups:
        reason = volume.suspect_backups[backup.id]
    elif skipped is not None and skipped.backup.id == backup.id:
        reason = skipped.reason
    elif position is _Position.UNRECORDED and not _trusts_unrecorded(snapshot, last):
        reason = UNRECORDED_REASON
    else:
        reason = "it was made after the last good backup" if position is _Position.SUSPECT else ""
    return entry._replace(backup=replace(backup, suspect_reason=reason))


def _trusts_unrecorded(snapshot: Snapshot, last: VolumeBackup | None) -> bool:
    """A recovered cluster has no record of the backups made after its recovery point."""
    return last is not None and last.at <= snapshot.recovered_at


def _locate(backup: VolumeBackup, last: VolumeBackup | None, good: VolumeBackup | None) -> _Position:
    if last is None:
        return _Position.EARLIER
    if backup.id == last.id:
        return _Position.LAST
    if good is not None and backup.id == good.id:
        return _Position.LAST_GOOD
    if backup.at > last.at:
        return _Position.UNRECORDED
    return _Position.SUSPECT if good is not None and backup.at > good.at else _Position.EARLIER


def _explain_skip(volume: BackupUnit, backup: VolumeBackup, position: _Position) -> str:
    if volume.skipped_backup is not None and volume.skipped_backup.backup.id == backup.id:
        return volume.skipped_backup.reason
    if position is _Position.LAST and volume.backup is not None:
        return f"it is suspect, because {volume.backup.suspect_reason}"
    if backup.id in volume.suspect_backups:
        return f"it is suspect, because {volume.suspect_backups[backup.id]}"
    return "it is suspect" if position is _Position.SUSPECT else UNRECORDED_REASON
