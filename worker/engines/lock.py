"""Per-engine lock that prevents two daemons from sharing an engine.

A second daemon would remove the first one's containers as orphans.
"""

import fcntl
import hashlib
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from worker.interfaces import EngineError

ENGINE_LOCK_DIR = Path("/run/shoal-engines")
"""Holds one lock file per engine. It is on tmpfs, because no lock needs to survive a reboot."""


class EngineInUse(EngineError):
    """Another daemon holds the engine's lock."""

    code = "engine_in_use"

    def __init__(self, engine: str, holder: str) -> None:
        super().__init__(
            f"the engine at {engine} is in use by another shoald ({holder}). Stop that daemon, or select a "
            "different engine with --engine"
        )


def engine_lock_path(engine_id: str, directory: Path = ENGINE_LOCK_DIR) -> Path:
    """Return an engine's lock file. The ID is hashed because it may contain arbitrary characters."""
    return directory / f"{hashlib.sha256(engine_id.encode()).hexdigest()[:24]}.lock"


def read_lock_holder(engine_id: str, directory: Path = ENGINE_LOCK_DIR) -> str:
    """Return a description of the daemon that holds the engine's lock, or an empty string."""
    if not directory.exists():
        return ""
    try:
        # Without the directory lock, a starting daemon could mistake this probe for another daemon.
        with _lock_directory(directory), engine_lock_path(engine_id, directory).open() as file:
            try:
                # Fails only while a daemon holds the exclusive lock.
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return file.read(400).strip() or "unknown"
    except OSError:
        return ""
    return ""


def remove_unused_locks(directory: Path = ENGINE_LOCK_DIR) -> None:
    """Remove the lock files of engines that are not in use."""
    if not directory.exists():
        return
    with _lock_directory(directory):
        for path in directory.glob("*.lock"):
            with path.open() as file:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    continue
                path.unlink()
        with suppress(OSError):  # not empty
            directory.rmdir()


@contextmanager
def _lock_directory(directory: Path) -> Iterator[None]:
    """Serialize the creation and removal of lock files across processes.

    Otherwise a file could be unlinked between a daemon's open and flock. The next daemon would lock a new
    file, and both would use the engine.
    """
    while True:
        try:
            os.makedirs(directory, exist_ok=True)
            fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except FileExistsError, FileNotFoundError:
            if directory.is_file():
                raise
            continue  # removed concurrently
        try:
            fcntl.flock(fd, fcntl.LOCK_EX)
            # The directory may have been removed and recreated while we waited for the lock.
            if _is_same_directory(fd, directory):
                yield
                return
        finally:
            os.close(fd)


def _is_same_directory(fd: int, directory: Path) -> bool:
    """Return True if `fd` still refers to the directory at this path."""
    try:
        return os.path.samestat(os.fstat(fd), directory.stat())
    except FileNotFoundError:
        return False


class EngineLock:
    """Exclusive lock on an engine, held from construction until `release` or process exit."""

    def __init__(
        self, engine: str, engine_id: str, *, holder: str, directory: Path = ENGINE_LOCK_DIR
    ) -> None:
        with _lock_directory(directory):
            self._fd = os.open(
                engine_lock_path(engine_id, directory), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
            try:
                fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                current_holder = os.read(self._fd, 400).decode(errors="replace").strip()
                os.close(self._fd)
                raise EngineInUse(engine, current_holder or "unknown") from None
        # Only the lock holder may overwrite the description.
        os.ftruncate(self._fd, 0)
        os.pwrite(self._fd, holder.encode(), 0)

    def release(self) -> None:
        os.close(self._fd)
