"""Observation of a task's listening sockets, for readiness and for diagnostics.

To become ready, a task must open its required ports, however long that takes. Its other published ports may
be unused, so readiness waits only briefly for them. To stay ready, it must keep open the watched ports that
it has served. A port that a running task never opened, such as that of a mistyped new route, is reported but
doesn't take the task's other traffic away. For ports that are not published, see `internal_ports`.

The user didn't ask for this check, so it only chooses among tasks. A task that it holds back is on standby.

The checks of a ready task only ask the kernel. They make no connections, so they leave nothing in the
application's log, and a server that is busy or frozen passes them.
"""

import math
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from shoal_common.aio.clock import align_interval
from shoal_common.aio.supervise import background, wait_first
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.network.port_mismatch import (
    FIRST_PORT_TIMEOUT,
    Listeners,
    PortMismatch,
    find_port_mismatch,
    list_open_ports,
)
from shoal_common.api.reports import Standby, TaskStatus
from shoal_common.api.states import TaskState
from worker.interfaces import ContainerState
from worker.tasks.actions import Report
from worker.tasks.context import RunnerContext
from worker.tasks.internal_ports import MAX_LOOKUPS, InternalPorts
from worker.tasks.readiness import ERROR_PREFIX, wait_accepted
from worker.tasks.recorder import TaskRecorder

LISTEN_TIMEOUT = 10.0
"""Seconds to wait for ports that are not required."""
REMAINING_PORTS_TIMEOUT = 1.0
"""Seconds to wait for a task's remaining ports after the first one opens."""
ERROR_DELAY = 3.0
"""Seconds before a closed required port appears as the task's error, so that normal starts are quiet."""
CLOSED_TIMEOUT = 8.5
"""Seconds from the first check that finds a port closed until the task is unready.

The worker notices within 3 s and then checks every second, so this is 9 to 12 s after the port closed.
"""
CLOSE_WATCH_PERIOD, CLOSE_WATCH_INTERVAL = 180.0, 0.1
"""For how many seconds, and how often, a newly ready task is checked if an old task can take over."""
SETTLE_TIME = 2.5
"""Seconds that an additional port must stay open to count as served."""
FULL_CHECK_INTERVAL = 60.0
"""Seconds between listings of all sockets of a task with a mismatch, while lookups show no change."""
_OPENING_POLL_INTERVAL = 0.25
"""In seconds."""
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


