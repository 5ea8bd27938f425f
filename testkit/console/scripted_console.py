"""In-process web console backed by a scripted daemon, for browser tests and screenshots."""

import asyncio
import tempfile
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import count
from pathlib import Path

from shoal.client.connection.endpoint import parse_endpoint
from shoal.console.api_client import DaemonClient
from shoal.console.auth.local import ConsoleSettings
from shoal.console.guards import AccessGuard
from shoal.console.server import run_server
from testkit.console.fake_api_data import FakeApiData
from testkit.console.scripted_daemon import ScriptedDaemon, serve_daemon


class ScriptedConsole:
    """A console and its daemon, running on an event loop in another thread."""

    def __init__(self, address: str, daemon: ScriptedDaemon, loop: asyncio.AbstractEventLoop) -> None:
        self.address, self.daemon, self._loop = address, daemon, loop

    @property
    def origin(self) -> str:
        return self.address.partition("/?")[0]

    @property
    def port(self) -> int:
        return int(self.origin.rpartition(":")[2])

    def script[T](self, action: Callable[[ScriptedDaemon], T]) -> T:
        """Call `action` on the daemon's thread and return its result."""

        async def run() -> T:
            return action(self.daemon)

        return asyncio.run_coroutine_threadsafe(run(), self._loop).result()


@asynccontextmanager
async def serve_console(swarm: FakeApiData, port: int = 0) -> AsyncIterator[tuple[str, ScriptedDaemon]]:
    """Start a console and yield its URL, valid for one browser, and its daemon.

    `port` is used if it is available.
    """
    daemon, token_counter = ScriptedDaemon(swarm), count()
    guards = AccessGuard(lambda: f"word-{next(token_counter)}")
    with tempfile.TemporaryDirectory() as directory:
        socket = Path(directory) / "shoal.sock"
        daemon_client = DaemonClient(parse_endpoint(f"unix://{socket}"))
        async with (
            serve_daemon(daemon, socket),
            run_server(daemon_client, guards, ConsoleSettings(ports=(port, 0))) as bound_port,
        ):
            yield f"http://127.0.0.1:{bound_port}/?token={guards.issue_token()}", daemon


@contextmanager
def scripted_console(swarm: FakeApiData, port: int = 0) -> Iterator[ScriptedConsole]:
    """Run the console and daemon in a background thread, because the browser automation API is blocking."""
    started = Future[tuple[ScriptedConsole, Callable[[], object]]]()

    async def serve() -> None:
        stop_event, loop = asyncio.Event(), asyncio.get_running_loop()
        async with serve_console(swarm, port) as (address, daemon):
            started.set_result(
                (ScriptedConsole(address, daemon, loop), partial(loop.call_soon_threadsafe, stop_event.set))
            )
            await stop_event.wait()

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    console, stop = started.result(60)
    try:
        yield console
    finally:
        stop()
        thread.join()
