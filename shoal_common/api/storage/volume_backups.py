"""Volume backup protocol between managers and nodes.

Requests are `VolumeRequest`s, as for volume transfers. The node waits for a `Proceed` line, then responds
with `BackupProgress`, `BackupList` or `OperationResult` lines. restic is terminated when the stream closes.
"""

import re
from collections.abc import Iterable, Mapping

import msgspec
from msgspec import Struct

from shoal_common.api.ids import Id
from shoal_common.api.storage.volumes import VolumeBackup

# -- operations ----------------------------------------------------------------------------------------------
OP_BACKUP = "backup"
"""Back up the volume's files or, with `task_id` and `command`, the output of a command in the task's
container.

No backup is created if the command fails. Responds with `BackupProgress`.
"""
OP_RESTORE = "restore"
"""Replace the volume's files with those in `backup`, or in this cluster's latest backup.

The volume must not be in use by a running container. Its current files are retained until the restore
completes. With `task_id` and `command`, the saved dump is piped to the command instead; `done` is 0 if it
exits without reading any input. Responds with `BackupProgress`.
"""
OP_STAGE_RESTORE = "stage-restore"
"""Read `backup` completely, without touching the volume, which may be in use. Responds with `BackupProgress`.

The node keeps the files, so that an OP_RESTORE with the same `staged` only has to swap them in. Any other
backup operation on the volume discards them. Without `staged`, nothing is kept.
"""
OP_CLEAR = "empty"
"""Empty the volume by moving its files to a staging directory on the same disk.

If files are already staged, they are kept and the current files are deleted. Responds with `OperationResult`.
"""
OP_UNDO_RESTORE = "undo"
"""Move any staged files back into the volume. Responds with `OperationResult`.

A successful restore deletes the staged files instead, unless the request sets `restore`.
"""
OP_RESTORE_PREVIOUS = "take-back"
"""Bring back the files that the volume had before the restore whose ID is in `backup`.

The current files are retained under the ID in `restore`. Responds with `OperationResult`.
"""
OP_DISCARD_PREVIOUS = "forget"
"""Delete the previous files retained under the ID in `restore`. Responds with `OperationResult`."""
OP_LIST_BACKUPS = "backups"
"""List the volume's backups, or those of all volumes if `name` is empty. Responds with `BackupList`."""
OP_PRUNE_BACKUPS = "thin"
"""Remove the volume's backups that fall outside the `keep` policy, except the one named in `backup`.

If `name` is empty, reclaim the space of all removed backups instead, which can take hours. Responds with
`OperationResult`.
"""

# These operations serve cluster backups. Each responds with `BackupProgress`.
OP_CHECK_ACCESS = "check-access"
"""Check the repository's address and credentials, without writing to it.

If the repository does not exist, the result is `EMPTY_BACKUP`.
"""
OP_OPEN_REPOSITORY = "open-repository"
"""Wait until the repository is unlocked, creating it if `BackupStore.create` is set."""
OP_SAVE_STATE = "save-state"
"""Save the `size` bytes that follow the `Proceed` line, and tag them with `requires`."""
OP_SAVE_IMAGE, OP_LOAD_IMAGE = "save-image", "load-image"
"""Save the local `image`, or load `backup` and name it `image`."""
OP_CHECK_IMAGE = "check-image"
"""Read `backup` back, and fail with `image_incomplete` if its archive lacks layers."""
OP_EXPIRE_STATES = "expire-states"
"""Like OP_PRUNE_BACKUPS for saved states. Also removes the images that no remaining state requires."""
OP_VERIFY = "verify"
"""Check the repository's structure, read back `data_subset`, and look for the backups in `requires`."""

# -- error codes that managers act on ------------------------------------------------------------------------
BACKUP_DAMAGED = "backup_damaged"
"""Some files of the backup cannot be read. The others can be restored with `skips_damaged`."""
BACKUP_UNREADABLE = "backup_unreadable"
"""Nothing can be restored from the backup."""
INDEX_DAMAGED = "repository_index_damaged"
CREDENTIALS_REJECTED = "repository_credentials_rejected"

