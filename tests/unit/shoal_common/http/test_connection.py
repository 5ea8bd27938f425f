"""A wire reads on for as long as its reader waits."""

import asyncio
import socket

import pytest

from shoal_common.http.connection import READ_BUFFER_LIMIT, AsyncConnection

RECORD = 16 * 1024


class Records:
    """Stands for TLS: bytes count once their record is whole."""

    handshake_done, peer_closed = True, False

    def __init__(self) -> None:
        self.has_part = asyncio.Event()
        self._held = b""

    def decrypt(self, ciphertext: bytes) -> bytes:
        whole = (len(self._held) + len(ciphertext)) // RECORD * RECORD
        self._held, plain = (self._held + ciphertext)[whole:], (self._held + ciphertext)[:whole]
        if not plain:
            self.has_part.set()
        return plain

    def encrypt(self, plaintext: bytes) -> bytes:
        return plaintext

    def shutdown(self) -> bytes:
        return b""

    def take_output(self) -> bytes:
        return b""


async def test_a_part_of_a_record_does_not_stop_a_reader_with_a_full_buffer() -> None:
    speaker, end = socket.socketpair()
    speaker.setblocking(False)
    end.setblocking(False)
    loop, tls = asyncio.get_running_loop(), Records()
    _, wire = await loop.create_unix_connection(lambda: AsyncConnection(tls=tls), sock=end)
    async with asyncio.timeout(10):
        await loop.sock_sendall(speaker, b"a" * READ_BUFFER_LIMIT)
        while len(wire.buffer) < READ_BUFFER_LIMIT:
            await wire.fill()
        filling = asyncio.ensure_future(wire.fill())
        await loop.sock_sendall(speaker, b"b" * 100)
        await tls.has_part.wait()
        await loop.sock_sendall(speaker, b"b" * (RECORD - 100))
        assert await filling
    assert len(wire.buffer) == READ_BUFFER_LIMIT + RECORD
    wire.abort()
    speaker.close()


async def test_what_comes_after_a_reader_gave_up_is_for_the_next() -> None:
    speaker, end = socket.socketpair()
    _, wire = await asyncio.get_running_loop().create_unix_connection(AsyncConnection, sock=end)
    with pytest.raises(TimeoutError):
        await wire.fill(timeout=0)
    speaker.sendall(b"late")
    assert await wire.fill(timeout=60)
    assert await wire.read() == b"late"
    wire.abort()
    speaker.close()
