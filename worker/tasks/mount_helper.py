"""Helper process that bind-mounts a file over another one inside a running container.

Entering the container's mount namespace is irreversible, so `worker.tasks.secrets_configs` runs this outside
the daemon.
"""

import os

from shoal_common.kernel import mounts
from shoal_common.kernel.isolated_python import disable_imports

_STARTTIME_INDEX = 19
"""Index of `starttime` in /proc/PID/stat, relative to the `state` field."""


def _enter_container(pid: int, start_time: int) -> None:
    """Enter the container's mount namespace and chroot into its root.

    To guard against PID reuse, /proc/PID is opened once and the start time is verified through that
    descriptor.
    """
    proc_fd = os.open(f"/proc/{pid}", os.O_RDONLY | os.O_DIRECTORY)
    namespace_fd, root_fd = (
        os.open("ns/mnt", os.O_RDONLY, dir_fd=proc_fd),
        os.open("root", os.O_PATH, dir_fd=proc_fd),
    )
    stat = os.read(os.open("stat", os.O_RDONLY, dir_fd=proc_fd), 4096)
    if int(stat.rpartition(b")")[2].split()[_STARTTIME_INDEX]) != start_time:
        raise ProcessLookupError(f"process {pid} has exited")
    # A mount in the host's namespace would shadow a host file.
    if os.fstat(namespace_fd).st_ino == os.stat("/proc/self/ns/mnt").st_ino:
        raise PermissionError(f"process {pid} uses the host's mount namespace")
    # After `chroot`, Python would import modules from the container.
    disable_imports()
    mounts.enter_mount_namespace(namespace_fd)
    os.fchdir(root_fd)
    os.chroot(".")


def mount_over(pid: int, start_time: int, source: str, target: str) -> None:
    """Mount `source` over `target` inside the container, read-only."""
    # Open the source first, because the host path is unreachable from inside the container.
    path, tree = os.fsencode(target), mounts.clone_mount(source)
    mounts.set_mount_attributes(tree, mounts.ATTR_READ_ONLY | mounts.ATTR_NO_SUID | mounts.ATTR_NO_DEVICES)
    _enter_container(pid, start_time)
    mounts.replace_mount(tree, path)


def main(pid: str, start_time: str, source: str, target: str) -> None:
    """Run `mount_over`. On failure, print the error to stderr and exit with status 1."""
    try:
        mount_over(int(pid), int(start_time), source, target)
    except OSError as error:
        os.write(2, str(error.strerror or error).encode())
        os._exit(1)
    os._exit(0)