def list_needed_ports(task: AssignedTask, status: TaskStatus) -> frozenset[int]:
    """Return the ports that must be open for the task to stay ready, or to become ready."""
    served = frozenset(task.watched_ports).intersection(status.open_ports)
    if served or status.ready:
        return served
    required = frozenset(task.required_ports)
    # A readiness probe replaces the wait for published ports, but says nothing about a route's port.
    return required if task.readiness is None else required.intersection(task.route_ports, task.watched_ports)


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
        self._internal: InternalPorts | None = None
        self._listening = frozenset[int]()
        """The open ports when the sockets were last listed."""
        self._has_health_check = False
        self._has_new_ports = False
        self._started_at = 0.0
        self._is_watching_closely = False
        self._next_full_check_at = 0.0
        self._exposed = self._open = frozenset[int]()
        """The exposed ports at the last full check, and those of them that were open."""
        self._closed_since: dict[int, float] = {}
        """When each needed port of a ready task was first seen closed."""
        self._opened_since: dict[int, float] = {}
        """When each port that does not yet count as served was first seen open."""

    @property
    def has_closed_port(self) -> bool:
        """Whether the task is about to become unready, unless it reopens a port."""
        return bool(self._closed_since)

    @property
    def standby(self) -> Standby:
        """The state to report if only its ports keep the task from being ready."""
        served = frozenset(self._recorder.record.status.open_ports)
        closed = served - self._listening
        return Standby(closed_ports=() if closed == served else tuple(sorted(closed)))

    async def is_listening(self) -> bool:
        """Return True if the task has opened any of its exposed ports."""
        listeners = await self._read_listeners() if self._is_observable else None
        return listeners is not None and bool(listeners.ports & self._list_exposed_ports())

    def start(self, container: ContainerState) -> None:
        """Start the timeouts, once the task's networks are attached."""
        self._pid = container.pid
        self._internal = InternalPorts(self._recorder, self._context, container)
        self._has_health_check = bool(container.health)
        self._started_at = self._context.clock.monotonic()
        status, exposed = self._recorder.record.status, self._list_exposed_ports()
        is_serving = status.ready and status.port_mismatch is None and exposed == set(status.open_ports)
        if is_serving and not self._has_new_ports:
            # The previous daemon's last full check holds for as long as lookups agree with it.
            self._exposed = self._open = self._listening = exposed
            self._next_full_check_at = self._started_at + LISTEN_TIMEOUT

    def request_check(self) -> None:
        """Make a full check due, because the service's ports have changed."""
        self._has_new_ports = True
        self._next_full_check_at = 0.0

    # -- becoming ready --------------------------------------------------------------------------------------
    async def report_when_listening(self, container: ContainerState) -> None:
        """Report the task as ready once it listens, and until then, which needed ports are closed."""
        recorder, clock = self._recorder, self._context.clock
        first_seen: float | None = None
        accepted = set[int]()
        internal = self._internal if self._is_observable else None
        while (listeners := await self._read_listeners()) is not None:
            task, now = recorder.task, clock.monotonic()
            if first_seen is None and listeners.ports.intersection(task.listen_ports):
                first_seen = now
            elapsed = now - self._started_at
            needed = list_needed_ports(task, recorder.record.status) if self._is_observable else frozenset()
            accepted &= listeners.ports
            if reason := _explain_closed(needed, listeners):
                accepted.clear()
            elif routes := needed.intersection(task.route_ports) - accepted:
                error = await self._wait_accepted(port := min(routes), container)
                if isinstance(error, ConnectionRefusedError):
                    reason = f"port {port} is open, but connections to it are refused"
                else:
                    # After a reset, the next poll shows whether the server has also closed its socket.
                    accepted.add(port)
                if error is None:
                    continue
            elif internal and (awaited := internal.list_awaited(accepted, elapsed)):
                recorder.report_unready("", Standby(awaited_ports=awaited))
                if opened := listeners.ports.intersection(awaited):
                    accepted.add(port := min(opened))
                    if await self._accepts_within(internal.get_time_left(elapsed), port, container):
                        continue
            # A passing health check shows that the task has opened all the ports that it is going to.
            elif container.health or is_ready_by_ports(
                task.listen_ports,
                listeners.ports,
                elapsed=elapsed,
                since_first_port=0.0 if first_seen is None else now - first_seen,
            ):
                break
            if reason and elapsed >= ERROR_DELAY:
                recorder.report_unready(ERROR_PREFIX + reason, self.standby)
            await clock.sleep(next_port_poll_delay(elapsed))
        # The update continues as soon as the task is ready, and its next task inherits these ports.
        if listeners is not None and internal:
            internal.report(listeners.ports)
        recorder.report(Report(state=TaskState.RUNNING, message=recorder.record.status.message), container)
        if listeners is not None and self._is_observable:
            self._report_ports(listeners)

    async def explain_closed_ports(self) -> str:
        """Return the error of an unready task whose readiness probe passes, or "" if its ports are open."""
        needed = list_needed_ports(self._recorder.task, replace(self._recorder.record.status, ready=False))
        listeners = await self._read_listeners() if needed and self._is_observable else None
        reason = "" if listeners is None else _explain_closed(needed, listeners)
        return reason and ERROR_PREFIX + reason

    async def _wait_accepted(self, port: int, container: ContainerState) -> OSError | None:
        async def report_delay() -> None:
            while True:
                await self._context.clock.sleep(ERROR_DELAY)
                self._recorder.report_unready(
                    f"{ERROR_PREFIX}port {port} is open, but no process accepts connections", self.standby
                )

        async with background(report_delay):
            return await wait_accepted(self._context.sandbox, self._recorder.task, container, port)

    async def _accepts_within(self, seconds: float, port: int, container: ContainerState) -> bool:
        errors: list[OSError | None] = []

        async def connect() -> None:
            errors.append(await wait_accepted(self._context.sandbox, self._recorder.task, container, port))

        await wait_first(connect, lambda: self._context.clock.sleep(seconds))
        return errors == [None]

    # -- staying ready ---------------------------------------------------------------------------------------
    async def check(self, is_running: Callable[[], bool]) -> str:
        """Report the task's open and closed ports. Return an error if the task must become unready."""
        if not (is_running() and self._is_observable):
            self._closed_since = {}
            return ""
        await self._check_internal(is_running)
        if self._is_unchanged():
            return ""
        exposed = self._list_exposed_ports()
        listeners = await self._read_listeners() if exposed else Listeners()
        if listeners is None or not is_running() or exposed != self._list_exposed_ports():
            return ""
        return self._report_ports(listeners)

    async def watch_closely(self, check: Callable[[], Awaitable[None]]) -> None:
        """Call `check` as soon as a task with a fallback closes a port. The proxy retries only briefly."""
        recorder, remaining = self._recorder, CLOSE_WATCH_PERIOD
        self._is_watching_closely = recorder.task.has_fallback
        while (
            self._is_watching_closely
            and remaining > 0
            and not (recorder.record.state.is_terminal or recorder.task.is_reserve)
        ):
            await self._context.clock.sleep(
                align_interval(self._context.clock.monotonic(), CLOSE_WATCH_INTERVAL)
            )
            if recorder.record.status.ready and self._pid:
                remaining -= CLOSE_WATCH_INTERVAL
                needed = list_needed_ports(recorder.task, recorder.record.status)
                if needed and self._context.sandbox.find_open_ports(
                    recorder.task.id, self._pid, needed
                ) not in (needed, None):
                    await check()
        self._is_watching_closely = False

    def is_opening_internal(self) -> bool:
        """Return True if the task has recently started, and may yet open its first internal port."""
        return self._internal is not None and self._is_observable and self._internal.is_opening()

    async def watch_opening(self, is_running: Callable[[], bool]) -> None:
        """Report the first internal port promptly, because an update can begin as soon as a task serves."""
        while is_running() and self.is_opening_internal():
            await self._context.clock.sleep(_OPENING_POLL_INTERVAL)
            await self._check_internal(is_running)

    async def _check_internal(self, is_running: Callable[[], bool]) -> None:
        if self._internal is not None and self._recorder.record.status.ready:
            listening = await self._internal.read_open()
            if listening is not None and is_running():
                self._internal.report(listening)

    def _is_unchanged(self) -> bool:
        """Return True if the last full check still holds. This is all that runs for a healthy task."""
        if self._context.clock.monotonic() >= self._next_full_check_at or len(self._exposed) > MAX_LOOKUPS:
            return False
        return not self._exposed or (
            self._recorder.record.status.ready
            and self._open
            == self._context.sandbox.find_open_ports(self._recorder.task.id, self._pid, self._exposed)
        )

    def _report_ports(self, listeners: Listeners) -> str:
        """Report the result of a full check. Return an error if a needed port has been closed too long."""
        task, now = self._recorder.task, self._context.clock.monotonic()
        self._exposed = self._list_exposed_ports()
        self._open = self._exposed & listeners.ports
        status = replace(self._recorder.record.status, open_ports=self._update_served_ports(now))
        needed = list_needed_ports(task, status)
        closed = needed - listeners.ports if status.ready else ()
        self._closed_since = {port: self._closed_since.get(port, now) for port in closed}
        timeout = 0.0 if self._is_watching_closely else CLOSED_TIMEOUT
        is_lost = any(now - since >= timeout for since in self._closed_since.values())

        # A port that closes only briefly is not worth a write to the cluster's state.
        mismatch = status.port_mismatch
        if is_lost or not closed:
            mismatch = self._find_mismatch(status, needed, listeners, now - self._started_at)
        self._recorder.report_ports(mismatch, status.open_ports)

        # Without a served port, the result also depends on the time and on the task's other sockets.
        is_settled = status.ready and not (closed or self._opened_since) and (self._open or not self._exposed)
        if is_settled and now - self._started_at >= LISTEN_TIMEOUT:
            self._next_full_check_at = math.inf if mismatch is None else now + FULL_CHECK_INTERVAL
        else:
            self._next_full_check_at = 0.0
        return ERROR_PREFIX + _explain_closed(needed, listeners) if is_lost else ""

    def _update_served_ports(self, now: float) -> tuple[int, ...]:
        """Return the ports that the task has served. A closed port remains one, also for its successor."""
        task, status = self._recorder.task, self._recorder.record.status
        if not status.ready or not self._open:
            self._opened_since = {}
            return status.open_ports
        served = self._exposed.intersection(status.open_ports)
        new = set(list_open_ports(self._open | served, task.route_ports)) - served
        self._opened_since = {port: self._opened_since.get(port, now) for port in new} if served else {}
        settled = {port for port in new if not served or now - self._opened_since[port] >= SETTLE_TIME}
        # An application that opens another port may have moved there, as it does after a setup wizard.
        kept = served.intersection(task.route_ports if settled else task.watched_ports)
        return list_open_ports(kept | settled | (served & self._open), task.route_ports)

    def _find_mismatch(
        self, status: TaskStatus, needed: frozenset[int], listeners: Listeners, elapsed: float
    ) -> PortMismatch | None:
        task = self._recorder.task
        has_ipv6 = any(network.ipv6_subnet for network in self._context.get_networks(task))
        mismatch = find_port_mismatch(needed.union(task.listen_ports), listeners, has_ipv6=has_ipv6)
        if mismatch is None:
            return None
        # A task that passes its own check has finished starting, and may be a worker that needs no port.
        is_checked = status.ready and (self._has_health_check or task.readiness is not None)
        is_idle_worker = is_checked and not mismatch.is_misconfigured
        never_opened = status.ready and mismatch.all_closed and not status.open_ports and not is_idle_worker
        has_served = bool(status.open_ports) and (self._has_new_ports or not needed <= listeners.ports)
        has_started = never_opened or has_served or elapsed >= LISTEN_TIMEOUT
        # A task that fails its own checks is expected to listen only on its needed ports.
        if not has_started or not (status.ready or needed):
            return status.port_mismatch
        # A daemon restart resets `elapsed`.
        was_overdue = status.port_mismatch is not None and status.port_mismatch.is_overdue
        is_overdue = never_opened and (was_overdue or elapsed >= FIRST_PORT_TIMEOUT)
        return replace(mismatch, never_opened=never_opened, is_overdue=is_overdue)

    # -- sockets ---------------------------------------------------------------------------------------------
    @property
    def _is_observable(self) -> bool:
        run = self._recorder.task.run
        is_host_kernel = run is None or run.runtime in _HOST_KERNEL_RUNTIMES
        return is_host_kernel and self._recorder.record.process is not None

    async def _read_listeners(self) -> Listeners | None:
        task = self._recorder.task
        listeners = await self._context.sandbox.get_listeners(task.id, self._pid)
        if listeners is None:
            return None
        # The engine chooses the address to which a host-mode port leads.
        host_ports = self._list_exposed_ports().difference(task.listen_ports)
        self._listening = listeners.ports | host_ports.intersection(listeners.elsewhere)
        return replace(listeners, ports=self._listening)

    def _list_exposed_ports(self) -> frozenset[int]:
        task = self._recorder.task
        host_ports = (port.target_port for port in task.host_ports if port.protocol in ("", "tcp"))
        return frozenset((*task.listen_ports, *host_ports))


def _explain_closed(needed: frozenset[int], listeners: Listeners) -> str:
    mismatch = find_port_mismatch(needed - listeners.ports, listeners, has_ipv6=False)
    return "" if mismatch is None else mismatch.message
