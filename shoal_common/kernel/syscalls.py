"""System calls that some Python builds do not expose.

CPython omits a wrapper if the C library or kernel headers of its build machine lack the call. The portable
builds of conda-forge and uv are compiled against old ones, so Shoal makes these calls through ctypes on
every build.
"""

import ctypes
import os

_LIBC = ctypes.CDLL(None, use_errno=True)
# Since Linux 5.1, a new system call has the same number on all architectures that Shoal supports.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN, _PIDFD_GETFD = 424, 434, 438
_MFD_CLOEXEC = 1


def _check_result(result: int) -> int:
    if result < 0:
        error_code = ctypes.get_errno()
        raise OSError(error_code, os.strerror(error_code))
    return result


def _syscall(*arguments: int) -> int:
    return _check_result(_LIBC.syscall(*map(ctypes.c_long, arguments)))


def pidfd_open(pid: int) -> int:
    """Return a file descriptor that refers to the process and becomes readable when it exits."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_getfd(pidfd: int, fd: int) -> int:
    """Duplicate a file descriptor of another process. Requires Linux 5.6 and permission to trace it."""
    return _syscall(_PIDFD_GETFD, pidfd, fd, 0)


def pidfd_send_signal(pidfd: int, signal: int) -> None:
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, signal, 0, 0)


def memfd_create(name: str) -> int:
    """Return a close-on-exec file descriptor for an anonymous file in memory."""
    return _check_result(_LIBC.memfd_create(name.encode(), _MFD_CLOEXEC))
