"""Snapshot file storage with atomic writes and retention. All functions block."""

import datetime
import os
import re
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from shoal_common.api.ids import Id
from shoal_common.api.storage.snapshot_settings import SnapshotSettings
from shoal_common.formats.age import encrypt_stream, parse_recipients
from shoal_common.system.fsync import fsync_paths

_TIMESTAMP_FORMAT = "%Y%m%dT%H%M%SZ"
_TEMP_SUFFIX = ".part"


class SnapshotDirectory(NamedTuple):
    """One manager's snapshot files, identified by prefix, because a mounted directory may be shared."""

    path: Path
    prefix: str

    @classmethod
    def for_node(cls, settings: SnapshotSettings, cluster_id: Id, node_id: Id) -> SnapshotDirectory:
        return cls(Path(settings.directory), f"shoal-{cluster_id[:12]}-{node_id[:12]}-")

    def list_snapshots(self) -> dict[str, float]:
        """Return each snapshot's Unix time by file name, newest first.

        Empty if the directory is missing or unreadable.
        """
        pattern = re.compile(rf"{re.escape(self.prefix)}(\d{{8}}T\d{{6}}Z)\.snap(?:\.age)?", re.ASCII)
        try:
            names = os.listdir(self.path)
        except OSError:
            return {}
        matches = [match for match in map(pattern.fullmatch, names) if match is not None]
        matches.sort(key=lambda match: (match[1], match[0]), reverse=True)
        return {match[0]: _parse_timestamp(match[1]) for match in matches}

    def find_latest_time(self) -> float | None:
        return next(iter(self.list_snapshots().values()), None)

    def encrypt_existing(self, key: str) -> list[str]:
        """Encrypt the plain snapshots if there is a key, and return those that remain. Raises like `add`."""
        plain = {name: at for name, at in self.list_snapshots().items() if name.endswith(".snap")}
        if not key:
            return list(plain)
        settings = SnapshotSettings(every=0, keep=sys.maxsize, key=key)
        for name, at in plain.items():
            with (self.path / name).open("rb") as file:
                chunks = iter(partial(file.read, 1 << 20), b"")
                self.add(chunks, settings, at=datetime.datetime.fromtimestamp(at, datetime.UTC))
            (self.path / name).unlink()
        return []

    def add(self, chunks: Iterable[bytes], settings: SnapshotSettings, *, at: datetime.datetime) -> Path:
        """Write a snapshot with mode 0600, then prune the oldest ones.

        Raises OSError, or ValueError if the encryption key is invalid.
        """
        # Validate the key before writing anything.
        keys = parse_recipients(settings.key) if settings.key else []
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for stale in self.path.glob(f".{self.prefix}*{_TEMP_SUFFIX}"):  # left by a killed daemon
            stale.unlink(missing_ok=True)

        path = self.path / f"{self.prefix}{at.strftime(_TIMESTAMP_FORMAT)}.snap{'.age' if keys else ''}"
        temp_path = self.path / f".{path.name}{_TEMP_SUFFIX}"
        try:
            fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            with open(fd, "wb") as file:
                if keys:
                    encrypt_stream(chunks, file, keys)
                else:
                    file.writelines(chunks)
                file.flush()
                os.fsync(file.fileno())
            temp_path.rename(path)
        finally:
            temp_path.unlink(missing_ok=True)
        # Make the new snapshot durable before removing old ones.
        fsync_paths(self.path)

        for name in [*self.list_snapshots()][settings.keep :]:
            if name != path.name:  # others may sort as newer if the clock was ahead
                (self.path / name).unlink(missing_ok=True)
        return path


def _parse_timestamp(timestamp: str) -> float:
    return datetime.datetime.strptime(timestamp, _TIMESTAMP_FORMAT).replace(tzinfo=datetime.UTC).timestamp()
