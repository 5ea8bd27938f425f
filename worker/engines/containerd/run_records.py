"""Per-container records of state that containerd does not retain: the start time and exit status.

Each record is a small file in the container's directory, so it survives the death of a shim.
"""

import logging
import os
import shutil
from datetime import datetime
from pathlib import Path

import msgspec

from worker.interfaces import EngineError

_log = logging.getLogger(__name__)


class RunRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A container's start and exit status. First written before the container starts."""

    pid: int = 0
    """0 until the process has been created."""
    started_at: str = ""
    exit_code: int | None = None
    oom_killed: bool = False
    cause: str = ""
    """Exit reason, if the exit code alone would be misleading."""
    settled: bool = False
    """True once the log is complete and the task has been deleted from containerd."""


class RunRecordStore:
    """On-disk store of run records, with one directory per container."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._unwritten: dict[str, RunRecord] = {}
        """In-memory fallback for updates that could not be written because the disk was full."""

    def container_dir(self, container_id: str) -> Path:
        return self.directory / container_id

    def create_container_dir(self, container_id: str) -> Path:
        """Create the container's directory.

        This is the first step of creation, so that a restarted daemon can find incomplete containers.
        """
        directory = self.container_dir(container_id)
        directory.mkdir(parents=True, mode=0o711)
        return directory

    def list_containers(self) -> frozenset[str]:
        """Return the IDs of all containers that have a directory."""
        return frozenset(os.listdir(self.directory)) if self.directory.exists() else frozenset()

    def read(self, container_id: str) -> RunRecord | None:
        """Return the record, or None if the container was never started or was removed.

        A file truncated by a full disk is treated as missing.
        """
        if (unwritten := self._unwritten.get(container_id)) is not None:
            return unwritten
        try:
            return msgspec.json.decode(
                (self.container_dir(container_id) / "run.json").read_bytes(), type=RunRecord
            )
        except OSError, msgspec.DecodeError:
            return None

    def record_start(self, container_id: str, run: RunRecord) -> None:
        """Record that a container is about to start.

        Raises EngineError if the write fails, in which case the container must not be started.
        """
        try:
            self._write(container_id, run)
        except OSError as error:
            raise EngineError(
                f"cannot start container {container_id}: failed to save its state on this node: {error}",
                code="state_write_failed",
                container=container_id,
            ) from error

    def update(self, container_id: str, run: RunRecord) -> None:
        """Update a record. If the write fails, keep the record in memory until the daemon exits."""
        try:
            self._write(container_id, run)
        except OSError as error:
            _log.warning("cannot save the exit status of container %s: %s", container_id, error)
            self._unwritten[container_id] = run

    def _write(self, container_id: str, run: RunRecord) -> None:
        """Replace the record atomically."""
        directory = self.container_dir(container_id)
        directory.mkdir(parents=True, exist_ok=True, mode=0o711)
        temp_file = directory / "run.json.new"
        temp_file.write_bytes(msgspec.json.encode(run))
        os.replace(temp_file, directory / "run.json")
        self._unwritten.pop(container_id, None)

    def read_exit_time(self, container_id: str) -> int:
        """Return the exit time in Unix nanoseconds, taken from the record's mtime, or 0 if there is none."""
        run = self.read(container_id)
        try:
            file_stat = (self.container_dir(container_id) / "run.json").stat()
        except FileNotFoundError:
            return 0
        return 0 if run is None or run.exit_code is None else file_stat.st_mtime_ns

    def read_uptime(self, container_id: str, *, now: int) -> int:
        """Return the seconds since the container started. `now` is Unix time in nanoseconds."""
        run = self.read(container_id)
        if run is None or not run.started_at:
            return 0
        return max(0, int(now / 1e9 - datetime.fromisoformat(run.started_at).timestamp()))

    def discard_start(self, container_id: str) -> None:
        """Delete the record after a failed start."""
        self._unwritten.pop(container_id, None)
        (self.container_dir(container_id) / "run.json").unlink(missing_ok=True)

    def remove(self, container_id: str) -> None:
        """Remove the container's directory."""
        self._unwritten.pop(container_id, None)
        shutil.rmtree(self.container_dir(container_id), ignore_errors=True)
