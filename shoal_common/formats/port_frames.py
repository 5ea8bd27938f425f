"""Framing of a forwarded TCP connection between the CLI and a manager. Pure.

SSH and TLS do not carry a half-close reliably, and a raw stream cannot distinguish it from a failure. Both
are therefore frames. The header has Docker's layout for multiplexed streams: the kind, three zero bytes and
the payload length.
"""

from collections.abc import Iterator

DATA = 1
"""Bytes of the connection. An empty payload half-closes the sender's direction."""
CLOSE = 3
"""The manager's last frame. The payload is empty, or an API error in JSON."""
MAX_PAYLOAD_SIZE = 4 << 20
_HEADER_SIZE = 8


def encode_frame(kind: int, payload: bytes = b"") -> bytes:
    return bytes((kind, 0, 0, 0)) + len(payload).to_bytes(4, "big") + payload


class FrameDecoder:
    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield each complete frame as (kind, payload). Raises ValueError for an invalid header."""
        self._buffer += data
        while len(self._buffer) >= _HEADER_SIZE:
            kind, size = self._buffer[0], int.from_bytes(self._buffer[4:_HEADER_SIZE], "big")
            if kind not in (DATA, CLOSE) or size > MAX_PAYLOAD_SIZE:
                raise ValueError("invalid frame header")
            end = _HEADER_SIZE + size
            if len(self._buffer) < end:
                return
            payload = bytes(self._buffer[_HEADER_SIZE:end])
            del self._buffer[:end]
            yield kind, payload
