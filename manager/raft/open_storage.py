"""Opens Raft storage after verifying it in a subprocess.

Reading a corrupted LMDB file can kill the process, because accessing a page past the end of the file raises
SIGBUS. A subprocess therefore reads the whole storage first. A crash or a failed check becomes an error with
recovery instructions. A check that could not run is not evidence of corruption, and has its own error.
"""

import os
import signal
import subprocess
from pathlib import Path

import msgspec

from manager.raft.errors import StorageUnverified, WrongKey
from manager.raft.storage import DEFAULT_MAP_SIZE, LmdbStorage
from shoal_common.system.python import build_python_command, build_python_environment
from shoal_common.system.raft_storage import StorageCorrupted, has_log

WRONG_KEY_STATUS = 3
CORRUPTED_STATUS = 4
STARTED_LINE = "reading the storage"
"""Printed by the verifier once it is loaded. An earlier crash was not caused by the storage."""
_CRASH_SIGNALS = (signal.SIGBUS, signal.SIGSEGV, signal.SIGABRT, signal.SIGFPE)
"""Signals that corrupted data can cause. Others come from outside, for example from the OOM killer."""


class VerifyRequest(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Input for the verifier. Sent on stdin because command-line arguments are visible to all users."""

    key: bytes
    cluster: str
    map_size: int


class StorageVerifier:
    """Verifies the storage at a path with `manager.raft.verify`, in a new process each time."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._prestarted: list[subprocess.Popen[bytes]] = []
        """A list, because `pop` hands a process to exactly one thread."""

    def prestart(self) -> None:
        """Start the process for the next verification. Starting takes longer than verifying a small log."""
        self._prestarted.append(_spawn_verifier(self._path))

    def verify(self, request: VerifyRequest) -> None:
        """Verify every record. Raises `StorageCorrupted`, `StorageUnverified` or `WrongKey`."""
        path = self._path
        try:
            with self._take_prestarted() or _spawn_verifier(path) as process:
                output, _ = process.communicate(msgspec.msgpack.encode(request))
        except OSError as error:
            raise StorageUnverified(path, str(error)) from error
        status, lines = process.returncode, output.decode(errors="replace").strip().splitlines()
        message = lines[-1] if lines else "no output"
        if status == 0:
            return
        if status < 0:
            message = f"the integrity check was terminated by signal {-status} ({signal.strsignal(-status)})"
        if STARTED_LINE in lines:
            if status == WRONG_KEY_STATUS:
                raise WrongKey(path)
            if status == CORRUPTED_STATUS or -status in _CRASH_SIGNALS:
                raise StorageCorrupted(path, message)
        raise StorageUnverified(path, message)

    def close(self) -> None:
        """Stop the prestarted process if it was not used."""
        if process := self._take_prestarted():
            with process:
                process.kill()

    def _take_prestarted(self) -> subprocess.Popen[bytes] | None:
        try:
            process = self._prestarted.pop()
        except IndexError:
            return None
        if process.poll() is None:
            return process
        process.communicate()  # it exited before it read anything, so its status says nothing about the log
        return None


def open_storage(
    path: Path,
    *,
    key: bytes,
    cluster: str,
    map_size: int = DEFAULT_MAP_SIZE,
    read_only: bool = False,
    verifier: StorageVerifier | None = None,
) -> LmdbStorage:
    """Verify any existing data, then open the storage.

    Blocks while reading. No daemon may be using the storage, even with `read_only`.
    """
    if has_log(path):
        (verifier or StorageVerifier(path)).verify(VerifyRequest(key=key, cluster=cluster, map_size=map_size))
    return LmdbStorage(path, key=key, cluster=cluster, map_size=map_size, read_only=read_only)


def _spawn_verifier(path: Path) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        build_python_command("-m", "manager.raft.verify", str(path)),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=build_python_environment({"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C.UTF-8"}),
    )
