"""Sans-I/O TLS layer for `AsyncConnection`, with half-close support.

asyncio's TLS transport closes both directions when the peer closes one, which would lose the output of `echo
x | docker run -i`.
"""

import contextlib
import ssl

_MAX_RECORD_SIZE = 16 * 1024
"""Maximum TLS record payload, and so the most that one read returns. Larger buffers are slower to allocate.
"""
_MAX_WRITE_SIZE = 4 * _MAX_RECORD_SIZE
"""OpenSSL's buffer never shrinks, so each connection would keep the memory of its largest message."""


class TlsCodec:
    """Client or server side of a TLS session, over memory BIOs.

    After each call, the caller must send the result of `take_output`. `peer_closed` becomes True when the
    peer sends close_notify.
    """

    def __init__(
        self, context: ssl.SSLContext, *, server_side: bool = True, server_hostname: str | None = None
    ) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl_object = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server_side, server_hostname=server_hostname
        )
        self.handshake_done = False
        self._pending_writes: list[bytes] = []  # plaintext queued until the handshake completes
        self._shutdown_requested = False
        self.peer_closed = False
        self._advance_handshake()

    @property
    def peer_certificate(self) -> bytes | None:
        """The peer's certificate in DER format, or None if it did not present one."""
        if not self.handshake_done:
            return None
        return self._ssl_object.getpeercert(binary_form=True)

    def decrypt(self, ciphertext: bytes) -> bytes:
        """Process received bytes and return any plaintext. Raises `ssl.SSLError` if the peer is rejected."""
        self._incoming.write(ciphertext)
        if not self.handshake_done and not self._advance_handshake():
            return b""
        records = []
        try:
            while data := self._ssl_object.read(_MAX_RECORD_SIZE):
                records.append(data)
                # Usually only one record has arrived. Avoid the cost of an SSLWantReadError.
                if not self._incoming.pending and not self._ssl_object.pending():
                    return data if len(records) == 1 else b"".join(records)
            self.peer_closed = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            self.peer_closed = True
        return b"".join(records)

    def encrypt(self, plaintext: bytes) -> bytes:
        """Return the bytes to send. Plaintext is queued until the handshake completes."""
        if not self.handshake_done:
            self._pending_writes.append(plaintext)
        elif len(plaintext) > _MAX_WRITE_SIZE:
            view, records = memoryview(plaintext), []
            for start in range(0, len(view), _MAX_WRITE_SIZE):
                self._write(view[start : start + _MAX_WRITE_SIZE])
                records.append(self.take_output())
            return b"".join(records)
        else:
            self._write(plaintext)
        return self.take_output()

    def shutdown(self) -> bytes:
        """Return the close_notify alert to send. It is deferred until the handshake completes."""
        self._shutdown_requested = True
        if self.handshake_done:
            self._send_close_notify()
        return self.take_output()

    def _send_close_notify(self) -> None:
        with contextlib.suppress(ssl.SSLError):  # unwrap() raises until the peer's close_notify arrives
            self._ssl_object.unwrap()

    def take_output(self) -> bytes:
        return self._outgoing.read()

    def _advance_handshake(self) -> bool:
        try:
            self._ssl_object.do_handshake()
        except ssl.SSLWantReadError:
            return False
        self.handshake_done = True
        for plaintext in self._pending_writes:
            self._write(plaintext)
        self._pending_writes.clear()
        if self._shutdown_requested:
            self._send_close_notify()
        return True

    def _write(self, plaintext: bytes | memoryview) -> None:
        view = memoryview(plaintext)
        while view:
            # OpenSSL may do partial writes.
            view = view[self._ssl_object.write(view) :]
