"""Repositories, retention policies, and the responses to the backup requests in `volume_operations`."""

import re
from collections.abc import Iterable, Mapping

import msgspec
from msgspec import Struct

from shoal_common.api.ids import Id
from shoal_common.api.storage.volumes import VolumeBackup

# -- error codes that managers act on ------------------------------------------------------------------------
BACKUP_DAMAGED = "backup_damaged"
"""Some files of the backup cannot be read. The others can be restored with `skips_damaged`."""
BACKUP_UNREADABLE = "backup_unreadable"
"""Nothing can be restored from the backup."""
INDEX_DAMAGED = "repository_index_damaged"
CREDENTIALS_REJECTED = "repository_credentials_rejected"

PREVIOUS_FILES_PREFIX = "@former-"
"""Precedes the volume's name in the backups that are kept for an undo. Retention policies skip them."""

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
