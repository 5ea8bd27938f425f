"""A client attached to a container process over a hijacked HTTP connection."""

import asyncio

from node_agent.containerd_api.detach_keys import DetachKeyScanner
from shoal_common.aio.byte_stream import ByteStream
from shoal_common.formats.docker_logs import encode_log_frame


class AttachedClient:
    """The client side of an attach or exec session. Implements the client interface of `exec_processes`."""

    def __init__(self, stream: ByteStream, detach_keys: DetachKeyScanner | None) -> None:
        """`detach_keys` is set for clients with a TTY. Other clients receive multiplexed output."""
        self._stream, self._detach_keys = stream, detach_keys
        self.has_left = asyncio.Event()

    async def read(self) -> bytes:
        """Read the next chunk of client input.

        Returns empty bytes once the client has disconnected, closed its input or detached.
        """
        while data := await self._stream.read():
            if self._detach_keys is None:
                return data
            forwarded = self._detach_keys.feed(data)
            if self._detach_keys.pressed:
                self.has_left.set()
                return b""
            # Empty while the input so far is a prefix of the detach sequence.
            if forwarded:
                return forwarded
        return b""

    async def write_output(self, source: int, data: bytes) -> None:
        """Send a chunk of process output to the client."""
        await self._stream.send(encode_log_frame(source, data) if self._detach_keys is None else data)
