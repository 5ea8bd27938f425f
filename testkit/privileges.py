"""The probe that decides whether this machine can run containers and network namespaces.

A user ID proves little: root in a container usually lacks capabilities, and seccomp or AppArmor can deny what
the capabilities allow. So a child process tries the operations, in namespaces that end with it.

    python -I testkit/privileges.py    prints what is missing, if anything

packaging/setup.sh runs this file before it installs anything, so it imports only the standard library.
"""

import ctypes
import fcntl
import os
import socket
import struct
import subprocess
import sys
from functools import cache
from pathlib import Path

REMEDY = "run as root on a host, in a VM or in a container with --privileged"
_CAPABILITIES = {"CAP_SYS_ADMIN": 21, "CAP_NET_ADMIN": 12}
CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000
_MS_REC, _MS_PRIVATE = 0x4000, 0x40000
_SIOCSIFFLAGS, _IFF_UP = 0x8914, 1


@cache
def privilege_skip_reason() -> str:
    """Return the missing privilege and how to get it, or an empty string if none is missing."""
    missing = subprocess.check_output((sys.executable, "-I", "-S", __file__), text=True).strip()
    return f"needs {missing}: {REMEDY}" if missing else ""


def find_missing_credential() -> str:
    """Return what this process lacks according to its user and capabilities, or an empty string."""
    if os.geteuid() != 0:
        return "root"
    effective = int(Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0], 16)
    if missing := [name for name, bit in _CAPABILITIES.items() if not effective >> bit & 1]:
        return " and ".join(missing)
    uid_map = Path("/proc/self/uid_map")
    if uid_map.exists() and uid_map.read_text().split() != ["0", "0", str(2**32 - 1)]:
        return "root outside a user namespace"
    return ""


def _find_denied_operation() -> str:
    """Return the first permission that the kernel denies. This moves the process into new namespaces."""
    libc = ctypes.CDLL(None)
    if libc.unshare(CLONE_NEWNS | _CLONE_NEWNET):
        return "permission to create namespaces"
    if libc.mount(b"none", b"/", None, ctypes.c_ulong(_MS_REC | _MS_PRIVATE), None):
        return "permission to mount file systems"
    try:
        with socket.socket() as handle:
            fcntl.ioctl(handle, _SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", _IFF_UP))
    except OSError:
        return "permission to configure network interfaces"
    if not os.access("/proc/sys/net/ipv4/ip_forward", os.W_OK):
        return "a writable /proc/sys"
    if not any(os.access(f"/sys/fs/cgroup/{name}/cgroup.procs", os.W_OK) for name in (".", "devices")):
        return "a writable /sys/fs/cgroup"
    return ""


if __name__ == "__main__":
    print(find_missing_credential() or _find_denied_operation())
