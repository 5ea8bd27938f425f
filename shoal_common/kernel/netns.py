"""Creating, deleting and entering network namespaces.

A socket stays in the namespace that it was created in. The current namespace is per thread, so never await
inside `enter_netns` or `enter_new_netns`.
"""

import ctypes
import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_LIBC = ctypes.CDLL(None, use_errno=True)
_CLONE_NEWNET = 0x40000000
CURRENT_NETNS = "/proc/thread-self/ns/net"
NETNS_DIR = Path("/run/netns")
"""Where `ip netns` stores named namespaces."""
# Flags of mount(2) and umount2(2), from sys/mount.h.
_MS_BIND, _MS_REC, _MS_SHARED = 0x1000, 0x4000, 1 << 20
_MNT_DETACH = 2


def _check_result(result: int, path: str | Path) -> None:
    if result:
        error_code = ctypes.get_errno()
        raise OSError(error_code, os.strerror(error_code), str(path))


def _setns(fd: int, path: str) -> None:
    _check_result(_LIBC.setns(fd, _CLONE_NEWNET), path)


def _mount(source: str | Path, target: Path, flags: int) -> None:
    _check_result(_LIBC.mount(str(source).encode(), str(target).encode(), b"none", flags, None), target)


def create_netns(name: str) -> Path:
    """Create a persistent named namespace, like `ip netns add` but four times faster.

    Raises FileExistsError.
    """
    _share_netns_dir()
    path = NETNS_DIR / name
    # The mount point must exist. Creating it exclusively also reserves the name.
    path.open("x").close()
    try:
        # The bind mount keeps the namespace alive after this thread leaves it.
        with enter_new_netns():
            _mount(CURRENT_NETNS, path, _MS_BIND)
    except OSError:
        path.unlink()
        raise
    return path


def _share_netns_dir() -> None:
    """Make NETNS_DIR a shared mount, so that its mounts propagate to other mount namespaces."""
    NETNS_DIR.mkdir(mode=0o755, exist_ok=True)
    directory_fd = os.open(NETNS_DIR, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(directory_fd, fcntl.LOCK_EX)  # as `ip netns` does
        try:
            _mount("", NETNS_DIR, _MS_SHARED | _MS_REC)
        except OSError as error:
            if error.errno != errno.EINVAL:  # EINVAL: not a mount point yet
                raise
            _mount(NETNS_DIR, NETNS_DIR, _MS_BIND | _MS_REC)
            _mount("", NETNS_DIR, _MS_SHARED | _MS_REC)
    finally:
        os.close(directory_fd)


def delete_netns(name: str) -> None:
    """Delete a named namespace if it exists. Its interfaces are removed once no process uses it."""
    path = NETNS_DIR / name
    _LIBC.umount2(str(path).encode(), _MNT_DETACH)  # may not be mounted if creation was interrupted
    path.unlink(missing_ok=True)


@contextmanager
def enter_netns(path: str | Path | None) -> Iterator[None]:
    """Run the block in the network namespace at `path`, or in the current one if `path` is None."""
    if path is None:
        yield
        return
    target_fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        original_fd = os.open(CURRENT_NETNS, os.O_RDONLY | os.O_CLOEXEC)
        try:
            _setns(target_fd, str(path))
            try:
                yield
            finally:
                _setns(original_fd, CURRENT_NETNS)
        finally:
            os.close(original_fd)
    finally:
        os.close(target_fd)


@contextmanager
def enter_new_netns() -> Iterator[None]:
    """Run the block in a new network namespace, which is destroyed on exit unless still referenced."""
    with enter_netns(CURRENT_NETNS):  # restores the original namespace on exit
        _check_result(_LIBC.unshare(_CLONE_NEWNET), "new network namespace")
        yield


def get_netns_path(pid: int) -> str:
    return f"/proc/{pid}/ns/net"


def read_netns_inode(path: str | Path) -> int:
    """Return the inode number that identifies the namespace, or 0 if it does not exist."""
    try:
        return os.stat(path).st_ino
    except FileNotFoundError, ProcessLookupError:
        return 0


def build_nsenter_prefix(namespace: Path | None) -> tuple[str, ...]:
    """Return the argv prefix that runs a command in the namespace."""
    return () if namespace is None else ("nsenter", f"--net={namespace}")
