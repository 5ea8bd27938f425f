"""The backups of a volume's copies other than the primary one. Such a record never pins a task."""

from collections.abc import Mapping

from shoal_common.api.ids import Id
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.volumes import (
    BackupPolicy,
    BackupRun,
    PreviousFiles,
    RestorePhase,
    SkippedBackup,
    VolumeBackup,
    VolumeJobResult,
    VolumeRestore,
)
from shoal_common.api.values import Value

COPY_SEPARATOR = "@"
"""Between the volume and the hostname in a copy's ID. A volume's name cannot contain it."""


class VolumeCopy(Value, frozen=True, kw_only=True, tag="copy", tag_field="t"):
    """One node's copy of a volume or host path.

    The fields without a description mean the same as in `objects.Volume`, so that one controller backs up
    both.
    """

    id: Id
    """`NAME@HOSTNAME`, which is also the name of its backups in the repository."""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    name: str = ""
    """The volume or host path on the node."""
    source: str = ""
    """The name in the claims. It differs only if it has a template that depends on the node."""
    primary_node: Id = ""
    """The node that has this copy, or PENDING_RESTORE_NODE."""
    hostname: str = ""
    has_data: bool = True
    """False if the node has reported that it no longer has the copy."""
    stacks: tuple[str, ...] = ()
    backup_policy: BackupPolicy | None = None
    backup: VolumeBackup | None = None
    last_good_backup: VolumeBackup | None = None
    skipped_backup: SkippedBackup | None = None
    damaged_backups: tuple[str, ...] = ()
    suspect_backups: Mapping[str, str] = {}
    backup_run: BackupRun | None = None
    backup_result: VolumeJobResult | None = None
    scheduled_through: int = 0
    pruned_at: int = 0
    retention_failure: VolumeJobResult | None = None
    prune_failure: VolumeJobResult | None = None
    restore: VolumeRestore | None = None
    restore_result: VolumeJobResult | None = None
    previous_files: tuple[PreviousFiles, ...] = ()
    holders: tuple[Claim, ...] = ()
    """Until a restore has ended, the claims of the replicas that get the copy back."""

    @property
    def is_blocked(self) -> bool:
        """True if no task may use the copy, because its data is about to change."""
        return self.restore is not None and self.restore.phase is not RestorePhase.FILLING


def get_volume_name(copy_id: str) -> str:
    """Return the volume in a copy's ID. Other names, and host paths, are returned unchanged."""
    return copy_id if copy_id.startswith("/") else copy_id.partition(COPY_SEPARATOR)[0] or copy_id
