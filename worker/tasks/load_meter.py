"""Collects task load metrics for the autoscaler.

The metrics are the open connection count and a custom value, which comes from a command in the container or
an HTTP request to one of its ports.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Sequence

from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.assignment import AssignedTask, TaskLoad
from shoal_common.api.ids import Id
from shoal_common.api.services.autoscale import MetricsRequest
from shoal_common.api.services.probes import EXEC_PROBE_TYPES, PortProbe, parse_port_probe, probe_command
from worker.interfaces import ContainerState, Engine, EngineError, Sandbox

SAMPLE_INTERVAL = 5.0
"""In seconds."""
QUERY_TIMEOUT = 3.0
"""In seconds."""
MAX_CONCURRENT_QUERIES = 8
COUNT_DELAY_FACTOR = 20
"""The delay between connection counts is this multiple of the last count's duration."""
MAX_EXCERPT_LENGTH = 100
"""Maximum number of response characters quoted in an error."""
MAX_ERROR_LENGTH = 200

MetricSample = tuple[float | None, str]
"""The metric value, or None and an error message."""


class LoadMeter:
    """Samples task load periodically while `run` is active, and exposes the results as `latest`."""

    def __init__(
        self,
        get_targets: Callable[[], Sequence[tuple[AssignedTask, str]]],
        engine: Engine,
        sandbox: Sandbox,
        clock: Clock,
    ) -> None:
        """`get_targets` returns the ready tasks that require load metrics, with their container IDs."""
        self._get_targets = get_targets
        self._engine = engine
        self._sandbox = sandbox
        self._clock = clock
        self._connections: dict[Id, int] = {}
        self._next_count_at = 0.0
        """Monotonic time of the next connection count."""
        self._samples: dict[Id, MetricSample] = {}
        self._containers: dict[str, ContainerState] = {}
        """Cached inspect results. A running container's addresses and PID do not change."""

    @property
    def latest(self) -> tuple[TaskLoad, ...]:
        """The most recent sample for each task."""
        loads = []
        for task_id in sorted(self._connections.keys() | self._samples.keys()):
            connections = self._connections.get(task_id)
            value, error_message = self._samples.get(task_id, (None, ""))
            loads.append(
                TaskLoad(task_id=task_id, connections=connections, number=value, problem=error_message)
            )
        return tuple(loads)

    async def run(self) -> None:
        """Sample periodically until cancelled."""
        while True:
            await self.measure()
            await self._clock.sleep(align_interval(self._clock.monotonic(), SAMPLE_INTERVAL))

    async def measure(self) -> None:
        """Sample each target once, and drop the results of tasks that are no longer targets."""
        connection_targets: set[Id] = set()
        metric_targets: dict[Id, tuple[AssignedTask, MetricsRequest, str]] = {}
        for task, container_id in self._get_targets():
            # A service can scale on connections, on a custom metric, or on both.
            if task.load is not None and task.load.connections:
                connection_targets.add(task.id)
            if task.load is not None and task.load.test:
                metric_targets[task.id] = task, task.load, container_id

        _retain_keys(self._connections, connection_targets)
        _retain_keys(self._samples, metric_targets)
        _retain_keys(self._containers, {container_id for _, _, container_id in metric_targets.values()})

        semaphore = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)
        async with asyncio.TaskGroup() as group:
            for task, query, container_id in metric_targets.values():
                sampling = self._sample_metric(task, query, container_id, semaphore)
                group.create_task(sampling, name=f"custom metric for {task.name}")
            if self._clock.monotonic() >= self._next_count_at:
                group.create_task(
                    self._count_connections(sorted(connection_targets)), name="task connection counts"
                )

    async def _count_connections(self, task_ids: Sequence[Id]) -> None:
        """Count the open connections of the given tasks.

        Each count reads the kernel's entire connection table, which takes 10 ms on large hosts, so the delay
        until the next count scales with the time taken.
        """
        started_at = self._clock.monotonic()
        for task_id in task_ids:
            try:
                self._connections[task_id] = await self._sandbox.count_connections(task_id)
            except OSError:
                self._connections.pop(task_id, None)  # the task has exited
        finished_at = self._clock.monotonic()
        self._next_count_at = finished_at + COUNT_DELAY_FACTOR * (finished_at - started_at)

    async def _sample_metric(
        self, task: AssignedTask, query: MetricsRequest, container_id: str, semaphore: asyncio.Semaphore
    ) -> None:
        """Query a task's custom metric and store the value or the error."""
        async with semaphore:
            try:
                async with self._clock.timeout(QUERY_TIMEOUT):
                    self._samples[task.id] = (
                        parse_metric_value(await self._fetch_metric(task, query, container_id)),
                        "",
                    )
            except TimeoutError:
                self._samples[task.id] = None, f"timed out after {QUERY_TIMEOUT:g} s"
            except (OSError, ValueError, EngineError) as error:
                # Prefer `strerror`, which omits the errno prefix.
                error_message = getattr(error, "strerror", None) or str(error)
                self._samples[task.id] = None, error_message[:MAX_ERROR_LENGTH]

    async def _fetch_metric(self, task: AssignedTask, query: MetricsRequest, container_id: str) -> str:
        """Return the task's raw metric output. Raises ValueError, OSError or EngineError."""
        if query.test[0] in EXEC_PROBE_TYPES:
            result = await self._engine.exec(container_id, probe_command(query.test))
            if result.exit_code:
                raise ValueError(f"exit code {result.exit_code}: {_format_excerpt(result.output)}")
            return result.output

        container = self._containers.get(container_id)
        if container is None:
            container = await self._engine.inspect(container_id)
            if container is None:
                raise ValueError("container was removed")
            self._containers[container_id] = container
        probe = parse_port_probe(query.test, host=query.host)
        return parse_response_body(
            probe,
            await self._sandbox.fetch_response(task, container, probe.port, build_metric_request(probe)),
        )


