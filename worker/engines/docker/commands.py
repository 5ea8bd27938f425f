"""Runs commands in containers through the Docker Engine exec API.

An exec keeps running after its client disconnects, and the API cannot stop it, so timed-out commands are
killed with signals. This fails if the processes are not visible from this host or the engine reports no PID.
The same command is then not run again until it exits; otherwise a hanging health check would leak a process
per attempt.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.http.connection import PeerDisconnected
from worker.engines.docker.client import EngineClient
from worker.engines.docker.logs import pop_frames
from worker.engines.docker.responses import EngineApiError, StreamingResponse
from worker.engines.kill_tree import kill_command
from worker.engines.processes import find_container_process
from worker.interfaces import EngineError, EngineUnavailable, ExecResult

MAX_OUTPUT_BYTES = 4096
EXEC_KILL_TIMEOUT = 2.0
"""Seconds allowed for killing a command. A busy engine may not even have started it when it times out."""
_EXIT_CODE_TIMEOUT = 10.0
"""Seconds to wait for the exit code after the output stream closes."""
_STDOUT = 1
_POLL_INTERVAL = 0.1

CommandKey = tuple[str, tuple[str, ...]]
"""(container ID, argv)."""
OutputHandler = Callable[[bytes], Awaitable[None]]


class ExecRunner:
    """Runs exec commands and tracks those that could not be killed."""

    def __init__(
        self, client: EngineClient, clock: Clock, *, kill_timeout: float = EXEC_KILL_TIMEOUT
    ) -> None:
        self._client = client
        self._kill_timeout = kill_timeout
        self._clock = clock
        self._abandoned: dict[CommandKey, str] = {}
        """Exec IDs of abandoned commands that may still be running."""

    async def run(
        self,
        container_id: str,
        command: Sequence[str],
        *,
        stdin: AsyncIterator[bytes] | None = None,
        on_stdout: OutputHandler | None = None,
        user: str = "",
    ) -> ExecResult:
        """Run a command and return its result. Implements `worker.interfaces.StreamingExec`."""
        key = container_id, tuple(command)
        await self._kill_previous_run(key)
        request = {
            "Cmd": list(command),
            "User": user,
            "AttachStdin": stdin is not None,
            "AttachStdout": True,
            "AttachStderr": True,
        }
        created = await self._client.request_checked("POST", f"/containers/{container_id}/exec", json=request)
        exec_id = created.json()["Id"]
        output = bytearray()
        start = {"Detach": False, "Tty": False}
        try:
            async with self._client.stream("POST", f"/exec/{exec_id}/start", json=start) as response:
                await wait_first(
                    lambda: _read_output(response, output, on_stdout), lambda: _write_stdin(response, stdin)
                )
        except EngineUnavailable:
            # The engine may have started the command before it became unavailable.
            self._abandoned[key] = exec_id
            raise
        except EngineApiError:
            # The command never started, so there is nothing to clean up.
            raise
        except BaseException:  # canceled, or `stdin` or `on_stdout` failed
            self._abandoned[key] = exec_id
            if await self._kill(container_id, exec_id):
                self._abandoned.pop(key, None)
            raise
        # EOF may mean a broken stream. Only an exit code proves that a dump is complete.
        has_stream = stdin is not None or on_stdout is not None
        result = await (self._wait_for_exit_code(exec_id) if has_stream else self._inspect(exec_id))
        text = output.decode(errors="replace").strip()
        return ExecResult(exit_code=int(result.get("ExitCode") or 0), output=text)

    async def _kill_previous_run(self, key: CommandKey) -> None:
        """Kill an abandoned run of the same command. Raises EngineError if it keeps running."""
        container_id, command = key
        previous_id = self._abandoned.get(key)
        if previous_id is None:
            return
        if not await self._kill(container_id, previous_id) and (await self._inspect(previous_id)).get(
            "Running"
        ):
            raise EngineError(
                f"cannot run {' '.join(command)!r}: the previous invocation is still running and cannot be "
                "killed",
                code="command_still_running",
            )
        self._abandoned.pop(key, None)

    def forget(self, container_id: str) -> None:
        """Stop tracking the commands of a removed container."""
        for key in [key for key in self._abandoned if key[0] == container_id]:
            del self._abandoned[key]

    async def _wait_for_exit_code(self, exec_id: str) -> dict[str, Any]:
        """Poll an exec whose output has closed until it has an exit code, and return its details.

        The stream can close slightly before the engine records the exit. Raises EngineError if the command is
        still running (the stream broke) or no exit code appears.
        """
        deadline = self._clock.monotonic() + _EXIT_CODE_TIMEOUT
        while (details := await self._inspect(exec_id)).get("Running") or details.get("ExitCode") is None:
            if self._clock.monotonic() > deadline:
                raise EngineError(
                    "the engine closed the command's output stream without reporting an exit code"
                )
            await self._clock.sleep(_POLL_INTERVAL)
        return details

    async def _kill(self, container_id: str, exec_id: str) -> bool:
        """Kill a command and return True if it has exited. A command that has not started yet may still
        start.
        """
        deadline = self._clock.monotonic() + self._kill_timeout
        while self._clock.monotonic() < deadline:
            try:
                details = await self._inspect(exec_id)
            except EngineApiError:
                return True  # its container was removed, or the engine restarted
            except EngineError:
                return False
            # Without a PID, the command may not have started yet.
            if not details.get("Running") and (details.get("Pid") or details.get("CanRemove")):
                return True
            process = find_container_process(int(details.get("Pid") or 0), container_id)
            if process is not None:
                await kill_command(process, container_id, self._clock)
            await self._clock.sleep(_POLL_INTERVAL)
        return False

    async def _inspect(self, exec_id: str) -> dict[str, Any]:
        reply = await self._client.request_checked("GET", f"/exec/{exec_id}/json", timeout=EXEC_KILL_TIMEOUT)
        details: dict[str, Any] = reply.json()
        return details


async def _read_output(
    response: StreamingResponse, output: bytearray, on_stdout: OutputHandler | None
) -> None:
    """Read the command's output until EOF."""
    received = bytearray()
    while data := await response.read_chunk():
        received += data
        for source, message in pop_frames(received):
            if source == _STDOUT and on_stdout is not None:
                await on_stdout(message)
            else:
                output += message[: MAX_OUTPUT_BYTES - len(output)]


async def _write_stdin(response: StreamingResponse, stdin: AsyncIterator[bytes] | None) -> None:
    """Write to the command's stdin. The command may exit without reading all of it."""
    if stdin is not None:
        with suppress(PeerDisconnected):
            async for chunk in stdin:
                await response.connection.send(chunk)
            response.connection.write_eof()
    # Never return: only EOF on the output completes the command.
    await asyncio.Event().wait()
