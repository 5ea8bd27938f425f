"""Streams this node's task logs to the manager that serves the client. The leader only relays the request.

Each client has one connection, with one reader per task. Flow control is credit-based: if the client stops
reading, so does the reader, and nothing is buffered in between. A client may pause indefinitely. Only a
broken connection, which gRPC detects, ends the stream.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing
from functools import partial

from msgspec.structs import replace

from shoal_common.aio.byte_stream import SendWindow
from shoal_common.aio.clock import Clock
from shoal_common.aio.line_search import LineSearch, open_line_search
from shoal_common.aio.supervise import background, wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import Credit, LogChunk, LogFormat, LogStreamRequest, TaskLogOptions
from shoal_common.api.errors import InvalidArgument, ShoalError
from shoal_common.api.ids import Id
from shoal_common.formats.docker_logs import STDERR, SYSTEM_ERROR
from worker.interfaces import Engine, EngineError, EngineUnavailable, LogLine, LogRotated
from worker.logs.chunks import (
    ROTATION_GAP_MESSAGE,
    AssembledLine,
    LineAssembler,
    LogCursor,
    MatchFilter,
    ResumeFilter,
    encode_formatted_chunks,
)
from worker.logs.requests import RequestLogs
from worker.logs.retention import RetainedBatch, RetainedLogs, format_retained_prefix
from worker.message_stream import MessageStream

POLL_INTERVAL, FAST_POLL_INTERVAL = 0.25, 0.02
"""Seconds before reopening a log after EOF.

The fast interval applies if the last read returned new lines, because the log may just have been rotated.
"""
SMALL_CHUNK_BYTES = 64 << 10
"""After sending less than this, the reader sleeps for `BATCH_DELAY`."""
BATCH_DELAY = 0.01
"""Seconds to let lines accumulate. Per-chunk overhead dominates when chunks are small."""
REMOVAL_TIMEOUT = 10.0
"""Seconds for which a request for retained logs waits for containers that are being removed."""
_log = logging.getLogger(__name__)

PublishStream = MessageStream[LogChunk, Credit]
OpenPublishStream = Callable[[str], AbstractAsyncContextManager[PublishStream]]
"""Opens a log stream to the manager at the given address."""
ReadTaskLog = Callable[[Id, LogStreamRequest], AsyncGenerator[tuple[LogCursor, Sequence[LogLine]]]]
"""Yields batches of a task's log lines, each with the cursor before the batch."""

ReadRetainedLog = Callable[[str, LogStreamRequest], AsyncGenerator[RetainedBatch]]
"""Yields batches of retained log lines, each with its origin."""


