"""Container health checks with Docker's semantics.

A probe command runs periodically in the container. Consecutive failures mark the container unhealthy.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.api.specs import SECOND, HealthConfig
from worker.interfaces import EngineError, EngineUnavailable, ExecResult

STARTING, HEALTHY, UNHEALTHY = "starting", "healthy", "unhealthy"


_MAX_LOG_ENTRIES = 5
"""Number of probe results retained, as in Docker."""
_PAUSED_ERROR_TEXT = "paused"
"""Substring of the error that runc and crun return for an exec in a paused container."""


class Probe(Struct, frozen=True, kw_only=True):
    """Result of a single health check run."""

    started_at: int
    """Unix time in nanoseconds."""
    finished_at: int
    """Unix time in nanoseconds."""
    result: ExecResult


class Health(Struct, frozen=True, kw_only=True):
    """A container's health status and recent probe results."""

    status: str = STARTING
    failures: int = 0
    """Number of consecutive failures."""
    log: str = ""
    """Output of the last failed probe."""
    probes: tuple[Probe, ...] = ()
    """Most recent results, reported by the API."""


def apply_probe_result(
    health: Health, result: ExecResult, check: HealthConfig, *, in_start_period: bool
) -> Health:
    """Return the health updated with a probe result. Failures in the start period do not count."""
    if result.exit_code == 0:
        return replace(health, status=HEALTHY, failures=0)
    if in_start_period and health.status == STARTING:
        return replace(health, log=result.output)
    failures = health.failures + 1
    return replace(
        health,
        status=UNHEALTHY if failures >= check.retries else health.status,
        failures=failures,
        log=result.output,
    )


def build_probe_command(check: HealthConfig) -> Sequence[str]:
    """Return the probe's command line.

    CMD-SHELL always uses /bin/sh, because Docker honors the image's SHELL only in builds (verified with 20.10
    and 28.5).
    """
    kind, *args = check.test
    return ("/bin/sh", "-c", *args) if kind == "CMD-SHELL" else args


# -- monitor -------------------------------------------------------------------------------------------------
class HealthMonitor:
    """Runs the health checks of running containers, and calls `on_change` when a status changes."""

    def __init__(
        self,
        probe: Callable[[str, Sequence[str]], Awaitable[ExecResult]],
        clock: Clock,
        *,
        on_change: Callable[[str], None],
    ) -> None:
        self._probe = probe
        self._clock = clock
        self._on_change = on_change
        self._health: dict[str, Health] = {}
        self._check_tasks: dict[str, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None

    async def run(self) -> None:
        """Run until canceled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            await asyncio.Event().wait()

    def get(self, container_id: str) -> Health:
        return self._health.get(container_id, Health())

    def start(self, container_id: str, check: HealthConfig) -> None:
        """Start monitoring a running container. Does nothing if it is already monitored."""
        if self._group is not None and container_id not in self._check_tasks:
            self._check_tasks[container_id] = self._group.create_task(self._check_loop(container_id, check))

    def stop(self, container_id: str) -> None:
        """Stop monitoring a container, but retain its health until `remove`."""
        if (task := self._check_tasks.pop(container_id, None)) is not None:
            task.cancel()

    def remove(self, container_id: str) -> None:
        """Stop monitoring a container and discard its results."""
        self.stop(container_id)
        self._health.pop(container_id, None)

    async def _check_loop(self, container_id: str, check: HealthConfig) -> None:
        """Probe a container periodically until canceled."""
        # A daemon restart resets the start period.
        monitor_start = self._clock.monotonic()
        while True:
            health = self.get(container_id)
            in_start_period = self._clock.monotonic() - monitor_start < check.start_period / SECOND
            # As in Docker, the first probe runs after one interval.
            await self._clock.sleep(
                (check.start_interval if in_start_period and health.status == STARTING else check.interval)
                / SECOND
            )
            probe_start = self._clock.wall()
            try:
                result = await self._run_probe(container_id, check)
            except EngineUnavailable:
                continue  # the container may still be running
            if result is None:
                continue
            probes = (
                *health.probes,
                Probe(started_at=probe_start, finished_at=self._clock.wall(), result=result),
            )[-_MAX_LOG_ENTRIES:]
            updated = self._health[container_id] = replace(
                apply_probe_result(health, result, check, in_start_period=in_start_period), probes=probes
            )
            if updated.status != health.status:
                self._on_change(container_id)

    async def _run_probe(self, container_id: str, check: HealthConfig) -> ExecResult | None:
        """Run one probe. A timeout or exec error counts as a failure.

        Returns None if the container was paused in the meantime.
        """
        try:
            async with self._clock.timeout(check.timeout / SECOND):
                return await self._probe(container_id, build_probe_command(check))
        except TimeoutError:
            # Docker reports exit code -1 for a probe that times out.
            return ExecResult(
                exit_code=-1, output=f"Health check exceeded timeout ({check.timeout / SECOND:g}s)"
            )
        except EngineUnavailable:
            raise
        except EngineError as error:
            if _PAUSED_ERROR_TEXT in str(error):
                return None
            return ExecResult(exit_code=-1, output=str(error))
