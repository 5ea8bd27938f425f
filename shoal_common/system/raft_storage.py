"""What a node knows about Raft storage without loading the manager."""

from pathlib import Path

from shoal_common.api.errors import Internal


class StorageCorrupted(Internal):
    """The on-disk data is corrupted. The member does not start, because it could lose acknowledged writes."""

    code = "raft_storage_corrupted"

    def __init__(self, path: Path | str, detail: str) -> None:
        super().__init__(
            f"the Raft storage in {path} is corrupted: {detail}. Do not delete it yet. If other managers are "
            "running, stop the daemon, move the directory elsewhere, and start the daemon to resync from "
            "them. Otherwise, run `shoald recover` on this host to see the recovery options"
        )
        self.path, self.why = path, detail


def has_log(path: Path) -> bool:
    """Return True if `path` contains a non-empty log database."""
    log = path / "log" / "data.mdb"
    return log.exists() and log.stat().st_size > 0