class LogPublisher:
    """Serves log subscriptions. `submit` creates or updates one, and `run` processes them."""

    def __init__(
        self,
        engine: Engine,
        *,
        get_container_id: Callable[[Id], str | None],
        is_task_terminal: Callable[[Id], bool],
        is_removal_pending: Callable[[str], bool],
        open_stream: OpenPublishStream,
        clock: Clock,
        retained_logs: RetainedLogs | None = None,
        request_logs: RequestLogs | None = None,
    ) -> None:
        """`get_container_id` returns None for a task without a container.

        `is_task_terminal` returns True if the task will never get another container.
        """
        self._retained_logs = retained_logs
        self._request_logs = request_logs
        self._engine = engine
        self._get_container_id = get_container_id
        self._is_task_terminal = is_task_terminal
        self._is_removal_pending = is_removal_pending
        self._open_stream = open_stream
        self._clock = clock
        self._requests: asyncio.Queue[LogStreamRequest] = asyncio.Queue()
        self._subscriptions: dict[Id, _Subscription] = {}

    def submit(self, request: LogStreamRequest) -> None:
        """Queue a request to start, extend or stop a log stream."""
        self._requests.put_nowait(request)

    async def run(self) -> None:
        """Serve subscriptions until cancelled."""
        async with asyncio.TaskGroup() as group:
            while True:
                request = await self._requests.get()
                subscription = self._subscriptions.get(request.stream)
                if subscription is not None:
                    subscription.update(request)
                elif not request.stop:
                    self._subscriptions[request.stream] = subscription = _Subscription(
                        request,
                        self._read_log,
                        self._read_retained_log,
                        is_removal_pending=self._is_removal_pending,
                        is_task_terminal=self._is_task_terminal,
                        clock=self._clock,
                    )
                    group.create_task(self._serve(subscription, request), name=f"logs {request.stream}")

    async def _serve(self, subscription: _Subscription, request: LogStreamRequest) -> None:
        """Serve one subscription. Errors are logged rather than raised."""
        try:
            async with self._open_stream(request.addr) as connection:
                await subscription.run(connection)
        except* (ShoalError, OSError) as errors:
            _log.info("log stream %s to %s: %s", request.stream, request.addr, errors.exceptions[0])
        # A bug in one stream must not take down the other streams or the node's session.
        except* Exception:  # noqa: BLE001
            _log.exception("log stream %s to %s failed", request.stream, request.addr)
        finally:
            self._subscriptions.pop(request.stream, None)

    # -- log reading -----------------------------------------------------------------------------------------
    def _read_log(
        self, source_id: Id, request: LogStreamRequest
    ) -> AsyncGenerator[tuple[LogCursor, Sequence[LogLine]]]:
        options = request.task_options.get(source_id, TaskLogOptions())
        if options.requests_of:
            return self._read_request_log(options, request)
        return self._read_task_log(source_id, request)

    async def _read_request_log(
        self, options: TaskLogOptions, request: LogStreamRequest
    ) -> AsyncGenerator[tuple[LogCursor, Sequence[LogLine]]]:
        """Yield batches of the HTTP request log. No two of its lines have the same timestamp."""
        if self._request_logs is None:
            return
        if options.since:
            request = replace(request, tail=-1, since=options.since + 1)
        async with aclosing(self._request_logs.query(options.requests_of, request)) as batches:
            async for lines in batches:
                yield LogCursor(), lines

    async def _read_task_log(
        self, task_id: Id, request: LogStreamRequest
    ) -> AsyncGenerator[tuple[LogCursor, Sequence[LogLine]]]:
        """Yield batches of a task's log lines.

        In follow mode, resumes after engine outages until the task reaches a terminal state.
        """
        options = request.task_options.get(task_id, TaskLogOptions())
        cursor = LogCursor(options.since, options.seen)
        has_read = is_catching_up = False
        while (container_id := await self._wait_for_container(task_id, follow=request.follow)) is not None:
            # Check before reading, so that the final lines are not missed.
            is_terminal = self._is_task_terminal(task_id)
            resume_filter, start_cursor = ResumeFilter(cursor), cursor
            try:
                log = self._open_log(
                    container_id, request, cursor, follow=request.follow and not is_catching_up
                )
                async with aclosing(log):
                    async for lines in log:
                        new_lines = resume_filter.skip_delivered(lines)
                        if resume_filter.has_gap:
                            resume_filter.has_gap = False
                            yield (
                                cursor,
                                (LogLine(source=SYSTEM_ERROR, timestamp=0, line=ROTATION_GAP_MESSAGE),),
                            )
                        if new_lines:
                            yield cursor, new_lines
                            cursor = cursor.advance(new_lines)
            except LogRotated:
                # catch up without following, so that the engine holds on to the existing lines
                is_catching_up = True
                continue
            except EngineError as error:
                is_unavailable = isinstance(error, EngineUnavailable)
                # In follow mode, wait out an engine restart. If the container was removed after its log was
                # read, end the stream without an error.
                if not request.follow or not (has_read or is_unavailable):
                    raise
                is_terminal = not is_unavailable  # the container was removed
            else:
                if is_catching_up:
                    # Caught up, so resume following.
                    is_catching_up = False
                    continue

            is_past_until = 0 < request.until <= self._clock.wall()
            if is_terminal or is_past_until or not request.follow:
                return
            has_read = True
            await self._clock.sleep(POLL_INTERVAL if cursor == start_cursor else FAST_POLL_INTERVAL)

    async def _read_retained_log(self, name: str, request: LogStreamRequest) -> AsyncGenerator[RetainedBatch]:
        """Yield the retained log lines of a service's removed tasks."""
        if self._retained_logs is None:
            return
        batches = self._retained_logs.query(
            name, request, has_container=lambda task_id: self._get_container_id(task_id) is not None
        )
        async with aclosing(batches):
            async for origin, lines in batches:
                yield origin, lines

    def _open_log(
        self, container_id: str, request: LogStreamRequest, cursor: LogCursor, *, follow: bool
    ) -> AsyncGenerator[Sequence[LogLine]]:
        """Open the container's log at `cursor`, including the last line read.

        Starts 1 ns early, because some engines treat `since` as exclusive.
        """
        if cursor.since:
            request = replace(request, tail=-1, since=cursor.since - 1)
        return self._engine.logs(container_id, replace(request, follow=follow))

    async def _wait_for_container(self, task_id: Id, *, follow: bool) -> str | None:
        """Return the task's container ID. In follow mode, wait until it has one or is terminal."""
        while (
            (container_id := self._get_container_id(task_id)) is None
            and follow
            and not self._is_task_terminal(task_id)
        ):
            await self._clock.sleep(POLL_INTERVAL)
        return container_id


