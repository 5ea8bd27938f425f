"""Detects the exit of a task's process and obtains its exit code.

The kernel reports the exit and the engine reports the exit code, in either order. The exit must be detected
even if the engine is restarting or hung, so that traffic stops and a replacement task starts.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from worker.interfaces import ContainerState, Engine, EngineUnavailable, Process

EXIT_CODE_TIMEOUT = 5.0
"""Seconds to wait for the engine to report the exit code. Normally takes about 0.1 s, except under load."""
POLL_INTERVAL, SLOW_POLL_INTERVAL = 0.1, 1.0
"""Seconds between engine polls, before and after EXIT_CODE_TIMEOUT expires."""


class ExitWatcher:
    """Watches a task's process and calls `wake` when it exits. `run` runs concurrently with the runner."""

    def __init__(
        self, engine: Engine, clock: Clock, process: Process | None, *, wake: Callable[[], None]
    ) -> None:
        self._engine = engine
        self._clock = clock
        self._process = WatchedValue(process)
        self._has_exited = WatchedValue(False)
        self._wake = wake
        self._is_exit_confirmed = False
        self.engine_unresponsive = False
        """Whether the engine failed to report the exit code within the timeout."""
        self.exit_code: int | None = None
        """Exit code from the engine's `die` event, if one was received."""

    @property
    def has_exited(self) -> bool:
        """Whether the kernel has reported the exit."""
        return self._has_exited.value

    @property
    def is_exit_code_unknown(self) -> bool:
        """Whether the process has exited but the engine has not yet reported its exit code."""
        return self._has_exited.value and not self._is_exit_confirmed

    def watch(self, process: Process | None) -> None:
        """Set the process to watch."""
        self._process.set(process)

    async def run(self) -> None:
        """Wait for each watched process to exit, until cancelled."""
        async for process in self._process.values():
            if process is not None:
                await self._engine.wait_exit(process)
                self._has_exited.set(True)
                self._wake()

    async def wait(self) -> None:
        """Wait until the process has exited."""
        await self._has_exited.wait_until(bool)

    async def wait_for_early_exit(self, container_id: str) -> None:
        """Wait until the engine confirms the exit of a process that was gone before it could be watched.

        The wait is bounded, because the process may only be invisible, in another PID namespace.
        """

        async def poll() -> None:
            with suppress(EngineUnavailable):
                while (container := await self._engine.inspect(container_id)) and container.running:
                    await self._clock.sleep(POLL_INTERVAL)

        await wait_first(poll, lambda: self._clock.sleep(EXIT_CODE_TIMEOUT))

    def observe(self, container: ContainerState | None) -> None:
        """Record an inspect result, which confirms the exit unless it still shows the process running."""
        process = self._process.value
        if not self._has_exited.value or process is None:
            return
        is_still_running = container is not None and container.running and container.pid == process.pid
        if not is_still_running:
            self._is_exit_confirmed = True

    async def poll_exit_status(self, container_id: str) -> ContainerState | None:
        """Poll the engine until it confirms the exit or EXIT_CODE_TIMEOUT expires.

        Returns the last container state received.
        """
        container: ContainerState | None = None

        async def poll() -> None:
            nonlocal container
            while not self._is_exit_confirmed:
                # A restarting engine may still have the exit code when it comes back.
                with suppress(EngineUnavailable):
                    container = await self._engine.inspect(container_id)
                    self.observe(container)
                if not self._is_exit_confirmed:
                    await self._clock.sleep(SLOW_POLL_INTERVAL if self.engine_unresponsive else POLL_INTERVAL)

        if await wait_first(poll, lambda: self._clock.sleep(EXIT_CODE_TIMEOUT)) == 1:
            self.engine_unresponsive = True
        return container

    async def call_until_exit(self, call: Callable[[], Awaitable[None]], *, timeout: float = 0.0) -> None:
        """Run an engine call, abandoning it if the process exits and the engine hangs.

        Raises EngineUnavailable if the call is still pending `timeout` seconds after the exit.
        """

        async def wait_exit_and_timeout() -> None:
            await self.wait()
            await self._clock.sleep(timeout)

        if self._has_exited.value:
            await call()
        elif await wait_first(call, wait_exit_and_timeout) == 1:
            raise EngineUnavailable("the process has exited, but the engine is not responding")
