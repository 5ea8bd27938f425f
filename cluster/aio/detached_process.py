"""A process that continues without the daemon.

The next daemon finds it again, and watches it by its process id.
"""

import asyncio
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from cluster.kernel.syscalls import pidfd_open


def spawn_detached(
    command: Sequence[str], environment: Mapping[str, str], *, log: Path, log_flag: int
) -> int:
    """Start a process in a new session and return its pid. The caller reaps it. Raises OSError.

    `log_flag`: O_TRUNC or O_APPEND. This avoids os.posix_spawn, which lacks `setsid` in some Python builds.
    """
    with open(os.open(log, os.O_WRONLY | os.O_CREAT | log_flag, 0o600), "wb") as output:
        process = subprocess.Popen(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    process.returncode = 0  # otherwise Popen warns that the process still runs, and reaps it later
    return process.pid


class DetachedProcess:
    """Starts the process, and notices its end."""

    def __init__(self) -> None:
        self.lives = False
        """True while the watched process runs. Its end is noticed before that of a connection to it."""
        self._child = 0
        self._former: list[int] = []
        """Processes that we started earlier, and that may still run beside the present one."""
        self._descriptor = -1
        self._gone = asyncio.Event()

    def start(
        self, command: tuple[str, ...], *, log: Path, environment: Mapping[str, str] | None = None
    ) -> None:
        """Start it in its own session, so that it survives the daemon.

        `log`: the file for its output. Raises OSError.
        """
        if self._child:
            # It may still run for a while: HAProxy ends with its last connection.
            self._former.append(self._child)
        # Only the last process's output is kept, so the file cannot grow with every start.
        self._child = spawn_detached(command, environment or os.environ, log=log, log_flag=os.O_TRUNC)

    def reap(self) -> bool:
        """Return True if the process that we started has ended. Its predecessors are collected too."""
        self._former = [pid for pid in self._former if not _has_ended(pid)]
        if self._child and _has_ended(self._child):
            self._child = 0
            return True
        return False

    @property
    def is_child(self) -> bool:
        """True from the start until its end is collected."""
        return self._child != 0

    def watch(self, pid: int) -> None:
        """Notice the end of this process from now on."""
        self.unwatch()
        self.lives = True
        try:
            # This works for any process, while only the parent of one can wait for it.
            self._descriptor = pidfd_open(pid)
            asyncio.get_running_loop().add_reader(self._descriptor, self._ended)
        except ProcessLookupError:
            self._ended()
        except OSError:  # then only a connection to it can tell
            return

    def _ended(self) -> None:
        self.unwatch()
        self.lives = False
        self._gone.set()

    def unwatch(self) -> None:
        """Leave the process alone. It continues."""
        if self._descriptor >= 0:
            asyncio.get_running_loop().remove_reader(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1

    async def wait_gone(self) -> None:
        """Wait until the watched process ends. Without one, wait forever."""
        await self._gone.wait()
        self._gone.clear()


def _has_ended(child: int) -> bool:
    """True once the child has ended. The kernel then forgets it."""
    try:
        return os.waitpid(child, os.WNOHANG)[0] != 0
    except ChildProcessError:
        return True
