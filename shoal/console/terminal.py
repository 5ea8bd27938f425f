"""`/terminal?task=ID&rows=24&columns=80`: a WebSocket to a shell in a task's container on any node.

Binary messages carry terminal input and output. Text messages are JSON: the client sends {"rows": 24,
"columns": 80} to resize, and receives {"ended": "..."} on exit.

Engines do not terminate an exec when its client disconnects. The shell therefore prints its PID first, and a
second exec sends it SIGHUP when the WebSocket closes.
"""

import json
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote

from aiohttp import WSMsgType, web

from shoal.client.errors import CliError
from shoal.client.tasks import NO_SHELL_HINT
from shoal.console.api_client import DaemonClient, DaemonError, StreamingResponse
from shoal_common.aio.supervise import wait_first
from shoal_common.http.connection import PeerDisconnected
from shoal_common.text.suggestion import fill_template

SHELL_COMMAND = ("sh", "-c", r"printf '\033]7380;%s\007' $$; exec $(command -v bash || echo sh)")
"""Prints the PID in an escape sequence that terminals ignore, then execs bash or sh."""
_PID_SEQUENCE = re.compile(rb"\x1b\]7380;(\d+)\x07")
_PID_SCAN_BYTES = 4096
"""Only the start of the output is scanned for the PID, because other processes could print the sequence."""
_DETACH_KEYS = "ctrl-@,ctrl-_,ctrl-@,ctrl-_"
"""A detach sequence that nobody types.

Docker's default starts with ctrl-p, which the engine would withhold from the shell.
"""
_EXEC_FAILED_CODES = (126, 127)
"""Exit codes that the engine reports if it cannot start the command."""


class Terminal:
    """Bridges a WebSocket to a shell in a container."""

    def __init__(self, daemon: DaemonClient, socket: web.WebSocketResponse) -> None:
        self._daemon, self._socket = daemon, socket
        self._pid = ""
        """The shell's PID in the container, or "" until it has started."""

    async def run(self, query: Mapping[str, str]) -> None:
        """Run a shell until it exits or the client disconnects."""
        try:
            reason = await self._run(query)
        except DaemonError as error:
            reason = error.message
        except OSError:
            reason = (await self._daemon.explain_interruption()).message
        except CliError as gone:
            reason = str(gone)
        with suppress(ConnectionError):
            await self._socket.send_str(json.dumps({"ended": reason}))

    async def _run(self, query: Mapping[str, str]) -> str:
        task = await self._daemon.request_json("GET", f"/tasks/{quote(query.get('task', ''), safe='')}")
        container = ((task.get("Status") or {}).get("ContainerStatus") or {}).get("ContainerID")
        if not container or task["Status"]["State"] != "running":
            return f"Cannot open a terminal: the task is not running (state: {task['Status']['State']})."
        exec_instance = await self._daemon.request_json(
            "POST", f"/containers/{container}/exec", build_exec_config(query)
        )
        path = f"/exec/{exec_instance['Id']}"
        start = {"Detach": False, "Tty": True}
        stream = await self._daemon.stream("POST", f"{path}/start", headers=_UPGRADE_HEADERS, body=start)
        try:
            await self._resize(path, query)
            # If the client disconnects first, signal the shell so that it does not keep running.
            if await wait_first(
                partial(self._forward_output, stream), partial(self._forward_input, stream, path)
            ):
                await self._hang_up(container)
                return ""
        finally:
            stream.close()
        code = (await self._daemon.request_json("GET", f"{path}/json")).get("ExitCode")
        if code in _EXEC_FAILED_CODES and not self._pid:
            return f"Cannot start a shell: `sh` was not found in the image. {fill_template(NO_SHELL_HINT)}."
        if not code:
            return "Shell exited."
        return f"Shell exited with code {code}."

    async def _forward_output(self, stream: StreamingResponse) -> None:
        initial_output = b""
        while chunk := await stream.connection.read():
            if not self._pid and len(initial_output) < _PID_SCAN_BYTES:
                initial_output += chunk
                if match := _PID_SEQUENCE.search(initial_output):
                    self._pid = match[1].decode()
                elif b"exec failed" in initial_output:  # replaced by a clearer message on exit
                    continue
            await self._socket.send_bytes(chunk)

    async def _hang_up(self, container: str) -> None:
        """Send SIGHUP to the shell, as closing a terminal window would."""
        if not self._pid:
            return
        # Many images have `kill` only as a shell builtin.
        kill = {"Cmd": ["sh", "-c", f"kill -HUP {self._pid}"]}
        exec_instance = await self._daemon.request_json("POST", f"/containers/{container}/exec", kill)
        await self._daemon.request_json("POST", f"/exec/{exec_instance['Id']}/start", {"Detach": True})

    async def _forward_input(self, stream: StreamingResponse, path: str) -> None:
        async for message in self._socket:
            if message.type is WSMsgType.BINARY:
                # The shell has exited, which `_forward_output` will detect.
                with suppress(PeerDisconnected):
                    await stream.connection.send(message.data)
            elif message.type is WSMsgType.TEXT:
                await self._resize(path, json.loads(message.data))

    async def _resize(self, path: str, size: Mapping[str, Any]) -> None:
        rows, columns = int(size.get("rows") or 24), int(size.get("columns") or 80)
        with suppress(DaemonError):  # the shell has just exited
            await self._daemon.request_json("POST", f"{path}/resize?h={rows}&w={columns}")


_UPGRADE_HEADERS = (("Connection", "Upgrade"), ("Upgrade", "tcp"))


def build_exec_config(query: Mapping[str, str]) -> dict[str, Any]:
    """Return the request body for creating the exec instance."""
    return {
        "Cmd": list(SHELL_COMMAND),
        "AttachStdin": True,
        "AttachStdout": True,
        "AttachStderr": True,
        "Tty": True,
        "DetachKeys": _DETACH_KEYS,
        "User": query.get("user", ""),
        "Env": ["TERM=xterm-256color", "COLORTERM=truecolor"],
    }
