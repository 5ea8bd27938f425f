"""Container output FIFOs, and the control messages of the log helper.

Each container has a `stdout` FIFO and, unless it has a TTY, a `stderr` FIFO.
"""

import fcntl
import os
import shutil
from contextlib import suppress
from pathlib import Path

import msgspec

from worker.engines.containerd.logs.segments import STDERR, STDOUT, LogRotation

FIFO_NAMES = {STDOUT: "stdout", STDERR: "stderr"}
_RETENTION_FILE = "kept.json"
_PIPE_CAPACITY = 1 << 20
"""Bytes that a container can write to an undrained FIFO before it blocks. Only buffered data uses memory."""


def create_fifos(directory: Path, *, terminal: bool, retention: LogRotation) -> None:
    """Atomically create the FIFO directory, unless it exists."""
    if directory.exists():
        return
    staging_dir = directory.with_name(f"{directory.name}.new")
    shutil.rmtree(staging_dir, ignore_errors=True)
    staging_dir.mkdir(parents=True, mode=0o700)
    for stream, name in FIFO_NAMES.items():
        if stream == STDOUT or not terminal:
            os.mkfifo(staging_dir / name, 0o600)
    (staging_dir / _RETENTION_FILE).write_bytes(msgspec.json.encode(retention))
    staging_dir.rename(directory)


def open_fifos(directory: Path) -> dict[int, int]:
    """Open each FIFO read-write so that buffered data is preserved, and return the descriptors by stream.

    Raises FileNotFoundError if the FIFOs do not exist.
    """
    pipe_fds = {}
    for stream, name in FIFO_NAMES.items():
        if stream == STDOUT or (directory / name).exists():
            pipe_fds[stream] = os.open(directory / name, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
            with suppress(OSError):  # may exceed the host's pipe-max-size
                fcntl.fcntl(pipe_fds[stream], fcntl.F_SETPIPE_SZ, _PIPE_CAPACITY)
    return pipe_fds


def read_retention(directory: Path) -> LogRotation:
    """Read the container's retention policy. Defaults to unlimited if the file is unreadable."""
    try:
        return msgspec.json.decode((directory / _RETENTION_FILE).read_bytes(), type=LogRotation)
    except OSError, msgspec.DecodeError:
        return LogRotation()


def remove_fifos(directory: Path) -> None:
    shutil.rmtree(directory, ignore_errors=True)


def list_fifo_dirs(parent: Path) -> list[Path]:
    """Return the FIFO directories of all containers that may still produce output."""
    return sorted(
        path for path in parent.glob("*") if (path / FIFO_NAMES[STDOUT]).is_fifo() and path.suffix != ".new"
    )


PROTOCOL_VERSION = 1
"""Incremented on incompatible changes. The daemon replaces a helper with a different version."""


class AttachRequest(msgspec.Struct, frozen=True, kw_only=True, tag="take"):
    """Request to start recording new FIFOs. The message tags are part of the wire format."""

    container_id: str


class FinishRequest(msgspec.Struct, frozen=True, kw_only=True, tag="end"):
    """Request to drain and remove an exited container's FIFOs. The helper responds when it is done."""

    container_id: str


class LogHelperResponse(msgspec.Struct, frozen=True, kw_only=True, tag="taken"):
    """Response to an AttachRequest or FinishRequest."""

    problem: str = ""
    """Error message, or empty on success."""
