"""gRPC clients for a node's connections to managers: sessions, logs, streams, images and Raft frames."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

from shoal_common.aio.supervise import cancel_and_wait
from shoal_common.api.assignment import (
    Credit,
    FromNode,
    LogChunk,
    ManagerAddr,
    ManagersChanged,
    StreamChunk,
    ToNode,
    Welcome,
)
from shoal_common.api.contracts import (
    Caller,
    Console,
    Conversations,
    Dispatcher,
    Frame,
    Images,
    RaftPeer,
    Streams,
)
from shoal_common.api.errors import Fenced, ShoalError, Unavailable
from shoal_common.rpc.client import KEEPALIVE_TIMEOUT, RpcClient, RpcError
from shoal_common.rpc.pool import ConnectionPool
from worker.message_stream import MessageStream, make_stream_opener

_MAX_ATTEMPTS = 5
_CONNECT_TIMEOUT = 1.0
_SINGLE_MANAGER_TIMEOUT = 15.0
"""Session idle timeout, in seconds, when the cluster has a single manager."""


def make_session_dialer(
    pool: ConnectionPool,
) -> Callable[[ManagerAddr], AbstractAsyncContextManager[MessageStream[FromNode, ToNode]]]:
    """Return a function that opens a dispatcher session with a manager."""

    async def exchange(address: str, requests: AsyncIterator[FromNode]) -> AsyncIterator[ToNode]:
        managers: tuple[ManagerAddr, ...] = ()

        def idle_timeout() -> float:
            # With no other manager to fail over to, reconnecting would only add load to a busy one.
            return KEEPALIVE_TIMEOUT if len(managers) > 1 else _SINGLE_MANAGER_TIMEOUT

        try:
            session = pool.get_client(address).exchange(
                Dispatcher.session, requests, keepalive_timeout=idle_timeout
            )
            async for message in session:
                if isinstance(message, Welcome | ManagersChanged):
                    managers = message.managers
                yield message
        except Fenced as error:
            # Record which manager rejected the session.
            error.addr = address
            raise

    return lambda manager: make_stream_opener(exchange)(manager.addr)


def make_log_dialer(
    pool: ConnectionPool,
) -> Callable[[str], AbstractAsyncContextManager[MessageStream[LogChunk, Credit]]]:
    """Return a function that opens a log publishing stream to a manager address."""

    def exchange(address: str, requests: AsyncIterator[LogChunk]) -> AsyncIterator[Credit]:
        return pool.get_client(address).exchange(Streams.publish, requests)

    return make_stream_opener(exchange)


def make_stream_dialer(
    pool: ConnectionPool,
) -> Callable[[str], AbstractAsyncContextManager[MessageStream[StreamChunk, StreamChunk]]]:
    """Return a function that opens a stream to the manager whose client is accessing a local container."""

    def exchange(address: str, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        return pool.get_client(address).exchange(Conversations.converse, requests)

    return make_stream_opener(exchange)


def make_image_dialer(
    pool: ConnectionPool,
) -> Callable[[str], AbstractAsyncContextManager[MessageStream[StreamChunk, StreamChunk]]]:
    """Return a function that opens an image download stream to a manager address."""

    def exchange(address: str, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        return pool.get_client(address).exchange(Images.fetch, requests)

    return make_stream_opener(exchange)


def make_console_dialer(
    pool: ConnectionPool,
) -> Callable[[str], AbstractAsyncContextManager[MessageStream[StreamChunk, StreamChunk]]]:
    """Return a function that opens a stream to the console server at a manager address."""

    def exchange(address: str, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        return pool.get_client(address).exchange(Console.visit, requests)

    return make_stream_opener(exchange)


# -- leader discovery ----------------------------------------------------------------------------------------
async def call_leader[RequestT, ResponseT](
    pool: ConnectionPool,
    managers: Sequence[ManagerAddr],
    method: Callable[[Any, Caller, RequestT], Awaitable[ResponseT]],
    request: RequestT,
    *,
    timeout: float,
) -> ResponseT:
    """Call a unary RPC on the leader. Raises the last error if every attempt fails."""
    return await follow_leader_redirects(
        managers, lambda address: pool.get_client(address).unary(method, request, timeout=timeout)
    )


async def follow_leader_redirects[ResponseT](
    managers: Sequence[ManagerAddr], call: Callable[[str], Awaitable[ResponseT]]
) -> ResponseT:
    """Try each manager in turn, following redirects to the leader.

    Raises the last error if every attempt fails.
    """
    # Trying the last known leader first usually saves a redirect.
    addresses = [manager.addr for manager in sorted(managers, key=lambda manager: not manager.leader)]
    last_error: ShoalError = Unavailable("no known manager addresses", code="no_known_manager")
    for _ in range(_MAX_ATTEMPTS):
        for address in addresses:
            try:
                return await call(address)
            except Unavailable as error:
                last_error = error
                if error.leader_addr:
                    addresses = [
                        error.leader_addr,
                        *(other for other in addresses if other != error.leader_addr),
                    ]
                    break
        else:
            # An election may be in progress.
            await asyncio.sleep(0.3)
    raise last_error


# -- Raft ----------------------------------------------------------------------------------------------------
def make_raft_dialer(
    pool: ConnectionPool, on_fenced: Callable[[str], None] = lambda _: None, *, is_bulk: bool = False
) -> Callable[[str, Callable[[], None]], AbstractAsyncContextManager[Callable[[bytes], Awaitable[None]]]]:
    """Return the dial function that `manager.raft.transport` uses to open a frame stream to a peer.

    `on_fenced` is called with the address of a peer that reports that the cluster was recovered without this
    manager.
    """

    @asynccontextmanager
    async def dial(
        address: str, on_close: Callable[[], None]
    ) -> AsyncIterator[Callable[[bytes], Awaitable[None]]]:
        """Connect to a peer and yield a function that sends frames to it."""
        remote = pool.get_client(address)
        # Connect eagerly. Otherwise the first send would appear to succeed even if the peer is down.
        await remote.wait_connected(timeout=_CONNECT_TIMEOUT)
        stream = _FrameStream(remote, on_close, is_bulk=is_bulk)
        try:
            yield stream.send
            # The block exits when the connection closes. Check whether the peer rejected it.
            stream.raise_if_rejected()
        except Fenced:
            on_fenced(address)
            raise
        finally:
            await stream.close()

    return dial


class _FrameStream:
    """Client-streaming RPC that sends Raft frames, with backpressure."""

    def __init__(self, remote: RpcClient, on_close: Callable[[], None], *, is_bulk: bool) -> None:
        self._queue: asyncio.Queue[Frame | None] = asyncio.Queue(64)
        self._call = asyncio.ensure_future(
            remote.client_stream(RaftPeer.exchange, self._frames(), is_bulk=is_bulk)
        )
        self._on_close = on_close
        self._call.add_done_callback(self._notify_closed)

    async def send(self, body: bytes) -> None:
        if self._call.done():
            # Raises the peer's error, if any.
            self._call.result()
            raise Unavailable("stream closed by peer", code="stream_interrupted")
        if self._queue.full():
            await self._enqueue_when_ready(body)
        else:
            self._queue.put_nowait(Frame(body))

    async def _enqueue_when_ready(self, body: bytes) -> None:
        put_task = asyncio.ensure_future(self._queue.put(Frame(body)))
        # Also wait on the call, because the queue never drains once the call has ended.
        await asyncio.wait([put_task, self._call], return_when=asyncio.FIRST_COMPLETED)
        if not put_task.done():
            put_task.cancel()
            self._call.result()
            raise Unavailable("stream closed by peer", code="stream_interrupted")

    def _notify_closed(self, _: object) -> None:
        self._on_close()

    def raise_if_rejected(self) -> None:
        """Raise the peer's error if it ended the call. Transport errors are ignored and cause a reconnect."""
        if self._call.done() and not isinstance(error := self._call.exception(), RpcError | None):
            raise error

    async def close(self) -> None:
        self._call.remove_done_callback(self._notify_closed)
        await cancel_and_wait(self._call)

    async def _frames(self) -> AsyncIterator[Frame]:
        while (frame := await self._queue.get()) is not None:
            yield frame
