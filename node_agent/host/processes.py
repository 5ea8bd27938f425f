"""Finds processes of this host by their program, and ends them.

A process is ended through a handle that no other process can get.
"""

import os
import select
import signal
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from cluster.kernel.syscalls import pidfd_open, pidfd_send_signal

_END_SECONDS = 20.0


def in_this_network(program: str) -> Sequence[int]:
    """Return the processes of this network namespace that run a program of this name."""
    here = os.readlink("/proc/self/ns/net")
    pids = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has ended
            name = (process / "cmdline").read_bytes().partition(b"\0")[0]
            if os.path.basename(name) == os.fsencode(program) and os.readlink(process / "ns" / "net") == here:
                pids.append(int(process.name))
    return pids


def has_open(pid: int, folder: Path) -> bool:
    """True if the process has a file open below the folder."""
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            if Path(os.readlink(descriptor)).is_relative_to(folder):
                return True
    return False


def kill_containers(runtime: Path) -> None:
    """Kill the containers of an engine with this runtime folder, found by the shims that it left."""
    named, parents = set(), {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):  # it has ended
            parents[int(process.name)] = int(
                (process / "stat").read_text(errors="replace").rpartition(")")[2].split()[1]
            )
            line = (process / "cmdline").read_bytes()
            # Each shim has its engine's folder among its arguments.
            if b"containerd-shim" in line.partition(b"\0")[0] and os.fsencode(f"{runtime}/") in line:
                named.add(int(process.name))
    for pid, parent in parents.items():
        # The first process of a container is a child of its shim.
        if pid in named or parent in named:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def end_process(pid: int, say: Callable[[str], None]) -> None:
    """Ask a process to end, and kill it if it does not.

    Nothing happens for process 0.
    """
    if not pid:
        return
    try:
        watch = pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        for number, next_step in ((signal.SIGTERM, ": killing it"), (signal.SIGKILL, "")):
            with suppress(ProcessLookupError):
                pidfd_send_signal(watch, number)
            if select.select([watch], [], [], _END_SECONDS)[0]:
                return
            say(f"Process {pid} did not end{next_step}.")
    finally:
        os.close(watch)
