"""A connection to HAProxy's Runtime API that stays open, for the command that follows each change of a task.

Connecting costs both sides more CPU time than the command does.
"""

import asyncio
from pathlib import Path

_PROMPT = b"\n> "


class CommandChannel:
    """Not safe for concurrent use. Close it before HAProxy is replaced, or the old process would not exit."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def send(self, command: str) -> str:
        """Return the short response to a one-line command. Raises OSError or EOFError."""
        try:
            if self._streams is None or self._streams[0].at_eof() or self._streams[1].is_closing():
                self.close()
                self._streams = await asyncio.open_unix_connection(str(self._path))
                await _exchange(*self._streams, "prompt")
                await _exchange(*self._streams, "set timeout cli 86400")
            return await _exchange(*self._streams, command)
        except BaseException:
            self.close()  # A late response would be taken for the next command's.
            raise

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


async def _exchange(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, command: str) -> str:
    writer.write(f"{command}\n".encode())
    return (await reader.readuntil(_PROMPT)).removesuffix(_PROMPT).decode(errors="replace").strip()
