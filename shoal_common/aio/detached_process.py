"""Detached processes that outlive the daemon.

After a restart, the daemon rediscovers the process and watches it by PID.
"""

import asyncio
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from shoal_common.kernel.syscalls import pidfd_open


def spawn_detached(
    command: Sequence[str],
    environment: Mapping[str, str],
    *,
    log: Path,
    log_flag: int,
    pass_fds: Sequence[int] = (),
    stdin: int = subprocess.DEVNULL,
) -> int:
    """Start a process in a new session and return its PID. The caller must reap it. Raises OSError.

    `log_flag` is O_TRUNC or O_APPEND. os.posix_spawn is avoided because some Python builds lack its `setsid`.
    """
    with open(os.open(log, os.O_WRONLY | os.O_CREAT | log_flag, 0o600), "wb") as output:
        process = subprocess.Popen(
            command,
            env=environment,
            stdin=stdin,
            stdout=output,
            stderr=output,
            start_new_session=True,
            pass_fds=pass_fds,
        )
    process.returncode = 0  # stop Popen from warning about a running child and reaping it later
    return process.pid


class DetachedProcess:
    """Starts a detached process and watches for its exit."""

    def __init__(self) -> None:
        self.is_alive = False
        """True while the watched process is running. Detects an exit sooner than a connection to it does."""
        self._child_pid = 0
        self._previous_pids: list[int] = []
        """Earlier children, which may still be running alongside the current one."""
        self._pidfd = -1
        self._exited = asyncio.Event()

    def start(
        self,
        command: tuple[str, ...],
        *,
        log: Path,
        environment: Mapping[str, str] | None = None,
        pass_fds: Sequence[int] = (),
        stdin: int = subprocess.DEVNULL,
    ) -> None:
        """Start the process in a new session, with its output redirected to `log`. Raises OSError."""
        if self._child_pid:
            # The previous child may linger: HAProxy exits only after its last connection closes.
            self._previous_pids.append(self._child_pid)
        # Truncate the log so that it does not grow with every restart.
        self._child_pid = spawn_detached(
            command, environment or os.environ, log=log, log_flag=os.O_TRUNC, pass_fds=pass_fds, stdin=stdin
        )

    def reap(self) -> bool:
        """Reap exited children, and return True if the current child has exited."""
        self._previous_pids = [pid for pid in self._previous_pids if not _try_reap(pid)]
        if self._child_pid and _try_reap(self._child_pid):
            self._child_pid = 0
            return True
        return False

    def kill(self) -> None:
        """Kill the current child, unless it has been reaped."""
        if self._child_pid:
            os.kill(self._child_pid, signal.SIGKILL)

    @property
    def has_child(self) -> bool:
        """True from `start` until the child is reaped."""
        return self._child_pid != 0

    def watch(self, pid: int) -> None:
        """Start watching `pid` for exit."""
        self.unwatch()
        self.is_alive = True
        try:
            # Unlike waitpid, a pidfd also works for processes that are not our children.
            self._pidfd = pidfd_open(pid)
            asyncio.get_running_loop().add_reader(self._pidfd, self._on_exit)
        except ProcessLookupError:
            self._on_exit()
        except OSError:  # without a pidfd, only a closed connection reveals the exit
            return

    def _on_exit(self) -> None:
        self.unwatch()
        self.is_alive = False
        self._exited.set()

    def unwatch(self) -> None:
        """Stop watching the process, and leave it running."""
        if self._pidfd >= 0:
            asyncio.get_running_loop().remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1

    async def wait_for_exit(self) -> None:
        """Wait for the watched process to exit. Blocks forever if none is watched."""
        await self._exited.wait()
        self._exited.clear()


def _try_reap(pid: int) -> bool:
    """Reap the child without blocking, and return True if it has exited."""
    try:
        return os.waitpid(pid, os.WNOHANG)[0] != 0
    except ChildProcessError:
        return True
