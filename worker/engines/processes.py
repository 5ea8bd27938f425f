"""Identifies, signals and waits for container processes directly, without depending on the engine.

PIDs are reused, so a process is identified by its PID and start time. On Linux 5.3 and later, exits are
detected with a pidfd. Otherwise the process is polled once a second.
"""

import asyncio
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path

from shoal_common.aio.clock import Clock
from shoal_common.kernel.syscalls import pidfd_open, pidfd_send_signal
from worker.interfaces import Process

EXIT_POLL_INTERVAL = 1.0
_BOOT_ID_PATH = Path("/proc/sys/kernel/random/boot_id")
DEAD_STATES = (b"Z", b"X")
_STARTTIME_INDEX = 19
"""Index of `starttime` in /proc/PID/stat, counting from the state field."""


def identify_process(pid: int) -> Process | None:
    """Return the identity of the process that currently has this PID, or None if it has exited."""
    fields = read_proc_stat(pid)
    if not fields or fields[0] in DEAD_STATES:
        return None
    return Process(pid=pid, started=int(fields[_STARTTIME_INDEX]), boot=read_boot_id())


def is_process_gone(pid: int) -> bool:
    """Return True if no live process has this PID."""
    try:
        return pid > 0 and identify_process(pid) is None
    except OSError:
        return False


@cache
def read_boot_id() -> str:
    return _BOOT_ID_PATH.read_text().strip()


def read_proc_stat(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat starting at the state; empty if the process does not exist.

    Raises OSError on other failures, such as running out of file descriptors.
    """
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            line = file.read()
    except FileNotFoundError, ProcessLookupError:
        return []
    return line.rpartition(b")")[2].split()  # the command name may contain spaces and parentheses


def find_container_process(pid: int, container_id: str) -> Process | None:
    """Return the process with this PID if it belongs to the container, otherwise None.

    The PID may be meaningless here, because the engine can be on another host or in another PID namespace.
    """
    if not pid:
        return None
    try:
        process = identify_process(pid)
        if process is None or container_id not in Path(f"/proc/{pid}/cgroup").read_text():
            return None
        # The PID may have been reused before the cgroup file was read.
        return process if identify_process(pid) == process else None
    except OSError:
        return None


def send_signal(process: Process, signum: int) -> bool:
    """Signal the process through a pidfd. Return False if it has already exited.

    Raises OSError if the kernel lacks pidfd support or the signal is invalid.
    """
    try:
        pidfd = pidfd_open(process.pid)
    except ProcessLookupError:
        return False
    try:
        # The PID may have been reused before the pidfd was opened.
        if identify_process(process.pid) != process:
            return False
        pidfd_send_signal(pidfd, signum)
    except ProcessLookupError:
        return False
    finally:
        os.close(pidfd)
    return True


async def wait_for_exit(
    process: Process, clock: Clock, *, open_pidfd: Callable[[int], int] = pidfd_open
) -> None:
    """Wait for a process to exit. It need not be a child of this process."""
    try:
        pidfd = open_pidfd(process.pid)
    except ProcessLookupError:
        return
    except OSError:  # old kernel, seccomp filter, or out of file descriptors
        while _may_be_running(process):
            await clock.sleep(EXIT_POLL_INTERVAL)
        return
    try:
        # The pidfd may refer to a newer process with the same PID.
        if _may_be_running(process):
            await _wait_readable(pidfd)
    finally:
        os.close(pidfd)


def _may_be_running(process: Process) -> bool:
    """Return True if the process is running or its state cannot be read.

    Wrongly reporting an exit would replace the task and stop its container.
    """
    try:
        return identify_process(process.pid) == process
    except OSError:
        return True


async def _wait_readable(pidfd: int) -> None:
    """Wait until the pidfd becomes readable, which happens when its process exits."""
    loop = asyncio.get_running_loop()
    exited: asyncio.Future[None] = loop.create_future()
    loop.add_reader(pidfd, _resolve_once, exited)
    try:
        await exited
    finally:
        loop.remove_reader(pidfd)


def _resolve_once(exited: asyncio.Future[None]) -> None:
    # The event loop may call this again before the reader is removed.
    if not exited.done():
        exited.set_result(None)
