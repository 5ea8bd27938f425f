"""Subprocess management for host tools such as rsync and restic.

A subprocess never outlives the context manager that started it.
"""

import asyncio
import os
import re
import shutil
import signal
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from shoal_common.aio.supervise import run_shielded
from shoal_common.system.background_priority import move_to_background
from worker.interfaces import EngineError

_INSTALL_SUBCOMMANDS = {
    "apt-get": "install",
    "dnf": "install",
    "yum": "install",
    "zypper": "install",
    "apk": "add",
    "pacman": "-S",
}
"""The install subcommand of each package manager."""
_STDERR_TAIL_LINES = 8
_GO_STACK_FRAME = re.compile(r"[\w./()*-]+\.(?:[\w()*]+\.?|\.)(:\d+)?")
"""Matches a Go stack trace line. restic prints dozens of them after an error message."""


def check_installed(name: str, which: Callable[[str], str | None] = shutil.which) -> str:
    """Return an error with an install hint if `name` is not on PATH, otherwise an empty string."""
    if which(name):
        return ""
    for package_manager, subcommand in _INSTALL_SUBCOMMANDS.items():
        if which(package_manager):
            return f"{name} is not installed. Run `{package_manager} {subcommand} {name}` on the node"
    return f"{name} is not installed"


class Subprocess:
    """A running subprocess and the tail of its stderr."""

    def __init__(self, process: Process, on_stderr: Callable[[str], None]) -> None:
        self.process = process
        self.stderr_tail: deque[str] = deque(maxlen=_STDERR_TAIL_LINES)
        self._on_stderr = on_stderr
        self._stderr_reader = asyncio.ensure_future(self._read_stderr())

    @property
    def stdout(self) -> asyncio.StreamReader:
        if self.process.stdout is None:
            raise RuntimeError("stdout is not a pipe")
        return self.process.stdout

    @property
    def stdin(self) -> asyncio.StreamWriter:
        if self.process.stdin is None:
            raise RuntimeError("stdin is not a pipe")
        return self.process.stdin

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        await self._stderr_reader
        return await self.process.wait()

    async def _read_stderr(self) -> None:
        """Pass each stderr line to the callback and record it in `stderr_tail`."""
        partial_line = b""
        while self.process.stderr is not None and (chunk := await self.process.stderr.read(1 << 16)):
            *lines, partial_line = (partial_line + chunk).split(b"\n")
            for raw_line in lines:
                line = raw_line.decode("utf-8", "replace").strip()
                if not _GO_STACK_FRAME.fullmatch(line):
                    self.stderr_tail.append(line)
                self._on_stderr(line)

    async def terminate(self, grace_period: float) -> None:
        """Kill the process group. With a `grace_period` (seconds), send SIGINT and wait first."""
        if grace_period and self.process.returncode is None:
            with suppress(ProcessLookupError, TimeoutError):
                # restic releases its repository lock on SIGINT, but not on SIGKILL.
                self.process.send_signal(signal.SIGINT)
                async with asyncio.timeout(grace_period):
                    await self.process.wait()
        with suppress(ProcessLookupError):
            # The process is a session leader, so this also kills its children.
            os.killpg(self.process.pid, signal.SIGKILL)
        await self.process.wait()
        self._stderr_reader.cancel()
        await asyncio.wait([self._stderr_reader])


@asynccontextmanager
async def spawn_subprocess(
    command: Sequence[str],
    *,
    environment: Mapping[str, str] = {},
    cwd: Path | None = None,
    stdin: int = DEVNULL,
    stdout: int = PIPE,
    pass_fds: Sequence[int] = (),
    grace_period: float = 0,
    is_background: bool = False,
    on_stderr: Callable[[str], None] = lambda _: None,
) -> AsyncIterator[Subprocess]:
    """Run a subprocess for the duration of the block, and terminate it on exit.

    The process gets only PATH, LC_ALL and `environment`, not the daemon's environment. `on_stderr` is called
    for each stderr line. With `is_background`, the process yields CPU time and memory to running services.
    Raises EngineError if the executable is not installed.
    """
    env = {"PATH": os.environ.get("PATH", os.defpath), "LC_ALL": "C", **environment}
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=stdin,
            stdout=stdout,
            stderr=PIPE,
            env=env,
            cwd=cwd,
            pass_fds=pass_fds,
            start_new_session=True,
        )
    except FileNotFoundError:
        raise EngineError(
            check_installed(command[0]) or f"{command[0]} is not installed",
            code="program_not_installed",
            program=command[0],
        ) from None
    child = Subprocess(process, on_stderr)
    try:
        if is_background:
            await asyncio.to_thread(move_to_background, process.pid)
        yield child
    finally:
        # Wait even if cancelled, so that the process cannot outlive the caller.
        await run_shielded(child.terminate(grace_period))


async def run_subprocess(*command: str) -> None:
    """Run a command to completion. On failure, raise EngineError with the first retained stderr line."""
    async with spawn_subprocess(command) as child:
        if code := await child.wait():
            raise EngineError(child.stderr_tail[0] if child.stderr_tail else f"exit code {code}")
