"""Readiness probes (exec, TCP or HTTP), which determine whether a running task receives traffic.

Unlike a health check, a failing probe never stops the task. An unready task keeps running but is removed from
its service's VIP and DNS records. One success makes a task ready, and several consecutive failures make it
unready.

A release's new check may itself be wrong. Until a task has passed it, one that fails it is on standby, unless
the previous check also says that it is not ready.

With or without a probe, a task must also listen on its ports; see `port_watch`.
"""

import os
import re
from collections.abc import Awaitable, Callable
from typing import Protocol

from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.reports import Standby, TaskStatus
from shoal_common.api.services import probes
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.probes import EXEC_PROBE_TYPES, PortProbe
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState
from shoal_common.api.values import Value
from worker.interfaces import ContainerState, Engine, EngineError, EngineUnavailable, ExecResult, Sandbox
from worker.volumes.freeze_tracker import FreezeTracker

DEFAULT_PROBE_INTERVAL = 5 * SECOND
"""Nanoseconds between probes of a ready task."""
UNREADY_PROBE_INTERVAL = 1 * SECOND
"""Nanoseconds between probes of an unready task. Short, so that new tasks get traffic quickly."""
DEFAULT_PROBE_TIMEOUT = 3 * SECOND
"""In nanoseconds."""
DEFAULT_FAILURE_THRESHOLD = 3
"""Consecutive failures after which a task becomes unready."""
MAX_OUTPUT_LENGTH = 200
"""Maximum number of probe output characters quoted in an error."""
ERROR_PREFIX = "readiness: "
_COMMAND_NOT_RUN = (126, 127)
"""Exit codes for a command that is not executable or does not exist."""
_UNKNOWN_HOST = (400, 403, 421)
"""HTTP statuses with which frameworks such as Django and Rails reject a Host header."""
_REJECTIONS = (*_UNKNOWN_HOST, 401, 404, 405)
"""HTTP statuses that fault the request, and say nothing about the task's readiness."""
_STATUS_LINE = re.compile(rb"HTTP/\d(?:\.\d)? ([1-5]\d\d)(?: ([^\r\n]*))?")


class ReadinessState(Value, frozen=True, kw_only=True):
    """The accumulated result of a task's readiness probes."""

    ready: bool = False
    failures: int = 0
    """Number of consecutive failures."""
    err: str = ""
    """The reason why the task is unready."""
    standby: Standby | None = None


class ProbeResult(Value, frozen=True, kw_only=True):
    """The result of one readiness or primary check."""

    error: str = ""
    """Empty on success."""
    is_answered: bool = True
    """False if the task gave no verdict, for example because the request failed."""
    is_rejected: bool = False
    """True if the task doesn't have the check's path or command."""
    is_host_rejected: bool = False
    refused_port: int = 0
    host: str = ""
    """The hostname that the task has accepted in place of `localhost`."""


class TaskPorts(Protocol):
    """See `port_watch.PortWatcher`."""

    @property
    def standby(self) -> Standby: ...

    async def is_listening(self) -> bool: ...

    async def explain_closed_ports(self) -> str: ...


# -- probe requests and results ------------------------------------------------------------------------------
def probe_command(readiness: Readiness) -> tuple[str, ...]:
    """Return the argv of an exec probe."""
    return probes.probe_command(readiness.test)


def parse_port_probe(readiness: Readiness) -> PortProbe | None:
    """Return the TCP or HTTP probe, or None for an exec probe."""
    if not readiness.test or readiness.test[0] in EXEC_PROBE_TYPES:
        return None
    return probes.parse_port_probe(readiness.test, host=readiness.host)


def build_probe_request(probe: PortProbe) -> bytes:
    """Build the HTTP request, or return empty bytes for a TCP probe."""
    if not probe.path:
        return b""
    lines = (
        f"GET {probe.path} HTTP/1.1",
        f"Host: {probe.host}",
        "User-Agent: shoal-readiness",
        "Connection: close",
    )
    return "".join(f"{line}\r\n" for line in (*lines, "")).encode()


def probe_timeout(readiness: Readiness) -> float:
    """Return the probe timeout in seconds."""
    return (readiness.timeout or DEFAULT_PROBE_TIMEOUT) / SECOND


def next_probe_delay(readiness: Readiness, state: ReadinessState) -> float:
    """Return the delay until the next probe, in seconds."""
    interval = readiness.interval or DEFAULT_PROBE_INTERVAL
    if not state.ready:
        interval = min(interval, UNREADY_PROBE_INTERVAL)
    return interval / SECOND


def apply_probe_result(state: ReadinessState, readiness: Readiness, error: str) -> ReadinessState:
    """Return the state after one more probe. An empty `error` means success."""
    if not error:
        return ReadinessState(ready=True)
    failures = state.failures + 1
    is_serving = state.ready or (state.standby is not None and state.standby.closed_ports)
    if is_serving and failures < (readiness.retries or DEFAULT_FAILURE_THRESHOLD):
        return replace(state, failures=failures)
    return ReadinessState(ready=False, failures=failures, err=error)


