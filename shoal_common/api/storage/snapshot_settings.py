"""Settings for automatic cluster snapshots.

They are stored as cluster labels, because labels are the only custom settings that Docker clients preserve.
"""

from collections.abc import Mapping

import msgspec

from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.specs import SECOND
from shoal_common.api.values import Value
from shoal_common.text.stored_durations import parse_stored_duration

SNAPSHOT_INTERVAL_LABEL, SNAPSHOT_KEEP_LABEL, SNAPSHOT_DIR_LABEL, SNAPSHOT_KEY_LABEL = (
    f"io.shoal.snapshot-{name}" for name in ("every", "keep", "to", "key")
)
_DEFAULT_KEEP = 20
DEFAULT_SNAPSHOT_DIR = "/var/backups/shoal"
_MIN_INTERVAL_SECONDS = 60
_MAX_KEEP = 99_999


class SnapshotSettings(Value, frozen=True, kw_only=True):
    every: int
    """Interval in seconds."""
    keep: int = _DEFAULT_KEEP
    directory: str = msgspec.field(default=DEFAULT_SNAPSHOT_DIR, name="Folder")
    """Destination on each manager's host."""
    key: str = ""
    """age public keys, one per line. If empty, snapshots are not encrypted."""


def snapshot_settings_from_labels(labels: Mapping[str, str]) -> SnapshotSettings | None:
    """Parse the settings from the cluster labels. Return None if disabled. Raises ValueError."""
    every = labels.get(SNAPSHOT_INTERVAL_LABEL, "")
    keep, directory = (
        labels.get(SNAPSHOT_KEEP_LABEL, "") or str(_DEFAULT_KEEP),
        labels.get(SNAPSHOT_DIR_LABEL, "") or DEFAULT_SNAPSHOT_DIR,
    )
    if not (keep.isascii() and keep.isdigit() and 0 < int(keep) <= _MAX_KEEP):
        raise ValueError(
            f"label {SNAPSHOT_KEEP_LABEL}: invalid snapshot count {keep!r}: expected a number from 1 to "
            f"{_MAX_KEEP}"
        )
    if not directory.startswith("/"):
        raise ValueError(
            f"label {SNAPSHOT_DIR_LABEL}: invalid directory {directory!r}: expected an absolute path, which "
            "is used on every manager"
        )
    # Checked after validation, so that invalid values are rejected even while snapshots are disabled.
    if every.lower() in ("", "0", "off"):
        return None
    seconds = parse_stored_duration(every, step=SECOND) // SECOND
    if seconds < _MIN_INTERVAL_SECONDS:
        raise ValueError(
            f"label {SNAPSHOT_INTERVAL_LABEL}: invalid interval {every!r}: expected a duration of at least "
            "1m, such as 30m, 6h or 1d"
        )
    return SnapshotSettings(
        every=seconds, keep=int(keep), directory=directory, key=labels.get(SNAPSHOT_KEY_LABEL, "")
    )


def defeats_autolock(spec: ClusterSpec) -> bool:
    """Return True if scheduled snapshots expose the secrets and the key that autolock protects."""
    return spec.encryption_config.auto_lock_managers and has_unencrypted_snapshots(spec)


def has_unencrypted_snapshots(spec: ClusterSpec) -> bool:
    try:
        snapshots = snapshot_settings_from_labels(spec.labels)
    except ValueError:
        return False  # invalid settings disable the schedule
    return snapshots is not None and not snapshots.key
