"""Daemon side of container logging.

Creates each container's FIFOs and holds them open, delegates draining to the helper process, and reads the
logs.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import aclosing, suppress
from itertools import takewhile
from pathlib import Path

import msgspec

from shoal_common.aio.clock import Clock
from shoal_common.aio.helper_process import HelperProcess, HelperUnavailable
from shoal_common.aio.supervise import run_shielded
from shoal_common.api.assignment import LogRange
from shoal_common.api.specs import LogDriver
from worker.engines.containerd.logs import pipes
from worker.engines.containerd.logs.driver import parse_log_retention
from worker.engines.containerd.logs.pipes import (
    PROTOCOL_VERSION,
    AttachRequest,
    FinishRequest,
    LogHelperResponse,
)
from worker.engines.containerd.logs.reader import LogReader
from worker.engines.containerd.logs.segments import STDERR, STDOUT
from worker.interfaces import EngineError, LogLine

_POLL_INTERVAL = 0.1
"""Seconds between polls of a followed log."""
_RESTART_DELAY = 1.0
"""Seconds to wait before restarting the helper process."""
_SOCKET = "logs.sock"
_HELPER_ERRORS = (OSError, EOFError, TimeoutError, ValueError)
"""Errors that indicate that the helper process has exited."""


class TaskLogs:
    """Container log manager. `run` supervises the helper process; other methods work without it."""

    def __init__(self, *, logs_dir: Path, runtime_dir: Path, clock: Clock) -> None:
        """`logs_dir` is persistent. `runtime_dir` holds the FIFOs and control socket, and does not survive a
        reboot.
        """
        self._logs = logs_dir
        self._pipes = runtime_dir / "pipes"
        self._clock = clock
        self._helper = HelperProcess(
            name="the log helper",
            module="worker.engines.containerd.logs",
            protocol=PROTOCOL_VERSION,
            control=runtime_dir / _SOCKET,
            arguments=("--pipes", str(self._pipes), "--logs", str(logs_dir)),
        )
        self._lock = asyncio.Lock()
        self._pipe_fds: dict[str, tuple[int, ...]] = {}

    async def run(self) -> None:
        """Supervise the helper process until canceled. The helper keeps running afterward."""
        # Reopen the FIFOs that the previous daemon process held.
        for directory in pipes.list_fifo_dirs(self._pipes):
            with suppress(OSError):  # the helper may have just removed them
                self._open_pipes(directory.name)
        while True:
            try:
                async with self._lock:
                    await self._helper.connect()
            except _HELPER_ERRORS:
                await self._clock.sleep(_RESTART_DELAY)
                continue
            # A restarted helper attaches to all existing FIFOs.
            await self._helper.wait_for_exit()

    async def open(
        self, container_id: str, *, terminal: bool, driver: LogDriver | None = None
    ) -> tuple[str, str]:
        """Create a container's FIFOs if needed and start recording.

        Returns the stdout and stderr paths, which are empty if logging is disabled. Raises EngineError.
        """
        retention = parse_log_retention(driver)
        if retention is None:
            return "", ""
        directory = self._pipes / container_id
        try:
            pipes.create_fifos(directory, terminal=terminal, retention=retention)
            self._open_pipes(container_id)
        except OSError as error:
            raise EngineError(f"failed to initialize logging: {error}") from error
        await self._send_request(AttachRequest(container_id=container_id))
        # A TTY merges stderr into stdout.
        return str(directory / pipes.FIFO_NAMES[STDOUT]), "" if terminal else str(
            directory / pipes.FIFO_NAMES[STDERR]
        )

    async def finish(self, container_id: str) -> None:
        """Wait until all output of an exited container has been written to its log."""
        # The helper removes the FIFOs after draining them.
        if (self._pipes / container_id).exists():
            await self._send_request(FinishRequest(container_id=container_id))
        self._close_pipes(container_id)

    def size(self, container_id: str) -> int:
        """Return the size of a container's log in bytes. Performs blocking I/O."""
        try:
            return sum(file.stat().st_size for file in (self._logs / container_id).iterdir())
        except OSError:  # no log, or a segment was rotated away concurrently
            return 0

    async def remove(self, container_id: str) -> None:
        """Delete a container's log."""
        await self.finish(container_id)
        await asyncio.to_thread(shutil.rmtree, self._logs / container_id, ignore_errors=True)

    async def close(self) -> None:
        """Close the FIFOs and the control connection, leaving the helper process running."""
        await self._helper.close()
        for container_id in tuple(self._pipe_fds):
            self._close_pipes(container_id)

    async def stop(self) -> None:
        """Stop the helper process and close. For use when the node no longer runs tasks."""
        async with self._lock:
            await self._helper.stop()
        await self.close()

    async def read_lines(self, container_id: str, log_range: LogRange) -> AsyncGenerator[Sequence[LogLine]]:
        """Yield batches of log lines as specified by `Engine.logs`."""
        streams = [
            stream for stream, enabled in ((STDOUT, log_range.stdout), (STDERR, log_range.stderr)) if enabled
        ]
        async with aclosing(
            self._read_batches(
                container_id, streams, follow=log_range.follow, since=log_range.since, tail=log_range.tail
            )
        ) as batches:
            async for batch in batches:
                if log_range.until and any(line.timestamp > log_range.until for line in batch):
                    yield list(takewhile(lambda line: line.timestamp <= log_range.until, batch))
                    return
                if batch:
                    yield batch

    async def read_raw(self, container_id: str, *, from_start: bool, follow: bool) -> AsyncGenerator[LogLine]:
        """Yield output as it is written, without line buffering."""
        tail = -1 if from_start else 0
        async with aclosing(
            self._read_batches(
                container_id, (STDOUT, STDERR), follow=follow, since=0, tail=tail, split_lines=False
            )
        ) as batches:
            async for batch in batches:
                for chunk in batch:
                    yield chunk

    async def _read_batches(
        self,
        container_id: str,
        streams: Collection[int],
        *,
        follow: bool,
        since: int,
        tail: int,
        split_lines: bool = True,
    ) -> AsyncGenerator[Sequence[LogLine]]:
        """Yield the selected output in batches.

        File I/O runs in threads. With `follow`, the log is polled until the container's FIFOs are removed.
        """

        def should_follow() -> bool:
            """Return True if more output may arrive. Call before reading to avoid missing output."""
            return follow and (self._pipes / container_id).exists()

        readers = list[LogReader]()

        def open_log() -> None:
            readers.append(
                LogReader(
                    self._logs / container_id,
                    streams=streams,
                    since=since,
                    tail=tail,
                    split_lines=split_lines,
                )
            )

        try:  # the thread outlives a cancellation, and its files must still be closed
            await run_shielded(asyncio.to_thread(open_log))
            (reader,) = readers
            if tail >= 0:
                yield await run_shielded(
                    asyncio.to_thread(reader.read_last, tail, include_partial=not should_follow())
                )
            while True:
                may_continue = should_follow()
                if (
                    reader.has_more()
                    and (batch := await run_shielded(asyncio.to_thread(reader.read))) is not None
                ):
                    yield batch
                elif may_continue:
                    await self._clock.sleep(_POLL_INTERVAL)
                else:
                    yield reader.flush()
                    return
        finally:
            for reader in readers:
                reader.close()

    # -- helper process --------------------------------------------------------------------------------------
    async def _send_request(self, request: AttachRequest | FinishRequest) -> None:
        """Send a request to the helper, restarting it if needed. Raises EngineError.

        A newly started helper has already attached to all FIFOs.
        """
        async with self._lock:
            try:
                response = await self._helper.call_with_retry(lambda: self._exchange(request))
            except HelperUnavailable as error:
                raise EngineError(str(error)) from error
        if response.problem:
            raise EngineError(f"failed to initialize logging: {response.problem}")

    async def _exchange(self, request: AttachRequest | FinishRequest) -> LogHelperResponse:
        """Perform one request-response round trip with the helper."""
        await self._helper.connect()
        return msgspec.msgpack.decode(
            await self._helper.exchange(msgspec.msgpack.encode(request)), type=LogHelperResponse
        )

    def _open_pipes(self, container_id: str) -> None:
        """Hold the FIFOs open so that the container's writes don't fail while the helper restarts."""
        if container_id not in self._pipe_fds:
            self._pipe_fds[container_id] = tuple(pipes.open_fifos(self._pipes / container_id).values())

    def _close_pipes(self, container_id: str) -> None:
        for pipe in self._pipe_fds.pop(container_id, ()):
            os.close(pipe)