def format_timeout_error(readiness: Readiness) -> str:
    return f"readiness: probe timed out after {probe_timeout(readiness):g} s"


def check_exec_result(result: ExecResult) -> str:
    """Return an exec probe's error message, or an empty string on success."""
    if result.exit_code == 0:
        return ""
    output = " ".join(result.output.split())[:MAX_OUTPUT_LENGTH]
    text = f"readiness: exit code {result.exit_code}"
    return f"{text}: {output}" if output else text


def check_http_response(probe: PortProbe, response: bytes, *, suggest_host: bool = False) -> str:
    """Return an HTTP probe's error message, or an empty string if the status is 200 to 399."""
    if not probe.path:
        return ""
    match = _STATUS_LINE.match(response)
    if match is None:
        return f"readiness: invalid HTTP response from port {probe.port}"
    code, text = int(match[1]), match[2] or b""
    if 200 <= code < 400:
        return ""
    reason = " ".join(text.decode(errors="replace").split())[:MAX_OUTPUT_LENGTH]
    error = f"readiness: GET {probe.path} on port {probe.port}: {code} {reason}".rstrip()
    if suggest_host and code in _UNKNOWN_HOST:
        error += f". If the application rejects the host {probe.host}, set readiness.host (--readiness-host)"
    return error


def format_connect_error(probe: PortProbe, error: OSError) -> str:
    # asyncio replaces the system's description with "Connect call failed" and the address.
    reason = os.strerror(error.errno) if error.errno else str(error)
    return f"readiness: port {probe.port}: {reason.lower()}"


# -- prober --------------------------------------------------------------------------------------------------
async def wait_accepted(
    sandbox: Sandbox, task: AssignedTask, container: ContainerState, port: int
) -> OSError | None:
    """Connect to a server, and wait until its process takes the connection. Return the error, if any.

    The kernel completes connections as soon as a socket listens. Servers such as Gunicorn open it before they
    load the application, which may still fail. No request is sent, so this works with TLS and HTTP/2 as well.
    """
    try:
        await sandbox.fetch_response(task, container, port, b"")
    except OSError as error:
        return error
    return None


async def run_probe(
    engine: Engine,
    sandbox: Sandbox,
    task: AssignedTask,
    check: Readiness,
    container: ContainerState,
    *,
    await_accept: bool = False,
) -> ProbeResult:
    """Run an exec or port probe, without a timeout. Raises EngineUnavailable."""
    probe = parse_port_probe(check)
    if probe is None:
        try:
            result = await engine.exec(container.id, probe_command(check))
        except EngineUnavailable:
            # An engine outage does not count as a probe failure.
            raise
        except EngineError as error:
            return ProbeResult(error=f"readiness: {error}", is_answered=False)
        has_run = result.exit_code not in _COMMAND_NOT_RUN
        return ProbeResult(error=check_exec_result(result), is_answered=has_run, is_rejected=not has_run)
    try:
        if await_accept and not probe.path and probe.port in task.route_ports:
            await wait_accepted(sandbox, task, container, probe.port)
        response = await sandbox.probe(task, container, probe.port, build_probe_request(probe))
    except OSError as error:
        # A closed port is the only way to say "no" to a TCP probe.
        is_refused = isinstance(error, ConnectionRefusedError)
        return ProbeResult(
            error=format_connect_error(probe, error),
            is_answered=is_refused and not probe.path,
            refused_port=probe.port if is_refused else 0,
        )
    status = int(match[1]) if (match := _STATUS_LINE.match(response)) else 0
    suggest_host = not check.host and check in (task.readiness, task.trial_check)
    return ProbeResult(
        error=check_http_response(probe, response, suggest_host=suggest_host),
        is_answered=not probe.path or bool(status),
        is_rejected=status in _REJECTIONS,
        is_host_rejected=status in _UNKNOWN_HOST,
    )


async def run_readiness_probe(
    engine: Engine,
    sandbox: Sandbox,
    task: AssignedTask,
    check: Readiness,
    container: ContainerState,
    *,
    await_accept: bool = False,
    known_host: str = "",
) -> ProbeResult:
    """Like `run_probe`, but try the service's hostnames if the task rejects the default Host header.

    `localhost` comes first, because a public name may get a redirect, which passes without testing anything.
    """
    rejections = {}
    for host in (check.host,) if check.host else dict.fromkeys((known_host, "", *task.route_hosts)):
        result = await run_probe(
            engine, sandbox, task, replace(check, host=host), container, await_accept=await_accept
        )
        if not result.is_host_rejected:
            return replace(result, host="" if check.host else host)
        rejections[host] = result
    return rejections[check.host]


