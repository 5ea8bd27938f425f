"""Quarantine for the Raft logs of fenced managers.

Each entry is a complete former `swarm` directory, kept until an operator restores or deletes it:

  DATA_ROOT/aside/2026-12-18T16-13-07/    raft/, raft.key, lock, the node's identity files and summary.json

A quarantined log may be the only copy of acknowledged writes, so only `shoald quarantine rm` and
`shoald purge` delete it. A worker can't read the log, so it reports the summary, from which `shoal status`
tells whether the log has changes that the cluster lacks.
"""

import datetime
import shutil
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node_agent.state.durable import write_file
from shoal_common.api.errors import NotFound
from shoal_common.api.operations.recoveries import QuarantinedLog
from shoal_common.api.specs import SECOND
from shoal_common.system.fsync import fsync_paths

IDENTITY_FILES = ("node.json", "node.crt", "node.key", "roots.pem", "raft.key", "lock")
"""Identity and key files that are copied along with a quarantined log."""
_SUMMARY_FILE = "summary.json"


def list_quarantined_logs(root: Path) -> tuple[Path, ...]:
    """Return the quarantined logs in a state directory, oldest first. Safe while a daemon is running."""
    return tuple(sorted(path for path in (root / "aside").glob("*") if (path / "raft").exists()))


def read_summaries(root: Path) -> tuple[QuarantinedLog, ...]:
    """Return the summaries of the quarantined logs. A damaged log, or one from before 1.5, has none."""
    summaries = []
    for path in list_quarantined_logs(root):
        with suppress(OSError, msgspec.DecodeError):
            summary = msgspec.json.decode((path / _SUMMARY_FILE).read_bytes(), type=QuarantinedLog)
            summaries.append(replace(summary, name=path.name))
    return tuple(summaries)


def write_summary(directory: Path, summary: QuarantinedLog | None) -> None:
    """Store the summary of the directory's log. It replaces one from before the log was last restored."""
    if summary is None:
        (directory / _SUMMARY_FILE).unlink(missing_ok=True)
    else:
        write_file(directory / _SUMMARY_FILE, msgspec.json.encode(summary))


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


def quarantine_log(swarm_dir: Path, summary: QuarantinedLog | None, *, now: int) -> Path:
    """Move the log into quarantine with a copy of the identity files, and return the new directory.

    The log is moved last, with an atomic rename, so a crash leaves it intact in one location. `now` is the
    wall-clock time in nanoseconds.
    """
    destination = new_quarantine_path(swarm_dir.parent, now=now)
    destination.mkdir(mode=0o700, parents=True)
    for name in IDENTITY_FILES:
        if (swarm_dir / name).exists():
            shutil.copy2(swarm_dir / name, destination / name)
    write_summary(destination, summary)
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