# -- subscriptions -------------------------------------------------------------------------------------------
class _Subscription:
    """One client's subscription to logs on this node."""

    def __init__(
        self,
        request: LogStreamRequest,
        read_task_log: ReadTaskLog,
        read_retained_log: ReadRetainedLog,
        *,
        is_removal_pending: Callable[[str], bool],
        is_task_terminal: Callable[[Id], bool],
        clock: Clock,
    ) -> None:
        self._request = request
        self._is_task_terminal = is_task_terminal
        self._read_task_log = read_task_log
        self._read_retained_log = read_retained_log
        self._is_removal_pending = is_removal_pending
        self._clock = clock
        self._credits = SendWindow()
        self._task_requests: dict[Id, LogStreamRequest] = {}
        """The request that first named each task. Tasks added later have their own start positions."""
        self._sent: defaultdict[Id, asyncio.Event] = defaultdict(asyncio.Event)
        """Set when a task's log has been sent completely."""
        self._changes = WatchedValue(0)
        self._stopped = False
        self._active_readers = 0
        self.update(request)

    def update(self, request: LogStreamRequest) -> None:
        """Add the request's tasks, or stop the stream if the client has disconnected."""
        self._stopped = self._stopped or request.stop
        self._task_requests = {
            task_id: request for task_id in request.tasks if not request.stop
        } | self._task_requests
        self._changes.set(self._changes.value + 1)

    async def run(self, connection: PublishStream) -> None:
        """Stream logs until they are exhausted or the client disconnects.

        In follow mode, only the client ends the stream.
        """
        async with background(lambda: self._publish(connection)):
            await wait_first(lambda: self._receive_credits(connection), self._wait_stopped)

    async def _publish(self, connection: PublishStream) -> None:
        """Send all logs and wait for the manager to close the stream."""
        # Identify the stream to the manager immediately, in case the logs are idle.
        await connection.send(LogChunk(stream=self._request.stream, task_id=""))
        await self._wait_for_removals()
        await self._stream_all_tasks(connection)
        await connection.finish()
        await asyncio.Event().wait()  # the manager closes the stream once it has received everything

    async def _wait_for_removals(self) -> None:
        """While a container is being removed, neither the engine nor the retained logs may have its lines."""
        names = {options.retained_id for options in self._request.task_options.values()} - {""}
        deadline = self._clock.monotonic() + REMOVAL_TIMEOUT
        while any(map(self._is_removal_pending, names)) and self._clock.monotonic() < deadline:
            await self._clock.sleep(POLL_INTERVAL)

    async def _stream_all_tasks(self, connection: PublishStream) -> None:
        """Stream all tasks' logs concurrently, including tasks added later."""
        started: set[Id] = set()
        async with asyncio.TaskGroup() as group:
            while self._request.follow or self._active_readers or len(started) < len(self._task_requests):
                revision = self._changes.revision
                for task_id, request in self._task_requests.items():
                    if task_id not in started:
                        started.add(task_id)
                        self._active_readers += 1
                        group.create_task(
                            self._stream_task(task_id, request, connection), name=f"log of {task_id}"
                        )
                await self._changes.wait_change(revision)

    async def _stream_task(self, task_id: Id, request: LogStreamRequest, connection: PublishStream) -> None:
        """Stream one task's log, followed by an end marker with any error."""
        stream_id, error_message = request.stream, ""
        # Acknowledge the request immediately, in case the log is idle.
        await connection.send(LogChunk(stream=stream_id, task_id=task_id))
        # A restart replaces the container, and the replica's output should still end with its newest line.
        earlier = request.task_options.get(task_id, TaskLogOptions()).after
        if earlier in self._task_requests and self._is_task_terminal(earlier):
            await self._sent[earlier].wait()
        try:
            if task_id in request.task_options and request.task_options[task_id].retained_id:
                await self._stream_retained(task_id, request, request.task_options[task_id], connection)
            else:
                await self._stream_formatted(task_id, request, request.format, connection)
        except (EngineUnavailable, InvalidArgument) as stream_error:
            await connection.send(
                LogChunk(stream=stream_id, task_id=task_id, source=2, error=str(stream_error))
            )
        except EngineError as error:  # the container was removed, or its log driver does not support reading
            error_message = str(error)
        await connection.send(LogChunk(stream=stream_id, task_id=task_id, end=True, error=error_message))
        self._sent[task_id].set()
        self._active_readers -= 1
        self._changes.set(self._changes.value + 1)

    async def _stream_formatted(
        self, task_id: Id, request: LogStreamRequest, log_format: LogFormat, connection: PublishStream
    ) -> None:
        """Send multi-line chunks in the client's output format."""
        assembler, match_filter = LineAssembler(), MatchFilter(log_format.context_lines)
        options = request.task_options.get(task_id, TaskLogOptions())
        encode = partial(
            encode_formatted_chunks,
            stream=request.stream,
            task_id=task_id,
            log_format=log_format,
            prefix=options.prefix,
        )
        failure: EngineError | None = None
        is_first = True
        async with AsyncExitStack() as stack:
            log = await stack.enter_async_context(aclosing(self._read_task_log(task_id, request)))
            search: LineSearch | None = None
            if log_format.pattern:
                search = await stack.enter_async_context(open_line_search(log_format.pattern, self._clock))
            try:
                async for cursor, lines in log:
                    if options.prefix and lines and lines[-1].attributes:
                        # The IDs come last, so that no attribute can override them.
                        encode.keywords["prefix"] = f"{lines[-1].attributes},{options.prefix}"
                    # A request log reports its gaps on stderr, and a search must not hide them.
                    matching = await _filter_lines(
                        assembler.add(lines), search, match_filter, keep_stderr=bool(options.requests_of)
                    )
                    sent_bytes = 0
                    for chunk in encode(matching, lines=lines, cursor=cursor):
                        await self._send(chunk, connection)
                        sent_bytes += len(chunk.content)
                    # Don't delay after the first batch, because a user may be waiting.
                    if sent_bytes < SMALL_CHUNK_BYTES and not is_first:
                        await self._clock.sleep(BATCH_DELAY)
                    is_first = False
            except EngineError as error:
                failure = error

            # Flush incomplete lines before reporting an error.
            for chunk in encode(await _filter_lines(assembler.flush(), search, match_filter)):
                await self._send(chunk, connection)
        if failure is not None:
            raise failure

    async def _stream_retained(
        self, node_id: Id, request: LogStreamRequest, options: TaskLogOptions, connection: PublishStream
    ) -> None:
        """Send this node's retained logs of removed tasks, tagged with their origin."""
        log_format = request.format
        async with AsyncExitStack() as stack:
            log = await stack.enter_async_context(
                aclosing(self._read_retained_log(options.retained_id, request))
            )
            search: LineSearch | None = None
            if log_format.pattern:
                search = await stack.enter_async_context(open_line_search(log_format.pattern, self._clock))
            async for origin, lines in log:
                assembler = LineAssembler()
                complete = [*assembler.add(lines), *assembler.flush()]
                matching = await _filter_lines(complete, search, MatchFilter(log_format.context_lines))
                prefix = format_retained_prefix(origin, node_id) if options.prefix else ""
                chunks = encode_formatted_chunks(
                    matching, stream=request.stream, task_id=node_id, log_format=log_format, prefix=prefix
                )
                for chunk in chunks:
                    await self._send(replace(chunk, writer=origin), connection)

    async def _send(self, chunk: LogChunk, connection: PublishStream) -> None:
        """Wait for enough flow-control credit, then send the chunk."""
        await self._credits.acquire(chunk.cost)
        await connection.send(chunk)

    async def _receive_credits(self, connection: PublishStream) -> None:
        """Apply credit grants until the client disconnects."""
        async for credit in connection.received():
            if credit.stop:
                return
            self._credits.grant(credit.bytes)

    async def _wait_stopped(self) -> None:
        await self._changes.wait_until(lambda _: self._stopped)


async def _filter_lines(
    lines: Sequence[AssembledLine],
    search: LineSearch | None,
    match_filter: MatchFilter,
    *,
    keep_stderr: bool = False,
) -> Sequence[AssembledLine]:
    """Return the lines that match the search, with their context lines and any error messages.

    Raises InvalidArgument if the search times out.
    """
    if search is None or not lines:
        return lines
    # The search is line-oriented, so replace embedded newlines.
    texts = [assembled.line.line.rstrip(b"\r\n").replace(b"\n", b" ") for assembled in lines]
    matches = set(await search.find_matches(texts))
    if keep_stderr:
        matches.update(index for index, assembled in enumerate(lines) if assembled.line.source == STDERR)
    return match_filter.select(lines, matches)
