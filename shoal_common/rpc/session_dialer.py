"""Dials framed streams for this node's sessions with a manager.

A session lasts for days, so dialing is more persistent than for a single call. Otherwise a manager that was
briefly busy, restarting or down would leave the whole session on gRPC.
"""

import asyncio
import weakref
from collections.abc import Callable

from shoal_common.http.connection import AsyncConnection
from shoal_common.http.dial import CONNECTION_ATTEMPT_DELAY, connect, resolve_host
from shoal_common.http.tls import TlsCodec
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET, get_bootstrap_address, get_bootstrap_socket
from shoal_common.rpc.framed_client import (
    FRAMED_RETRY_INTERVAL,
    BidiCall,
    close_streams,
    create_client_tls_context,
    keep_for_reuse,
    request_upgrade,
)
from shoal_common.rpc.framed_transport import SESSION_METHOD, FramedStream
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.keepalive import Keepalive

DIAL_TIMEOUT = 10.0
"""Seconds allowed for TCP and TLS setup. Allows for slow links and reconnect storms."""
MAX_CONSECUTIVE_RESETS = 3
"""Connection resets before a session falls back to gRPC, in case the bootstrap port itself is faulty."""


class SessionDialer:
    def __init__(self, address: str, identity: Identity, *, server_name: str) -> None:
        """`address` is the manager's gRPC address."""
        self._address = address
        self._is_local = address.startswith("unix:")
        self._identity = identity
        self._server_name = server_name
        self._dial_task: asyncio.Future[None] | None = None
        self._idle: list[FramedStream] = []
        self._retry_at = 0.0
        """Earliest time to retry a firewalled bootstrap port."""
        self._consecutive_resets = 0
        # After a certificate renewal, the old dialer is dropped without `close`.
        weakref.finalize(self, close_streams, self._idle)

    async def acquire(self, *, timeout: float) -> FramedStream | None:
        """Return a stream, or None if the framed transport is unavailable.

        Raises TimeoutError after `timeout` seconds, but keeps dialing so that a later call may find the
        stream ready. Otherwise no handshake would finish when a thousand nodes connect to one manager. Raises
        ConnectionError if the manager drops the connection, as it does at its connection limit.
        """
        stream = self._pop_idle()
        if stream is not None:
            return stream
        if asyncio.get_running_loop().time() < self._retry_at:
            return None
        if self._dial_task is None:
            self._dial_task = asyncio.ensure_future(self._open())
            # After a timeout, the node may find another manager and never ask for this result.
            self._dial_task.add_done_callback(lambda task: task.cancelled() or task.exception())
        dial_task = self._dial_task
        # Unlike `wait_for`, `wait` does not cancel the task on timeout.
        await asyncio.wait([dial_task], timeout=timeout)
        if not dial_task.done():
            raise TimeoutError
        self._dial_task = None
        # Propagate any dial error.
        dial_task.result()
        return self._pop_idle()

    def _pop_idle(self) -> FramedStream | None:
        """Take an open stream from the idle list, discarding closed ones."""
        while self._idle:
            stream = self._idle.pop()
            if stream.is_open:
                return stream
        return None

    def _release(self, stream: FramedStream) -> None:
        keep_for_reuse(self._idle, stream)

    async def _open(self) -> None:
        """Open a stream and add it to the idle list, if the manager accepts the upgrade."""
        connection = None
        try:
            async with asyncio.timeout(DIAL_TIMEOUT):
                connection = await (self._connect_unix() if self._is_local else self._connect_tcp())
                if connection is None:
                    self._retry_at = asyncio.get_running_loop().time() + FRAMED_RETRY_INTERVAL
                    return
                context = create_client_tls_context(self._identity)
                connection.start_tls(TlsCodec(context, server_side=False, server_hostname=self._server_name))
                await connection.wait_for_handshake()
                if await request_upgrade(connection, SESSION_METHOD, server_name=self._server_name):
                    self._release(FramedStream(connection))
                    # The stream now owns the connection.
                    connection, self._consecutive_resets = None, 0
                    # If `acquire` has timed out, a later call must not mistake this dial for a failed one.
                    self._dial_task = None
        except ConnectionRefusedError:
            pass  # the gRPC fallback reports the cause
        except ConnectionError:
            # A dropped connection surfaces as a reset, EOF or broken pipe, depending on timing.
            self._consecutive_resets += 1
            # Suppressing the error makes this session use gRPC. The next session dials again.
            if self._consecutive_resets % MAX_CONSECUTIVE_RESETS:
                raise
        except OSError, OverflowError:
            # Fall back to gRPC. OverflowError: the bootstrap port would exceed 65535.
            pass
        finally:
            if connection is not None:
                connection.abort()

    async def _connect_unix(self) -> AsyncConnection:
        path = str(get_bootstrap_socket(self._address))
        _, connection = await asyncio.get_running_loop().create_unix_connection(AsyncConnection, path)
        return connection

    async def _connect_tcp(self) -> AsyncConnection | None:
        """Open a TCP connection to the bootstrap port, or return None if a firewall drops its packets.

        Also probes the gRPC port, to distinguish a firewall from a manager that is down.
        """
        host, port = get_bootstrap_address(self._address)
        addresses = await resolve_host(host, port)
        # Listed last, so they are tried only if the bootstrap port refuses the connection or is slow.
        grpc_addresses = [(address, port - BOOTSTRAP_PORT_OFFSET) for address, _ in addresses]
        # No TLS yet: only reachability matters here.
        connection = await connect([*addresses, *grpc_addresses], None, server_hostname=self._server_name)
        if connection.sock.getpeername()[1] == port:
            return connection
        connection.abort()
        try:
            # The manager is up. It may have just restarted, so retry the bootstrap port.
            async with asyncio.timeout(2 * CONNECTION_ATTEMPT_DELAY):
                return await connect(addresses, None, server_hostname=self._server_name)
        except TimeoutError:
            return None

    def start_call(self, stream: FramedStream, keepalive_timeout: Callable[[], float]) -> BidiCall:
        """Start a session call. `keepalive_timeout` returns the current timeout in seconds."""
        # The local manager shares this event loop, so it cannot hang alone.
        keepalive = None if self._is_local else Keepalive(stream, keepalive_timeout)
        return BidiCall(stream, self._release, keepalive=keepalive)

    def close(self) -> None:
        if self._dial_task is not None:
            self._dial_task.cancel()
        close_streams(self._idle)
