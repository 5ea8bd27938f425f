"""Quarantine for the Raft logs of fenced managers.

Each entry is a complete former `swarm` directory, kept until an operator restores or deletes it:

  DATA_ROOT/aside/2026-12-18T16-13-07/    raft/, raft.key, lock and the node's identity files

A quarantined log may be the only copy of acknowledged writes, so only `shoald quarantine rm` and
`shoald purge` delete it.
"""

import datetime
import shutil
from pathlib import Path

from shoal_common.api.errors import NotFound
from shoal_common.api.specs import SECOND
from shoal_common.system.fsync import fsync_paths

IDENTITY_FILES = ("node.json", "node.crt", "node.key", "roots.pem", "raft.key", "lock")
"""Identity and key files that are copied along with a quarantined log."""


def list_quarantined_logs(root: Path) -> tuple[Path, ...]:
    """Return the quarantined logs in a state directory, oldest first. Safe while a daemon is running."""
    return tuple(sorted(path for path in (root / "aside").glob("*") if (path / "raft").exists()))


def find_quarantined_log(root: Path, name: str) -> Path:
    """Return the named log or, if `name` is empty, the only one. Raises NotFound."""
    logs = {path.name: path for path in list_quarantined_logs(root)}
    if not logs:
        raise NotFound(f"no quarantined Raft logs in {root / 'aside'}", code="no_quarantined_logs")
    if name in logs or (not name and len(logs) == 1):
        return logs[name or next(iter(logs))]
    raise NotFound(
        f"specify one of the quarantined Raft logs: {', '.join(logs)}",
        kind="quarantined_log",
        available=list(logs),
    )


def quarantine_log(swarm_dir: Path, *, now: int) -> Path:
    """Move the log into quarantine with a copy of the identity files, and return the new directory.

    The log is moved last, with an atomic rename, so a crash leaves it intact in one location. `now` is the
    wall-clock time in nanoseconds.
    """
    destination = new_quarantine_path(swarm_dir.parent, now=now)
    destination.mkdir(mode=0o700, parents=True)
    for name in IDENTITY_FILES:
        if (swarm_dir / name).exists():
            shutil.copy2(swarm_dir / name, destination / name)
    fsync_paths(destination, *destination.iterdir())
    (swarm_dir / "raft").rename(destination / "raft")
    fsync_paths(destination, swarm_dir)
    return destination


def new_quarantine_path(root: Path, *, now: int) -> Path:
    """Return an unused, timestamped path in the quarantine directory."""
    (root / "aside").mkdir(mode=0o700, exist_ok=True)
    timestamp = datetime.datetime.fromtimestamp(now / SECOND, datetime.UTC)
    while True:
        destination = root / "aside" / timestamp.strftime("%Y-%m-%dT%H-%M-%S")
        if not destination.exists():
            return destination
        timestamp += datetime.timedelta(seconds=1)