def _retain_keys[T](table: dict[str, T], keys: Collection[str]) -> None:
    """Delete all entries whose key is not in `keys`."""
    for key in table.keys() - keys:
        del table[key]


# -- metric requests and responses ---------------------------------------------------------------------------
def build_metric_request(probe: PortProbe) -> bytes:
    """Build the HTTP request. HTTP/1.0 avoids chunked encoding, and the response ends at EOF."""
    return f"GET {probe.path} HTTP/1.0\r\nHost: {probe.host}\r\nUser-Agent: shoal-autoscale\r\n\r\n".encode()


def parse_response_body(probe: PortProbe, response: bytes) -> str:
    """Return the body of an HTTP response. Raises ValueError unless the status is 2xx."""
    head, _, body = response.partition(b"\r\n\r\n")
    status_line = head.partition(b"\r\n")[0].decode(errors="replace")
    protocol, _, status = status_line.partition(" ")
    if not protocol.startswith("HTTP/"):
        raise ValueError(f"invalid HTTP response from port {probe.port}")
    if not status.startswith("2"):
        raise ValueError(f"GET {probe.path} on port {probe.port}: {_format_excerpt(status)}")
    return body.decode(errors="replace")


def parse_metric_value(text: str) -> float:
    """Parse a finite, non-negative number. Raises ValueError."""
    response = text.strip()
    if not response:
        raise ValueError("empty response")
    try:
        value = float(response)
    except ValueError:
        raise ValueError(f"invalid metric value {_format_excerpt(response)!r}: expected a number") from None
    # `float` also accepts `nan` and `inf`.
    if not math.isfinite(value) or value < 0:
        raise ValueError(
            f"invalid metric value {_format_excerpt(response)}: expected a finite, non-negative number"
        )
    return value


def _format_excerpt(text: str) -> str:
    """Collapse whitespace and truncate the text for an error message."""
    return " ".join(text.split())[:MAX_EXCERPT_LENGTH]
