"""FIFOs between a container's main process and the single client that attached before start."""

import asyncio
import fcntl
import os
from contextlib import suppress
from functools import partial
from pathlib import Path

from shoal_common.aio.supervise import wait_all, wait_first
from worker.engines.containerd import fifos
from worker.engines.containerd.client import ContainerdClient
from worker.engines.containerd.execs import StreamClient
from worker.engines.containerd.logs.segments import STDERR, STDOUT
from worker.engines.containerd.messages import CLOSE_IO, CloseIORequest
from worker.engines.containerd.tasks import Stdio, TaskService
from worker.interfaces import EngineError

_FINAL_PIPE_SIZE = 1 << 20
"""Pipe capacity after exit. The shim discards output that it cannot write within two seconds of the exit."""


class DirectStreams:
    """A container's FIFOs. The shim opens the paths in `stdio`, and `relay` serves the client."""

    def __init__(self, containerd: ContainerdClient, tasks: TaskService, container_id: str) -> None:
        self._containerd, self._tasks, self._container_id = containerd, tasks, container_id
        self.stdio = Stdio()
        self.started = asyncio.Event()
        self._output_fds: dict[int, int] = {}
        self._keepalive_fds: list[int] = []
        """Write ends that prevent a premature EOF before the shim opens the output FIFOs."""
        self._input_fds: list[int] = []

    def open(self, directory: Path, *, terminal: bool) -> None:
        """Create and open the FIFOs. Raises OSError."""
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)

        def open_pipe(name: str, mode: int) -> int:
            with suppress(FileExistsError):
                os.mkfifo(directory / name, 0o600)
            return os.open(directory / name, mode | os.O_NONBLOCK | os.O_CLOEXEC)

        names = {STDOUT: "stdout"} if terminal else {STDOUT: "stdout", STDERR: "stderr"}
        for source, name in names.items():
            self._output_fds[source] = open_pipe(name, os.O_RDONLY)
            self._keepalive_fds.append(open_pipe(name, os.O_WRONLY))
        self._input_fds.append(open_pipe("stdin", os.O_RDWR))
        paths = {name: str(directory / name) for name in ("stdin", *names.values())}
        self.stdio = Stdio(**paths, terminal=terminal)

    def close(self) -> None:
        for pipes in ([*self._output_fds.values()], self._keepalive_fds, self._input_fds):
            _close_all(pipes)

    async def relay(self, client: StreamClient) -> None:
        """Copy all streams until the process has exited and its output is drained."""

        async def copy_outputs() -> None:
            copies = (self._copy_output(client, source) for source in self._output_fds)
            await wait_all((self._wait_exit(), *copies))

        await self.started.wait()
        await wait_first(copy_outputs, partial(self._copy_input, client))

    async def _wait_exit(self) -> None:
        await self._tasks.wait(self._container_id)
        for pipe in self._output_fds.values():
            with suppress(OSError):  # the host may have a lower limit
                fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, _FINAL_PIPE_SIZE)
        _close_all(self._keepalive_fds)

    async def _copy_output(self, client: StreamClient, source: int) -> None:
        while data := await fifos.read(self._output_fds[source]):
            await client.write_output(source, data)

    async def _copy_input(self, client: StreamClient) -> None:
        """Forward stdin and its EOF. Never returns, because output may still follow."""
        while data := await client.read():
            await fifos.write(self._input_fds[0], data)
        if not self.stdio.terminal:
            _close_all(self._input_fds)
            with suppress(EngineError):  # the process may have exited
                await self._containerd.call(
                    CLOSE_IO, CloseIORequest(container_id=self._container_id, stdin=True)
                )
        await asyncio.Event().wait()


def _close_all(descriptors: list[int]) -> None:
    while descriptors:
        os.close(descriptors.pop())
