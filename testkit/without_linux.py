"""Makes Python on Linux resemble Python on macOS. Install it as `sitecustomize.py` to test the client.

It removes the standard library's Linux-only names. It cannot imitate differences in the kernel's behavior.
"""

import os
import select
import signal
import socket
import sys
import time

LINUX_ONLY = {
    "os": (
        "splice pipe2 memfd_create pidfd_open eventfd setns unshare getxattr setxattr listxattr removexattr "
        "fdatasync posix_fadvise posix_fallocate copy_file_range getrandom sched_getaffinity sched_setaffinity "
        "getresuid setresuid waitid O_PATH O_TMPFILE O_DIRECT O_NOATIME"
    ),
    "select": "epoll EPOLLIN EPOLLOUT EPOLLHUP EPOLLRDHUP POLLRDHUP",
    "signal": "pidfd_send_signal sigtimedwait sigwaitinfo SIGRTMIN SIGRTMAX SIGPWR",
    "socket": (
        "AF_NETLINK AF_PACKET SOCK_CLOEXEC SOCK_NONBLOCK SO_PEERCRED SO_PASSCRED SO_MARK TCP_KEEPIDLE "
        "TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK MSG_MORE"
    ),
    "time": "CLOCK_BOOTTIME",
}

if __name__ == "sitecustomize":
    for module in (os, select, signal, socket, time):
        for name in LINUX_ONLY[module.__name__].split():
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    # Before Python 3.15, `socket` has imported it, and it has chosen epoll.
    sys.modules.pop("selectors", None)
    # On macOS, these two load parts of the standard library that a Linux build lacks.
    import sysconfig
    import urllib.request  # noqa: F401

    sysconfig.get_config_vars()
    sys.platform = "darwin"
