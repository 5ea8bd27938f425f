"""TCP and TLS dialing with Happy Eyeballs (RFC 8305) fallback between a host's addresses."""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from shoal_common.http.connection import AsyncConnection
from shoal_common.http.tls import TlsCodec

CONNECTION_ATTEMPT_DELAY = 0.25
"""Seconds to wait for an attempt before trying the next address in parallel."""

Address = tuple[str, int]


async def resolve_host(host: str, port: int) -> Sequence[Address]:
    """Resolve a host to its addresses, in the system's order of preference. Raises OSError."""
    entries = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [(_format_with_zone(*address), port) for *_, address in entries]


def _format_with_zone(address: str, _port: int, _flow: int = 0, zone: int = 0) -> str:
    """Append the IPv6 zone ID to a scoped address, e.g. `fe80::1%2`."""
    return f"{address}%{zone}" if zone else str(address)


async def connect(
    addresses: Sequence[Address],
    context: ssl.SSLContext | None,
    *,
    server_hostname: str,
    attempt_delay: float = CONNECTION_ATTEMPT_DELAY,
) -> AsyncConnection:
    """Return the first connection whose server certificate is valid for `server_hostname`.

    If `context` is None, use plain TCP without verification. Raises OSError, preferring a TLS error if any
    attempt reached the handshake.
    """
    return await _race(
        addresses,
        partial(_open_connection, context=context, server_hostname=server_hostname),
        AsyncConnection.abort,
        attempt_delay,
    )


async def connect_socket(addresses: Sequence[Address]) -> socket.socket:
    """Return the first TCP socket that connects, for libraries that need a raw socket. Raises OSError."""
    return await _race(addresses, _open_socket, socket.socket.close, CONNECTION_ATTEMPT_DELAY)


async def _race[Connection](
    addresses: Sequence[Address],
    open_connection: Callable[[Address], Awaitable[Connection]],
    close: Callable[[Connection], None],
    attempt_delay: float,
) -> Connection:
    """Start staggered connection attempts, return the first that succeeds, and close the others."""
    remaining, failures = list(addresses), list[BaseException]()
    pending: set[asyncio.Task[Connection]] = set()
    try:
        while remaining or pending:
            if remaining:
                pending.add(asyncio.ensure_future(open_connection(remaining.pop(0))))
            # Once every address has been tried, only the caller's timeout applies.
            done, _ = await asyncio.wait(
                pending, timeout=attempt_delay if remaining else None, return_when=asyncio.FIRST_COMPLETED
            )
            for attempt in done:
                pending.remove(attempt)
                failure = attempt.exception()
                if failure is None:
                    return attempt.result()
                failures.append(failure)
    finally:
        await _cancel_attempts(pending, close)
    raise next((failure for failure in failures if isinstance(failure, ssl.SSLError)), failures[0])


def describe_connection_error(error: OSError) -> str:
    """Return a short reason for a connection failure, using the OS error text."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"certificate verification failed: {error.verify_message}"
    if isinstance(error, ssl.SSLError | socket.gaierror) or not error.errno:
        return error.strerror or str(error) or type(error).__name__
    return os.strerror(error.errno)


async def _cancel_attempts[Connection](
    attempts: set[asyncio.Task[Connection]], close: Callable[[Connection], None]
) -> None:
    for attempt in attempts:
        attempt.cancel()
    if attempts:
        await asyncio.wait(attempts)
    for attempt in attempts:
        if not attempt.cancelled() and attempt.exception() is None:  # connected, but lost the race
            close(attempt.result())


async def _open_socket(address: Address) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in address[0] else socket.AF_INET)
    try:
        sock.setblocking(False)
        # Resolving the numeric address converts an IPv6 zone to the scope ID that connect() needs.
        target = socket.getaddrinfo(*address, sock.family, sock.type, flags=socket.AI_NUMERICHOST)[0][4]
        await asyncio.get_running_loop().sock_connect(sock, target)
    except BaseException:
        sock.close()
        raise
    return sock


async def _open_connection(
    address: Address, context: ssl.SSLContext | None, *, server_hostname: str
) -> AsyncConnection:
    codec = None
    if context is not None:
        codec = TlsCodec(context, server_side=False, server_hostname=server_hostname)
    _, connection = await asyncio.get_running_loop().create_connection(
        lambda: AsyncConnection(tls=codec), *address
    )
    try:
        await connection.wait_for_handshake()
    except BaseException:
        connection.abort()
        raise
    return connection
