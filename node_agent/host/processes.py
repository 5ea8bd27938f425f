"""Lookup and termination of host processes.

Graceful termination uses a pidfd, so it is safe against PID reuse.
"""

import os
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from shoal_common.kernel.polling import wait_readable
from shoal_common.kernel.syscalls import pidfd_open, pidfd_send_signal

_TERMINATE_TIMEOUT = 20.0


def find_pids_in_netns(program: str) -> Sequence[int]:
    """Return the PIDs in this network namespace whose executable name is `program`."""
    netns = os.readlink("/proc/self/ns/net")
    pids = []
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        # The process may have exited.
        with suppress(OSError), open(f"/proc/{pid}/cmdline", "rb", buffering=0) as cmdline:
            name = cmdline.read().partition(b"\0")[0]
            if os.path.basename(name) == os.fsencode(program) and os.readlink(f"/proc/{pid}/ns/net") == netns:
                pids.append(int(pid))
    return pids


def has_open_file_under(pid: int, directory: Path) -> bool:
    """Return True if the process has an open file under the directory."""
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            if Path(os.readlink(descriptor)).is_relative_to(directory):
                return True
    return False


def kill_containers(runtime: Path) -> None:
    """Kill the leftover shims and containers of the engine that used this runtime directory."""
    shim_pids, parents = set(), {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):  # the process has exited
            parents[int(process.name)] = int(
                (process / "stat").read_text(errors="replace").rpartition(")")[2].split()[1]
            )
            cmdline = (process / "cmdline").read_bytes()
            # A shim's arguments include its engine's runtime directory.
            if b"containerd-shim" in cmdline.partition(b"\0")[0] and os.fsencode(f"{runtime}/") in cmdline:
                shim_pids.add(int(process.name))
    for pid, parent in parents.items():
        # A container's init process is a child of its shim.
        if pid in shim_pids or parent in shim_pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def terminate_process(pid: int, report: Callable[[str], None]) -> None:
    """Send SIGTERM, then SIGKILL if the process does not exit in time. A no-op for PID 0."""
    if not pid:
        return
    try:
        pidfd = pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        for signum, next_step in ((signal.SIGTERM, ", killing it"), (signal.SIGKILL, "")):
            with suppress(ProcessLookupError):
                pidfd_send_signal(pidfd, signum)
            if wait_readable(pidfd, _TERMINATE_TIMEOUT):
                return
            report(f"Process {pid} did not exit{next_step}.")
    finally:
        os.close(pidfd)
