"""Detached mounts: wrappers for open_tree(2), move_mount(2) and mount_setattr(2).

A process can clone a mount, change its root or namespace, and attach the mount there. Helper processes
without site-packages use this module, so it must import only the standard library.
"""

import ctypes
import os

_LIBC = ctypes.CDLL(None, use_errno=True)
_OPEN_TREE, _MOVE_MOUNT, _MOUNT_SETATTR = 428, 429, 442  # syscall numbers, the same on every architecture
# Flags from the kernel headers.
_AT_FDCWD, _AT_EMPTY_PATH, _AT_RECURSIVE = -100, 0x1000, 0x8000
_OPEN_TREE_CLONE, _OPEN_TREE_CLOEXEC = 0x1, os.O_CLOEXEC
_MOVE_MOUNT_F_EMPTY_PATH, _MOVE_MOUNT_T_SYMLINKS, _MOVE_MOUNT_BENEATH = 0x4, 0x10, 0x200
_CLONE_NEWNS, _MNT_DETACH = 0x20000, 0x2
_MS_PRIVATE, _MS_REC = 1 << 18, 0x4000
_MS_REMOUNT, _MS_BIND, _MS_RDONLY = 0x20, 0x1000, 0x1
ATTR_READ_ONLY, ATTR_NO_SUID, ATTR_NO_DEVICES = 0x1, 0x2, 0x4


class _MountAttr(ctypes.Structure):
    _fields_ = (
        ("set", ctypes.c_uint64),
        ("clear", ctypes.c_uint64),
        ("propagation", ctypes.c_uint64),
        ("userns", ctypes.c_uint64),
    )


def _check_result(operation: str, result: int) -> int:
    if result < 0:
        raise OSError(code := ctypes.get_errno(), f"{operation}: {os.strerror(code)}")
    return result


def enter_mount_namespace(namespace_fd: int) -> None:
    """Enter a mount namespace, given an fd for /proc/PID/ns/mnt. The process must be single-threaded."""
    _check_result("setns", _LIBC.setns(namespace_fd, _CLONE_NEWNS))


def unshare_mount_namespace() -> None:
    """Move to a new, private mount namespace. The process must be single-threaded."""
    _check_result("unshare", _LIBC.unshare(_CLONE_NEWNS))
    # Shared mounts would otherwise still propagate to the previous namespace.
    _check_result("mount", _LIBC.mount(b"none", b"/", None, _MS_PRIVATE | _MS_REC, None))


def clone_mount(source: str, *, recursive: bool = False) -> int:
    """Return a descriptor for a detached bind mount of `source`. `recursive` includes submounts."""
    flags = _OPEN_TREE_CLONE | _OPEN_TREE_CLOEXEC | (_AT_RECURSIVE if recursive else 0)
    return _check_result(
        "open_tree", _LIBC.syscall(_OPEN_TREE, _AT_FDCWD, os.fsencode(source), ctypes.c_uint(flags))
    )


def set_mount_attributes(tree_fd: int, attributes: int, *, recursive: bool = False) -> None:
    """Set ATTR_* flags on a detached mount and make its propagation private.

    Requires Linux 5.12. `recursive` includes submounts.
    """
    mount_attr = _MountAttr(set=attributes, propagation=_MS_PRIVATE)
    size = ctypes.c_size_t(ctypes.sizeof(mount_attr))
    flags = ctypes.c_uint(_AT_EMPTY_PATH | (_AT_RECURSIVE if recursive else 0))
    _check_result(
        "mount_setattr", _LIBC.syscall(_MOUNT_SETATTR, tree_fd, b"", flags, ctypes.byref(mount_attr), size)
    )


def attach_mount(tree_fd: int, target: bytes, *, read_only: bool = False) -> None:
    """Attach a detached mount at `target`, on top of any existing mount."""
    _move_mount(tree_fd, target, _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_T_SYMLINKS)
    if read_only:
        # Remount, because `set_mount_attributes` requires Linux 5.12.
        _check_result("mount", _LIBC.mount(None, target, None, _MS_REMOUNT | _MS_BIND | _MS_RDONLY, None))


def replace_mount(tree_fd: int, target: bytes) -> None:
    """Atomically replace the mount at `target`. A concurrent open sees either the old or the new mount."""
    try:
        _move_mount(tree_fd, target, _MOVE_MOUNT_F_EMPTY_PATH | _MOVE_MOUNT_T_SYMLINKS | _MOVE_MOUNT_BENEATH)
    except OSError:  # the kernel does not support MOVE_MOUNT_BENEATH
        attach_mount(tree_fd, target)
    else:
        unmount(os.fsdecode(target))


def bind_mount(source: str, target: str) -> None:
    _check_result("mount", _LIBC.mount(os.fsencode(source), os.fsencode(target), None, _MS_BIND, None))


def mount_tmpfs(target: str) -> None:
    """Mount a minimal tmpfs, to hold mount points."""
    _check_result("mount", _LIBC.mount(b"tmpfs", os.fsencode(target), b"tmpfs", 0, b"size=4k,mode=755"))


def unmount(target: str) -> None:
    """Lazily unmount the topmost mount at `target`. Open files remain usable."""
    _check_result("umount", _LIBC.umount2(os.fsencode(target), _MNT_DETACH))


def _move_mount(tree_fd: int, target: bytes, flags: int) -> None:
    _check_result(
        "move_mount", _LIBC.syscall(_MOVE_MOUNT, tree_fd, b"", _AT_FDCWD, target, ctypes.c_uint(flags))
    )
