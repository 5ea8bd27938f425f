"""Supervisor for the web console server, which runs on managers while a console hostname is configured.

The server is a separate process with no privileges beyond those of its users: it presents each user's token
to the daemon. It exits on stdin EOF, so it stops even if the daemon is killed.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random
from subprocess import PIPE

from shoal_common.aio.backoff import Backoff
from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.errors import Unavailable
from shoal_common.api.ingress.web import CONSOLE_LABEL
from shoal_common.http.connection import AsyncConnection, HangupMonitor
from shoal_common.system.python import build_python_command, build_python_environment
from worker.interfaces import EngineError
from worker.subprocesses import spawn_subprocess
lazy from manager.store.snapshot import Snapshot
lazy from manager.store.store import Store

SERVER_SOCKET = "console-visits.sock"
"""The console server's listening socket, in the runtime directory."""
API_SOCKET = "console.sock"
"""The daemon's API socket for the console server, in the runtime directory."""
MIN_STABLE_UPTIME = 60.0
"""Minimum uptime, in seconds, for a start to count as successful."""
log = logging.getLogger(__name__)


class ConsoleServer:
    """Starts and stops the console process as the console setting changes."""

    def __init__(
        self, store: Store, runtime: Path, *, report_problem: Callable[[str], None], clock: Clock, rng: Random
    ) -> None:
        """`report_problem` receives the reason the server is down, or an empty string to clear it."""
        self._store = store
        self._runtime = runtime
        self._report_problem = report_problem
        self._clock = clock
        self._backoff = Backoff(first=0.5, cap=30, rng=rng)

    async def run(self) -> None:
        """Run until canceled."""
        while True:
            await self._store.latest.wait_until(_has_console)
            try:
                await wait_first(
                    self._supervise,
                    lambda: self._store.latest.wait_until(lambda snapshot: not _has_console(snapshot)),
                )
            finally:
                (self._runtime / SERVER_SOCKET).unlink(missing_ok=True)
                self._report_problem("")

    async def _supervise(self) -> None:
        """Run the process, restarting it with backoff when it exits."""
        argv = build_python_command("-m", "shoal.console.hosted")
        sockets = (str(self._runtime / SERVER_SOCKET), str(self._runtime / API_SOCKET))
        while True:
            started_at = self._clock.monotonic()
            try:
                async with spawn_subprocess(
                    (*argv, *sockets),
                    environment=build_python_environment({}),
                    stdin=PIPE,
                    grace_period=2,
                    on_stderr=partial(log.warning, "console: %s"),
                ) as process:
                    code = await process.wait()
                    if process.stderr_tail:
                        reason = process.stderr_tail[-1]
                    else:
                        reason = f"exit code {code}"
            except (EngineError, OSError) as error:
                reason = str(error)
            if self._clock.monotonic() - started_at > MIN_STABLE_UPTIME:
                self._backoff.reset()
            log.error("console server exited: %s", reason)
            self._report_problem(f"the console server failed on this manager: {reason}")
            await self._clock.sleep(self._backoff.next())


def _has_console(snapshot: Snapshot) -> bool:
    # Called on every store update.
    return bool(snapshot.settings.get(CONSOLE_LABEL))


@asynccontextmanager
async def open_console(runtime: Path) -> AsyncIterator[ByteStream]:
    """Connect to the local console server. Raises Unavailable if it is not running."""
    loop, hangups = asyncio.get_running_loop(), HangupMonitor()
    try:
        _, connection = await loop.create_unix_connection(
            lambda: AsyncConnection(hangups), str(runtime / SERVER_SOCKET)
        )
    except OSError as error:
        hangups.close()
        raise Unavailable(
            f"the console is not running on this manager: {error.strerror}", code="console_unavailable"
        ) from error
    try:
        yield connection
    finally:
        connection.close()
        hangups.close()