class ReadinessProber:
    """Runs readiness probes for one task."""

    def __init__(
        self,
        engine: Engine,
        sandbox: Sandbox,
        clock: Clock,
        state: ReadinessState,
        freeze_tracker: FreezeTracker,
    ) -> None:
        self._engine = engine
        self._freeze_tracker = freeze_tracker
        self._sandbox = sandbox
        self._clock = clock
        self.state = state
        self._next_probe_at = 0.0
        """Monotonic time of the next probe."""
        self._host = ""
        """The accepted hostname, which is reused because applications log each rejected one as an error."""
        self._has_passed = state.ready

    def mark_unready(self, err: str, standby: Standby) -> None:
        """Make the task unready for another reason than its probe, and resume the frequent probes."""
        self.state = ReadinessState(ready=False, err=err, standby=standby)
        self._next_probe_at = 0.0

    def change_check(self, check: Readiness | None, status: TaskStatus) -> None:
        """Start over with another check. A task that has failed its trial gets no further retries."""
        trial, failures = status.trial, 0
        if trial is not None and trial.check == check and trial.error:
            failures = trial.check.retries or DEFAULT_FAILURE_THRESHOLD
        self.state = ReadinessState(
            ready=status.ready and status.state is TaskState.RUNNING, failures=failures
        )
        self._has_passed = self.state.ready
        self._next_probe_at = 0.0

    async def probe(
        self,
        task: AssignedTask,
        readiness: Readiness,
        container: ContainerState,
        *,
        ports: TaskPorts,
        wait_wakeup: Callable[[], Awaitable[object]],
        wait_stop_requested: Callable[[], Awaitable[None]],
    ) -> ReadinessState | None:
        """Run the next probe when it is due, and return the new state. Raises EngineUnavailable.

        Returns None if the runner is woken first, a stop is requested, or the probe failed while the
        container was frozen for a volume snapshot.
        """
        remaining = self._next_probe_at - self._clock.monotonic()
        if remaining > 0 and await wait_first(lambda: self._clock.sleep(remaining), wait_wakeup) == 1:
            return None
        started_at = self._clock.wall()
        result = await self._probe_with_timeout(
            task, readiness, container, wait_stop_requested=wait_stop_requested
        )
        if result is None:
            return None
        self._has_passed |= not result.error
        is_on_standby = not self._has_passed and await self._passes_previous_check(
            task, container, ports, wait_stop_requested
        )
        if result.error and self._freeze_tracker.may_have_been_frozen(container.id, started_at):
            # The result is inconclusive, so retry soon.
            self._next_probe_at = self._clock.monotonic() + UNREADY_PROBE_INTERVAL / SECOND
            return None
        if not result.error and not self.state.ready and (error := await ports.explain_closed_ports()):
            self.state = ReadinessState(err=error, standby=ports.standby)
        elif is_on_standby:
            self.state = ReadinessState(err=result.error, standby=Standby())
        else:
            self.state = apply_probe_result(self.state, readiness, result.error)
        self._next_probe_at = self._clock.monotonic() + next_probe_delay(readiness, self.state)
        return self.state

    async def _passes_previous_check(
        self,
        task: AssignedTask,
        container: ContainerState,
        ports: TaskPorts,
        wait_stop_requested: Callable[[], Awaitable[None]],
    ) -> bool:
        """Return True if the task's check is new, and the one that it replaces has no objection."""
        check = task.previous_check
        if check is None or not check.test:
            return check is not None
        result = await self._probe_with_timeout(
            task, check, container, wait_stop_requested=wait_stop_requested
        )
        # The release may have removed the previous check's endpoint.
        return result is not None and (not result.error or await _is_rejection(result, task, ports))

    async def _probe_with_timeout(
        self,
        task: AssignedTask,
        readiness: Readiness,
        container: ContainerState,
        *,
        wait_stop_requested: Callable[[], Awaitable[None]],
    ) -> ProbeResult | None:
        """Return the probe's result, or None if a stop is requested. Raises EngineUnavailable."""
        results: list[ProbeResult] = []

        async def run() -> None:
            # A ready server that is merely busy must not lose its traffic.
            result = await run_readiness_probe(
                self._engine,
                self._sandbox,
                task,
                readiness,
                container,
                await_accept=not self.state.ready,
                known_host=self._host,
            )
            self._host = result.host
            results.append(result)

        if (
            await wait_first(run, lambda: self._clock.sleep(probe_timeout(readiness)), wait_stop_requested)
            == 2
        ):
            return None
        return results[0] if results else ProbeResult(error=format_timeout_error(readiness))


async def _is_rejection(result: ProbeResult, task: AssignedTask, ports: TaskPorts) -> bool:
    """Return True if the result points to a wrong check, as opposed to a task that is still starting."""
    if result.refused_port and result.refused_port not in task.listen_ports:
        return await ports.is_listening()
    return result.is_rejected
