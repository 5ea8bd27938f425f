"""Daemon launcher that gives each node a private directory at a shared path.

Lab hosts share the machine's filesystem. To test behavior that depends on host files, each daemon gets a bind
mount in a private mount namespace.

    Cluster(..., program=node_disk.program(PATH, DISKS))

mounts `DISKS/NAME` at PATH for each daemon. Use `inside` to run a command in a daemon's namespaces.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

_MOUNT = 'disk="$0" path="$1"; shift; mkdir -p "$disk" "$path"; mount --bind "$disk" "$path"; exec "$@"'


def program(path: Path, disks: Path) -> Sequence[str]:
    """Return the `program` argument for a `Cluster` whose daemons each get a private directory at `path`."""
    return ("-P", "-m", "testkit.node_disk", str(path), str(disks))


def inside(pid: int, *command: str) -> Sequence[str]:
    """Wrap a command to run in a daemon's mount and network namespaces."""
    return ("nsenter", f"--target={pid}", "--mount", "--net", "--wdns=/", *command)


def keep_namespace(disks: Path, name: str, engine_pid: int) -> None:
    """Make a restarted daemon join the mount namespace of its running engine, which must see its mounts."""
    (disks / f"{name}.namespace").symlink_to(f"/proc/{engine_pid}/ns/mnt")


def main(path: str, disks: str, *arguments: str) -> None:
    name = arguments[arguments.index("--hostname") + 1]
    daemon = (sys.executable, "-P", "-m", "node_agent.main", *arguments)
    if os.path.exists(namespace := f"{disks}/{name}.namespace"):
        os.execvp("nsenter", ("nsenter", f"--mount={namespace}", *daemon))
    wrapper = ("unshare", "--mount", "--propagation", "slave", "sh", "-c", _MOUNT, f"{disks}/{name}", path)
    os.execvp(wrapper[0], (*wrapper, *daemon))


if __name__ == "__main__":
    main(*sys.argv[1:])
