"""Proxies clients of other managers to this node's Engine API, scoped to one task's container.

The leader only forwards the request. This node then dials the manager that has the client, so the data
bypasses the leader. The API opened by `OpenEngineApi` gives no access to other containers.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack

from msgspec import Raw

from shoal_common.aio.byte_stream import (
    BULK_FLOW,
    INTERACTIVE_FLOW,
    LINGER_TIMEOUT,
    ByteStream,
    FlowControl,
    SendWindow,
    relay,
)
from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import PORT_CONNECTED, NodeImageRequest, OpenStreamRequest, StreamChunk
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.network.traffic_checks import TrafficCheck
from worker.message_stream import MessageStream

MAX_OPEN_STREAMS = 256
"""Per node."""
TOO_MANY_STREAMS_MESSAGE = (
    f"too many client connections (limit {MAX_OPEN_STREAMS}). Close a connection and try again"
)
CLOSED_STREAM_HISTORY = 1000
"""Number of closed stream IDs kept to detect duplicate requests."""
CLOSE_TIMEOUT = 30.0
"""Seconds for the manager to close its side after it has received all data."""
_log = logging.getLogger(__name__)

ChunkStream = MessageStream[StreamChunk, StreamChunk]
OpenStream = Callable[[str], AbstractAsyncContextManager[ChunkStream]]
"""Opens a stream to the manager at the given address."""
OpenEngineApi = Callable[[str | None], AbstractAsyncContextManager[ByteStream]]
"""Opens the Engine API, scoped to the given container ID.

An empty ID exposes no container. None exposes the node-wide list endpoints.
"""
OpenImage = Callable[[OpenStreamRequest, NodeImageRequest], AbstractAsyncContextManager[ByteStream]]
"""Opens the stream for an image request. Raises ShoalError if the request is rejected."""
OpenVolume = Callable[[Raw], AbstractAsyncContextManager[ByteStream]]
"""Like `OpenImage`, for an encoded `VolumeRequest`."""
OpenPort = Callable[[Id, int], AbstractAsyncContextManager[ByteStream]]
"""Connects to a TCP port of a task. Raises ShoalError."""
OpenCheck = Callable[[TrafficCheck], AbstractAsyncContextManager[ByteStream]]
"""Opens the stream that gets a check's result."""


class StreamRequestHandler:
    """Serves the streams that managers request. `submit` queues a request, and `run` processes the queue."""

    def __init__(
        self,
        *,
        find_container: Callable[[Id], str | None],
        open_engine_api: OpenEngineApi,
        open_image: OpenImage,
        open_volume: OpenVolume,
        open_port: OpenPort,
        open_stream: OpenStream,
        clock: Clock,
        open_check: OpenCheck | None = None,
    ) -> None:
        """`find_container` maps a task ID to its container ID, or None."""
        self._find_container = find_container
        self._open_engine_api = open_engine_api
        self._open_image = open_image
        self._open_volume = open_volume
        self._open_port = open_port
        self._open_check = open_check
        self._open_stream = open_stream
        self._clock = clock
        self._requests: asyncio.Queue[OpenStreamRequest] = asyncio.Queue()
        self._open_streams: set[Id] = set()
        self._closed_streams: deque[Id] = deque(maxlen=CLOSED_STREAM_HISTORY)

    def submit(self, request: OpenStreamRequest) -> None:
        """Queue a stream request. Duplicates are ignored."""
        self._requests.put_nowait(request)

    async def run(self) -> None:
        """Serve stream requests until canceled."""
        async with asyncio.TaskGroup() as group:
            while True:
                request = await self._requests.get()
                # The leader resends the request until this node dials back. On a busy node, a short stream
                # can finish before a duplicate arrives, and must not be served twice.
                if request.stream not in self._open_streams and request.stream not in self._closed_streams:
                    self._open_streams.add(request.stream)
                    group.create_task(self._serve(request), name=f"stream {request.stream}")

    async def _serve(self, request: OpenStreamRequest) -> None:
        """Serve one stream. Errors are logged so that they do not affect other streams."""
        try:
            async with self._open_stream(request.addr) as stream:
                # Reject only after connecting, since the stream is how the client learns the reason.
                if len(self._open_streams) > MAX_OPEN_STREAMS:
                    await self._reject(request, stream, TOO_MANY_STREAMS_MESSAGE)
                elif request.image is not None:
                    await self._proxy_transfer(request, self._open_image(request, request.image), stream)
                elif request.volume:
                    await self._proxy_transfer(request, self._open_volume(request.volume), stream)
                elif request.check is not None:
                    if self._open_check is None:
                        await self._reject(request, stream, "this node has no data plane")
                    else:
                        await self._proxy_transfer(request, self._open_check(request.check), stream)
                elif request.port:
                    await self._proxy_transfer(
                        request, self._open_port(request.task_id, request.port), stream
                    )
                else:
                    await self._proxy_engine_api(request, stream)
            self._closed_streams.append(request.stream)
        except* (ShoalError, OSError) as errors:
            _log.info("stream %s for task %s: %s", request.stream, request.task_id, errors.exceptions[0])
        # A bug in one stream must not take down the others or the node's session.
        except* Exception:  # noqa: BLE001
            _log.exception("stream %s for task %s failed", request.stream, request.task_id)
        finally:
            self._open_streams.discard(request.stream)

    async def _reject(
        self, request: OpenStreamRequest, stream: ChunkStream, reason: str, code: str = ""
    ) -> None:
        """Send an error and wait until the manager has read it."""
        await stream.send(StreamChunk(stream=request.stream, error=reason, code=code))
        await stream.finish()
        async for _ in stream.received():
            pass

    async def _proxy_engine_api(self, request: OpenStreamRequest, stream: ChunkStream) -> None:
        """Connect the manager to the Engine API for the task's container.

        A request without a task gets the node-wide list endpoints.
        """
        # An initial empty chunk carries the stream ID, which the manager matches to its client.
        await stream.send(StreamChunk(stream=request.stream))
        container_id = None
        if request.task_id:
            # Never None, which would expose the node-wide list endpoints.
            container_id = self._find_container(request.task_id) or ""
        async with self._open_engine_api(container_id) as local:
            await self._relay(local, stream)

    async def _proxy_transfer(
        self,
        request: OpenStreamRequest,
        transfer: AbstractAsyncContextManager[ByteStream],
        stream: ChunkStream,
    ) -> None:
        """Connect the manager to the local end of an image or volume transfer, or to a task's port."""
        async with AsyncExitStack() as stack:
            try:
                local = await stack.enter_async_context(transfer)
            except ShoalError as error:
                await self._reject(request, stream, str(error), error.code)
                return
            await stream.send(StreamChunk(stream=request.stream, code=PORT_CONNECTED if request.port else ""))
            await self._relay(local, stream, INTERACTIVE_FLOW if request.port else BULK_FLOW)

    async def _relay(
        self, local: ByteStream, stream: ChunkStream, flow_control: FlowControl = INTERACTIVE_FLOW
    ) -> None:
        """Copy data in both directions.

        There is no timeout for a client to read the engine's final output. If the client disconnects, its
        manager closes the stream.
        """
        credit = SendWindow(flow_control.window)

        async def finish() -> None:
            await stream.finish()
            # Start the close timeout only once the client has consumed everything.
            await credit.wait_drained()
            await self._clock.sleep(CLOSE_TIMEOUT)

        await relay(
            local,
            send=stream.send,
            received=stream.received(),
            finish=finish,
            clock=self._clock,
            flush_timeout=LINGER_TIMEOUT,
            flow=flow_control,
            linger_timeout=float("inf"),
            send_window=credit,
        )
