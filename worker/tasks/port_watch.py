"""Observation of a task's listening sockets, for readiness without a probe and for diagnostics.

Readiness waits indefinitely for the task's required ports, and briefly for its other published ports, which
may be unused. It is decided once: a task that closes a port later is reported, but stays ready.
"""

from collections.abc import Callable

from cluster.aio.supervise import background
from cluster.api.port_mismatch import Listeners, find_port_mismatch, list_open_ports
from cluster.api.states import TaskState
from worker.interfaces import ContainerState
from worker.tasks.actions import Report
from worker.tasks.context import RunnerContext
from worker.tasks.readiness import ERROR_PREFIX, wait_accepted
from worker.tasks.recorder import TaskRecorder

LISTEN_TIMEOUT = 10.0
"""Seconds to wait for ports that are not required."""
REMAINING_PORTS_TIMEOUT = 1.0
"""Seconds to wait for a task's remaining ports after the first one opens."""
ERROR_DELAY = 3.0
"""Seconds before a closed required port appears as the task's error, so that normal starts are quiet."""
PORT_RECHECK_INTERVAL = 60.0
"""Seconds between port checks of a task whose ports were all open."""
_HOST_KERNEL_RUNTIMES = ("", "runc", "crun", "nvidia")
"""The sockets of other runtimes, such as gVisor, are not visible in the host kernel."""


def is_ready_by_ports(
    expected_ports: tuple[int, ...], listening: frozenset[int], *, elapsed: float, since_first_port: float
) -> bool:
    """Return True if the wait for ports that may be unused is over.

    `since_first_port` is the time in seconds since one of the expected ports was first seen open.
    """
    open_ports = listening.intersection(expected_ports)
    if len(open_ports) == len(expected_ports) or elapsed >= LISTEN_TIMEOUT:
        return True
    return bool(open_ports) and since_first_port >= REMAINING_PORTS_TIMEOUT


def next_port_poll_delay(elapsed: float) -> float:
    """Return the delay until the next port poll, in seconds.

    Backs off because the fallback method reads the kernel's socket tables, which takes at least 12 ms.
    """
    return min(max(0.05, elapsed / 10), 1.0)


class PortWatcher:
    """Watches the listening sockets of one task."""

    def __init__(self, recorder: TaskRecorder, context: RunnerContext) -> None:
        self._recorder = recorder
        self._context = context
        self._pid = 0
        self._has_new_ports = False
        self._started_at = 0.0
        self._next_check_at = 0.0

    def start(self, pid: int) -> None:
        """Start the timeouts, once the task's networks are attached."""
        self._pid = pid
        self._started_at = self._context.clock.monotonic()

    def request_check(self) -> None:
        """Make a check due, because the service's ports have changed."""
        self._has_new_ports = True
        self._next_check_at = 0.0

    async def report_when_listening(self, container: ContainerState) -> None:
        """Report the task as ready once it listens, and until then, which required ports are closed."""
        recorder, clock = self._recorder, self._context.clock
        first_seen: float | None = None
        accepted = set[int]()
        while (listeners := await self._read_listeners()) is not None:
            task, now = recorder.task, clock.monotonic()
            if first_seen is None and listeners.ports.intersection(task.listen_ports):
                first_seen = now
            elapsed = now - self._started_at
            closed = set(task.required_ports) - listeners.ports if self._is_observable else ()
            if mismatch := find_port_mismatch(closed, listeners, has_ipv6=False):
                accepted.clear()
                if elapsed >= ERROR_DELAY:
                    self._report_unready(mismatch.message, container)
            elif not accepted.issuperset(routes := set(task.route_ports).intersection(task.required_ports)):
                accepted.add(port := min(routes - accepted))
                if await self._wait_accepted(port, container):
                    continue
                # The next poll shows whether the server has closed its socket, or only this connection.
            # A passing health check shows that the task has opened all the ports that it is going to.
            elif container.health or is_ready_by_ports(
                task.listen_ports,
                listeners.ports,
                elapsed=elapsed,
                since_first_port=0.0 if first_seen is None else now - first_seen,
            ):
                break
            await clock.sleep(next_port_poll_delay(elapsed))
        recorder.report(Report(state=TaskState.RUNNING, message=recorder.record.status.message), container)
        if listeners is not None and self._is_observable:
            self._report_ports(listeners)

    async def check(self, is_running: Callable[[], bool]) -> None:
        """Report the task's open and closed ports, if a check is due."""
        if self._context.clock.monotonic() < self._next_check_at or not (
            is_running() and self._is_observable
        ):
            return
        exposed = self._list_exposed_ports()
        listeners = await self._read_listeners() if exposed else Listeners()
        if listeners is not None and is_running() and exposed == self._list_exposed_ports():
            self._report_ports(listeners)

    @property
    def _is_observable(self) -> bool:
        run = self._recorder.task.run
        is_host_kernel = run is None or run.runtime in _HOST_KERNEL_RUNTIMES
        return is_host_kernel and self._recorder.record.process is not None

    async def _read_listeners(self) -> Listeners | None:
        return await self._context.sandbox.get_listeners(self._recorder.task.id, self._pid)

    def _list_exposed_ports(self) -> set[int]:
        task = self._recorder.task
        host_ports = (port.target_port for port in task.host_ports if port.protocol in ("", "tcp"))
        return {*task.listen_ports, *host_ports}

    async def _wait_accepted(self, port: int, container: ContainerState) -> bool:
        async def report_delay() -> None:
            while True:
                await self._context.clock.sleep(ERROR_DELAY)
                self._report_unready(f"port {port} is open, but no process accepts connections", container)

        if not self._is_observable:
            return True
        async with background(report_delay):
            return await wait_accepted(self._context.sandbox, self._recorder.task, container, port)

    def _report_unready(self, reason: str, container: ContainerState) -> None:
        status = self._recorder.record.status
        if (err := ERROR_PREFIX + reason) != status.err:
            report = Report(state=TaskState.RUNNING, message=status.message, err=err, ready=False)
            self._recorder.report(report, container)

    def _report_ports(self, listeners: Listeners) -> None:
        task, status, now = self._recorder.task, self._recorder.record.status, self._context.clock.monotonic()
        exposed = self._list_exposed_ports()
        has_started = now - self._started_at >= LISTEN_TIMEOUT or (
            self._has_new_ports and bool(status.open_ports)
        )
        mismatch = status.port_mismatch
        # A task that fails its own checks is not expected to listen.
        if has_started and (status.ready or (task.required_ports and task.readiness is None)):
            has_ipv6 = any(network.ipv6_subnet for network in self._context.get_networks(task))
            mismatch = find_port_mismatch(task.listen_ports, listeners, has_ipv6=has_ipv6)
        if has_started and status.ready and exposed <= listeners.ports:
            self._next_check_at = now + PORT_RECHECK_INTERVAL
        # A process that is exiting closes all its ports, but its successor must still open them.
        open_ports = list_open_ports(exposed, listeners) if status.ready else ()
        self._recorder.report_ports(mismatch, open_ports or status.open_ports)
