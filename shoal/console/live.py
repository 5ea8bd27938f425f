"""The `/live` endpoint, which multiplexes all of a page's streams over one WebSocket.

Browsers allow six HTTP connections per host. An EventSource would hold one, so a seventh tab would hang;
WebSockets are exempt. Messages are JSON, and the client chooses the stream IDs:

    client to server:  {"open": 3, "channel": "logs", "parameters": {"service": "web"}}    {"close": 3}
    server to client:  {"of": 3, "items": [...]}    {"of": 3, "ended": "no such service", "status": 404}
"""

import asyncio
import json
from collections.abc import Mapping
from contextlib import aclosing, suppress
from typing import Any

from aiohttp import WSCloseCode, web

from shoal.client.errors import CliError
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.channels import CHANNELS, Channel

MAX_STREAMS = 300
"""Limit per WebSocket. Enough for one chart per task on a large screen."""


class StreamMultiplexer:
    """Manages the open streams of one WebSocket."""

    def __init__(
        self,
        daemon: DaemonClient,
        socket: web.WebSocketResponse,
        extra_channels: Mapping[str, Channel] | None = None,
    ) -> None:
        """`extra_channels` are served by the console instead of the daemon."""
        self._daemon, self._socket, self._channels = daemon, socket, {**CHANNELS, **(extra_channels or {})}
        self._streams: dict[int, asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Handle commands until the client disconnects."""
        async with asyncio.TaskGroup() as group:
            async for message in self._socket:
                try:
                    self._handle_command(json.loads(message.data), group)
                except ValueError, KeyError, TypeError:  # malformed command
                    await self._socket.close(code=WSCloseCode.UNSUPPORTED_DATA)
            # The client has disconnected, so cancel its daemon streams.
            for task in self._streams.values():
                task.cancel()

    def _handle_command(self, command: dict[str, Any], group: asyncio.TaskGroup) -> None:
        if "close" in command:
            if task := self._streams.pop(int(command["close"]), None):
                task.cancel()
            return
        if len(self._streams) >= MAX_STREAMS:
            return
        stream_id, channel, parameters = (
            int(command["open"]),
            str(command["channel"]),
            command.get("parameters") or {},
        )
        self._streams[stream_id] = group.create_task(self._stream(stream_id, channel, parameters))
        self._streams[stream_id].add_done_callback(lambda _: self._streams.pop(stream_id, None))

    async def _stream(self, stream_id: int, channel: str, parameters: dict[str, Any]) -> None:
        reason, status = "", 200
        try:
            # Without `aclosing`, the daemon would keep sending until the generator is garbage-collected.
            async with aclosing(self._channels[channel](self._daemon, parameters)) as batches:
                async for items in batches:
                    await self._send({"of": stream_id, "items": items})
        except DaemonError as error:
            reason, status = error.message, error.status
        except KeyError as missing:
            reason, status = f"Unknown channel or missing parameter: {missing}.", 400
        except OSError:
            cause = await self._daemon.explain_interruption()
            reason, status = cause.message, cause.status
        except (CliError, ValueError) as gone:  # ValueError: invalid JSON from the daemon
            reason, status = str(gone), 502
        await self._send({"of": stream_id, "ended": reason, "status": status})

    async def _send(self, message: dict[str, Any]) -> None:
        with suppress(ConnectionError):  # the client has disconnected, and `run` will exit
            await self._socket.send_str(json.dumps(message))
