"""Wrapper that resets the daemon's scheduling priority and file limit, then execs a program.

Run as `python -m worker.engines.reset_priority PROGRAM ARGUMENT...`.

Containers inherit these attributes from their engine. With the elevated priority that keeps the daemon's
heartbeats on time, they would starve other processes of CPU.
"""

import contextlib
import os
import resource
import sys

_MAX_OPEN_FILES = 65_536
"""Soft RLIMIT_NOFILE for build steps, which ignore `default-ulimits`.

A higher limit slows down programs that close every possible descriptor. The limit also applies to engines
built with Go before 1.19; newer ones raise their own.
"""


def cap_nofile_limit(soft: int) -> int:
    """Cap the inherited soft limit at `_MAX_OPEN_FILES`."""
    if soft == resource.RLIM_INFINITY:
        return _MAX_OPEN_FILES
    return min(soft, _MAX_OPEN_FILES)


def main(program: str, *arguments: str) -> None:
    """Reset the priority and limits, then exec the program."""
    with contextlib.suppress(PermissionError):  # only root may raise its priority
        os.setpriority(os.PRIO_PROCESS, 0, 0)
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (cap_nofile_limit(soft), hard))
    os.environ.pop("NOTIFY_SOCKET", None)  # systemd would attribute the engine's notifications to us
    os.execv(program, [program, *arguments])


if __name__ == "__main__":
    main(*sys.argv[1:])
