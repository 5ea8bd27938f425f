"""Newline-delimited JSON messages on a byte stream, optionally followed by raw data."""

from collections.abc import AsyncIterator

import msgspec

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.api.errors import Unavailable

MAX_LINE_BYTES = 1 << 20


def encode_json_line(message: msgspec.Struct) -> bytes:
    return msgspec.json.encode(message) + b"\n"


class JsonLineReader:
    """Buffered reader for JSON lines and the raw payload that follows them."""

    def __init__(self, stream: ByteStream) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def read_message[Message](self, message_type: type[Message]) -> Message | None:
        """Read and decode the next line, or return None at EOF.

        Raises Unavailable if the line is too long or is not a valid `message_type`.
        """
        while (end := self._buffer.find(b"\n")) < 0:
            chunk = await self._stream.read()
            if not chunk:
                return None
            self._buffer += chunk
            # The limit applies only to the line, not to any payload buffered after it.
            if len(self._buffer) > MAX_LINE_BYTES and b"\n" not in self._buffer:
                raise Unavailable(
                    f"message exceeds the limit of {MAX_LINE_BYTES} bytes",
                    code="message_too_large",
                    limit=MAX_LINE_BYTES,
                )
        line = bytes(self._buffer[:end])
        del self._buffer[: end + 1]
        try:
            return msgspec.json.decode(line, type=message_type)
        except msgspec.MsgspecError as error:
            raise Unavailable(f"cannot decode message: {error}", code="malformed_message") from error

    async def iter_remaining(self) -> AsyncIterator[bytes]:
        """Yield the remaining raw data until EOF."""
        if self._buffer:
            yield bytes(self._buffer)
        while chunk := await self._stream.read():
            yield chunk
