"""The copies of the cluster state that a manager keeps outside its Raft log. All functions block.

  DATA_ROOT/upgrade/before-upgrade-*.snap    the state before an upgrade; `.snap.sealed` under autolock
  DATA_ROOT/aside/*/                         quarantined logs, each with its key

Autolock covers both with the local key, so rotating the unlock key rewrites no snapshot. The snapshots end
with the manager role. A quarantined log doesn't, because it may be the only copy of acknowledged writes.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from node_agent.state import keylock
from node_agent.state.durable import write_file
from node_agent.state.key_files import LOG_KEY, KeyFiles
from node_agent.state.quarantine import list_quarantined_logs
from shoal_common.system.fsync import fsync_paths

log = logging.getLogger(__name__)

UPGRADE_DIR = "upgrade"
UPGRADE_SNAPSHOT_PREFIX = "before-upgrade-"
_SEALED = ".sealed"


def list_upgrade_snapshots(root: Path, suffix: str = "") -> list[Path]:
    """Return the snapshots, and with no `suffix` also what an interrupted write has left."""
    return sorted((root / UPGRADE_DIR).glob(f"*{UPGRADE_SNAPSHOT_PREFIX}*{suffix}"))


def remove_upgrade_snapshots(root: Path) -> None:
    """Delete the snapshots. A failure is logged, because it must not keep the node in its old role."""
    for path in list_upgrade_snapshots(root):
        try:
            path.unlink(missing_ok=True)
            fsync_paths(path.parent)
        except OSError as error:
            log.error("cannot delete %s, which contains the cluster's secrets: %s", path, error)
        else:
            log.warning("deleted the snapshot %s, because this node is no longer a manager", path)


def has_readable_copies(root: Path) -> bool:
    return bool(list_upgrade_snapshots(root, ".snap")) or any(_iter_unlocked_logs(root))


def _iter_unlocked_logs(root: Path) -> Iterator[Path]:
    for directory in list_quarantined_logs(root):
        with suppress(FileNotFoundError):
            if not keylock.is_encrypted((directory / LOG_KEY).read_bytes()):
                yield directory


def seal_copies(root: Path, keys: KeyFiles, unlock_key: str) -> None:
    """Encrypt the copies. `keys` must be locked with `unlock_key`. Raises OSError."""
    for directory in list_quarantined_logs(root):
        if (own := keys.open_copy(directory)) is not None and not own.is_locked_with(unlock_key):
            own.lock(unlock_key)
    for path in (*list_upgrade_snapshots(root, ".part"), *list_upgrade_snapshots(root, ".new")):
        path.unlink(missing_ok=True)
    for path in list_upgrade_snapshots(root, ".snap"):
        content = keys.encrypt(path.read_bytes(), path.name)
        write_file(path.with_name(path.name + _SEALED), content)
        path.unlink()
        fsync_paths(path.parent)


def unseal_copies(root: Path, keys: KeyFiles) -> None:
    """Decrypt the copies, before `keys` loses the local key. Raises OSError."""
    for directory in list_quarantined_logs(root):
        if (own := keys.open_copy(directory)) is not None and not own.is_locked_with(""):
            own.remove_lock()
    for path in list_upgrade_snapshots(root, _SEALED):
        plain = path.with_suffix("")
        try:
            write_file(plain, keys.decrypt(path.read_bytes(), plain.name))
        except keylock.WrongUnlockKey:
            log.warning("cannot decrypt %s: it is damaged, or was sealed before a restore", path)
        else:
            path.unlink()
