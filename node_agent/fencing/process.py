"""Fencing watchdog that kills containers whose lease has expired. See `worker.tasks.fencing`.

    python -IS process.py LEASE_FILE

The watchdog depends only on the kernel, so it works even if the daemon and the engine are hung or dead. It
finds a container's processes by cgroup, which also covers `exec` processes and starts that the engine never
reported. It uses only the standard library, to stay small and survive upgrades, and exits when no leases
remain.

The lease file is JSON: `contact` is a monotonic time in seconds, and `timeouts` maps container IDs to
nanoseconds. An older watchdog may be reading the file, so fields can only be added.
"""

import fcntl
import json
import os
import re
import signal
import sys
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

POLL_INTERVAL = 0.5
_CONTAINER_ID = re.compile(r"(?<!conmon-)\b[0-9a-f]{64}\b")
"""Matches a container ID in a cgroup path, except in the cgroup of Podman's conmon."""


def read_leases(path: Path) -> tuple[float, dict[str, int]] | None:
    """Return the last contact time and the timeouts, or None if the file is missing or corrupt."""
    try:
        leases = json.loads(path.read_bytes())
        return float(leases["contact"]), {name: int(ns) for name, ns in leases["timeouts"].items()}
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return None


def find_expired(contact: float, timeouts: Mapping[str, int], now: float) -> set[str]:
    return {container_id for container_id, timeout in timeouts.items() if now >= contact + timeout / 1e9}


def kill_containers(container_ids: Collection[str]) -> set[str]:
    """Send SIGKILL to all processes in the containers. Return the IDs of those that had processes."""
    killed: set[str] = set()
    for pid in filter(str.isdecimal, os.listdir("/proc") if container_ids else ()):
        with suppress(OSError):  # the process has exited
            cgroups = Path(f"/proc/{pid}/cgroup").read_text(errors="replace")
            if matched_ids := parse_container_ids(cgroups).intersection(container_ids):
                os.kill(int(pid), signal.SIGKILL)
                killed |= matched_ids
    return killed


def parse_container_ids(cgroups: str) -> set[str]:
    return set(_CONTAINER_ID.findall(cgroups))


def watch(path: Path) -> None:
    """Enforce the leases until none remain."""
    leases: tuple[float, dict[str, int]] = (0.0, {})
    while True:
        # Removing the file does not cancel a lease.
        stored = read_leases(path)
        contact, timeouts = leases = stored or leases
        overdue = find_expired(contact, timeouts, time.monotonic())
        killed = kill_containers(overdue)
        if not timeouts or (stored is None and not killed and overdue == timeouts.keys()):
            return
        time.sleep(POLL_INTERVAL)


if __name__ == "__main__":
    lease_file = Path(sys.argv[1])
    with lease_file.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The daemon probes this lock to detect a running watchdog.
        watch(lease_file)
