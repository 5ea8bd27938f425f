"""Attach support for a container's main process.

Output is read from the container's log, and input is written to a FIFO. A container that starts on attach
(`START_ON_ATTACH`) has no log: its streams are piped directly to the client, so no output is lost to
rotation.
"""

import os
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

from worker.engines.containerd import fifos
from worker.engines.containerd.client import ContainerdClient
from worker.engines.containerd.direct_streams import DirectStreams
from worker.engines.containerd.logs.task_logs import TaskLogs
from worker.engines.containerd.messages import RESIZE, ResizePtyRequest
from worker.engines.containerd.run_records import RunRecordStore
from worker.engines.containerd.tasks import TaskService
from worker.interfaces import LogLine


class AttachManager:
    """Provides access to the standard streams of containers' main processes."""

    def __init__(
        self, containerd: ContainerdClient, tasks: TaskService, run_records: RunRecordStore, logs: TaskLogs
    ) -> None:
        self._containerd = containerd
        self._run_records = run_records
        self._logs = logs
        self._tasks = tasks
        self.direct_streams: dict[str, DirectStreams] = {}
        """Streams of clients that attached before start, keyed by container ID."""

    @contextmanager
    def connect(self, container_id: str, *, terminal: bool) -> Iterator[DirectStreams]:
        """Open direct streams to a container that has not started yet."""
        directory = self._run_records.container_dir(container_id) / "streams"
        with closing(DirectStreams(self._containerd, self._tasks, container_id)) as streams:
            streams.open(directory, terminal=terminal)
            self.direct_streams[container_id] = streams
            try:
                yield streams
            finally:
                del self.direct_streams[container_id]

    def create_stdin_fifo(self, container_id: str) -> str:
        """Create the stdin FIFO and return its path.

        The shim holds it open, so the process sees no EOF when a client detaches.
        """
        path = self._stdin_path(container_id)
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o711)
        with suppress(FileExistsError):
            os.mkfifo(path, 0o600)
        return str(path)

    @contextmanager
    def open_stdin(self, container_id: str) -> Iterator[Callable[[bytes], Awaitable[None]]]:
        """Yield a function that writes to the process's stdin. Raises OSError if stdin is not open."""
        # Without O_NONBLOCK, open() would block until there is a reader.
        pipe = os.open(self._stdin_path(container_id), os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            yield partial(fifos.write, pipe)
        finally:
            os.close(pipe)

    def stream_output(self, container_id: str, *, from_start: bool, follow: bool) -> AsyncGenerator[LogLine]:
        """Yield the process's output as it is written, including partial lines."""
        return self._logs.read_raw(container_id, from_start=from_start, follow=follow)

    async def resize(self, container_id: str, rows: int, columns: int) -> None:
        """Resize the container's TTY."""
        await self._containerd.call(
            RESIZE, ResizePtyRequest(container_id=container_id, width=columns, height=rows)
        )

    def _stdin_path(self, container_id: str) -> Path:
        return self._run_records.container_dir(container_id) / "stdin"
