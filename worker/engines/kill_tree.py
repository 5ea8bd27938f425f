"""Kills a timed-out exec command in a container, including all its descendants.

Engines kill at most the command's main process. The rest would leak and accumulate with every retry.

An exec'd command is a session leader, so its descendants can be found even after their parents have exited.
Leaves are killed first, so that each is reaped by its parent. Killing from the root would reparent orphans to
the container's PID 1, which often never reaps them, and zombies count against the container's PID limit.
"""

import os
import signal
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from time import perf_counter
from typing import NamedTuple

from shoal_common.aio.clock import Clock
from worker.engines.cgroups import find_cgroup_dir, list_cgroup_pids
from worker.engines.processes import DEAD_STATES, identify_process, read_proc_stat
from worker.interfaces import Process

ORDERED_KILL_TIMEOUT = 1.0
"""Seconds after which all remaining processes are killed regardless of order."""
REAP_TIMEOUT = 0.1
"""Seconds a parent is given to reap its killed children."""
_POLL_INTERVAL = 0.01
_MAX_BUSY_WAIT = 0.002


class ProcessEntry(NamedTuple):
    """A process in the container, as listed in /proc."""

    pid: int
    parent: int
    session: int
    """Session ID. Background commands often start a new session."""
    is_zombie: bool = False


async def kill_command(command: Process, container_id: str, clock: Clock) -> None:
    """Kill the command and its descendants.

    Does not wait for processes that are stuck in uninterruptible I/O.
    """
    cgroup_dir = find_cgroup_dir(command.pid, container_id)
    await kill_process_tree(
        command, lambda: [command.pid] if cgroup_dir is None else list_cgroup_pids(cgroup_dir), clock
    )


async def kill_process_tree(command: Process, list_pids: Callable[[], Iterable[int]], clock: Clock) -> None:
    """Kill the command's process tree, leaves first. `list_pids` returns the container's PIDs.

    The tree is stopped with SIGSTOP so that shells cannot continue their scripts. A parent is resumed only
    long enough to reap a killed child. If it forks again in that window, the new child is killed next.
    """

    def tree() -> list[ProcessEntry]:
        return select_process_tree(command.pid, _read_processes(list_pids()))

    _signal(signal.SIGSTOP, _pids(tree()))
    idle_polls = 0
    deadline = clock.monotonic() + ORDERED_KILL_TIMEOUT
    try:
        while identify_process(command.pid) == command and clock.monotonic() < deadline:
            processes = tree()
            # A parent that never reaps its children must not block progress.
            leaves = find_leaf_pids(processes, with_zombies=idle_polls * _POLL_INTERVAL < REAP_TIMEOUT)
            idle_polls = 0 if leaves else idle_polls + 1
            _signal(signal.SIGKILL, leaves)

            # Briefly resume the parents so that they can reap.
            reapers = {process.parent for process in processes if process.pid in leaves or process.is_zombie}
            reapers &= _pids(processes)
            _signal(signal.SIGCONT, reapers)
            _spin_until_reaped(leaves)
            # If nothing was killed, a parent may still be reaping.
            if leaves:
                _signal(signal.SIGSTOP, reapers)
            await clock.sleep(_POLL_INTERVAL)
    finally:  # never leave processes stopped, even on cancellation
        _signal(signal.SIGKILL, _pids(tree()))


# -- process tree --------------------------------------------------------------------------------------------
def _pids(processes: Iterable[ProcessEntry]) -> set[int]:
    return {process.pid for process in processes}


def _spin_until_reaped(pids: Iterable[int]) -> None:
    """Busy-wait until the processes are reaped.

    Sleeping is too coarse: the parent can fork its next child within 0.1 ms.
    """
    deadline = perf_counter() + _MAX_BUSY_WAIT
    while perf_counter() < deadline and any(map(read_proc_stat, pids)):
        pass


def select_process_tree(root_pid: int, processes: Sequence[ProcessEntry]) -> list[ProcessEntry]:
    """Return the root process and its descendants, including those in other sessions."""
    pids = {root_pid}
    size = 0
    # Iterate to a fixed point, because a child may be listed before its parent.
    while len(pids) != size:
        size = len(pids)
        pids |= _pids(process for process in processes if process.parent in pids or process.session in pids)
    return [process for process in processes if process.pid in pids]


def find_leaf_pids(tree: Sequence[ProcessEntry], *, with_zombies: bool) -> list[int]:
    """Return the PIDs of live processes that have no children.

    If `with_zombies` is set, unreaped children count as children.
    """
    parents = {process.parent for process in tree if with_zombies or not process.is_zombie}
    return [process.pid for process in tree if not process.is_zombie and process.pid not in parents]


def _read_processes(pids: Iterable[int]) -> list[ProcessEntry]:
    """Read the /proc entries for `pids`, skipping processes that no longer exist."""
    processes = []
    for pid in pids:
        fields = read_proc_stat(pid)
        if fields:
            processes.append(
                ProcessEntry(pid, int(fields[1]), int(fields[3]), is_zombie=fields[0] in DEAD_STATES)
            )
    return processes


def _signal(signum: int, pids: Iterable[int]) -> None:
    """Signal each process, ignoring those that no longer exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)