BACKUP_OPTIONS = {
    "backup-schedule": "BackupSchedule",
    "backup-keep": "BackupKeep",
    "backup-cmd": "BackupCmd",
    "restore-cmd": "RestoreCmd",
}
"""The service options that make up a volume's backup policy, with their API fields."""
DEFAULT_RETENTION = "10 7d 4w 12m"
"""Retain the last 10 backups, plus 7 daily, 4 weekly and 12 monthly backups."""
RETAIN_ALL = "all"
"""Never remove backups. The repository server may still expire them."""
_RETENTION_RULE = re.compile(r"(\d{1,4})([hdwmy]?)")
_PERIODS = {"": "last", "h": "hourly", "d": "daily", "w": "weekly", "m": "monthly", "y": "yearly"}


# -- retention policy ----------------------------------------------------------------------------------------
def parse_retention(policy: str) -> Mapping[str, int]:
    """Parse a retention policy into backup counts per restic period.

    Returns an empty mapping for `all`. Raises ValueError.
    """
    if policy.strip() == RETAIN_ALL:
        return {}
    periods: dict[str, int] = {}
    for rule in policy.replace(",", " ").split():
        match = _RETENTION_RULE.fullmatch(rule)
        if match is None or not int(match[1]):
            raise ValueError(
                f"invalid retention rule {rule!r}: expected {RETAIN_ALL!r} or a policy such as "
                f"{DEFAULT_RETENTION!r} (10 most recent, 7 daily, 4 weekly and 12 monthly backups)"
            )
        periods[_PERIODS[match[2]]] = int(match[1])
    if not periods:
        raise ValueError(
            f"empty retention policy: expected a policy such as {DEFAULT_RETENTION!r} (10 most recent, 7 "
            "daily, 4 weekly and 12 monthly backups)"
        )
    return periods


def merge_retention(policies: Iterable[str]) -> str:
    """Return a policy that retains every backup that any of the policies retains, or "" if none is set."""
    parsed = [parse_retention(policy) for policy in policies if policy]
    if not all(parsed):
        return RETAIN_ALL
    counts = {
        suffix: max((periods.get(period, 0) for periods in parsed), default=0)
        for suffix, period in _PERIODS.items()
    }
    return " ".join(f"{count}{suffix}" for suffix, count in counts.items() if count)


# -- messages ------------------------------------------------------------------------------------------------
class BackupStore(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A restic repository."""

    url: str
    environment: Mapping[str, str]
    """Credentials, as restic environment variables."""
    create: bool = False
    """Allow a backup to initialize the repository. If False, it must exist, in case its disk is not mounted.
    """
    ssh_key: str = ""
    """For `sftp:` repositories."""
    known_hosts: str = ""

    def __repr__(self) -> str:
        return "BackupStore(...)"  # the URL may also contain a password


class BackupProgress(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    done: int = 0
    """Bytes read or restored."""
    size: int = 0
    """Total bytes; 0 if unknown, as for command output."""
    wait_reason: str = msgspec.field(default="", name="waits_for")
    """Human-readable reason for a delay."""
    ended: bool = False
    error: str = ""
    code: str = ""
    """The error code."""
    stderr: str = msgspec.field(default="", name="said")
    """Set with `ended`: the stderr output of a command that succeeded, or a warning about a file backup."""
    omitted: str = ""
    """Set with `ended`: a description of what the restore lacks, such as damaged files that it skipped."""
    backup: VolumeBackup | None = None
    """Set with `ended`: the backup that was created or restored."""


class BackupList(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A page of one volume's backups, oldest first. Each page is sent as one line of the response."""

    swarm: Id = ""
    """Owning cluster. Clusters can share a repository, and restore each other's backups by ID."""
    volume: str = ""
    stacks: tuple[str, ...] | None = None
    """The volume's stacks at the time of these backups, or None if they were not recorded."""
    backups: tuple[VolumeBackup, ...] = ()
    ended: bool = False
    """True on the last line."""
    error: str = ""
