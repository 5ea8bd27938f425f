"""Readiness probes (exec, TCP or HTTP), which determine whether a running task receives traffic.

Unlike a health check, a failing probe never stops the task. An unready task keeps running but is removed from
its service's VIP and DNS records. One success makes a task ready, and several consecutive failures make it
unready.

With or without a probe, a task must also listen on its ports; see `port_watch`.
"""

import re
from collections.abc import Awaitable, Callable

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.reports import TaskStatus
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
_STATUS_LINE = re.compile(rb"HTTP/\d(?:\.\d)? ([1-5]\d\d)(?: ([^\r\n]*))?")


class ReadinessState(Value, frozen=True, kw_only=True):
    """The accumulated result of a task's readiness probes."""

    ready: bool = False
    failures: int = 0
    """Number of consecutive failures."""
    err: str = ""
    """The reason why the task is unready."""


class ProbeResult(Value, frozen=True, kw_only=True):
    """The result of one readiness or primary check."""

    error: str = ""
    """Empty on success."""
    is_answered: bool = True
    """False if the task gave no verdict, for example because the request failed."""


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
    if state.ready and failures < (readiness.retries or DEFAULT_FAILURE_THRESHOLD):
        return ReadinessState(ready=True, failures=failures)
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
    return f"readiness: port {probe.port}: {(error.strerror or str(error)).lower()}"


# -- prober --------------------------------------------------------------------------------------------------
async def wait_accepted(
    sandbox: Sandbox, task: AssignedTask, container: ContainerState, port: int
) -> OSError | None:
    """Connect to a web server, and wait until its process takes the connection. Return the error, if any.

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
        return ProbeResult(
            error=check_exec_result(result), is_answered=result.exit_code not in _COMMAND_NOT_RUN
        )
    try:
        if await_accept and not probe.path and probe.port in task.route_ports:
            await wait_accepted(sandbox, task, container, probe.port)
        response = await sandbox.probe(task, container, probe.port, build_probe_request(probe))
    except OSError as error:
        # A closed port is the only way to say "no" to a TCP probe.
        is_answered = not probe.path and isinstance(error, ConnectionRefusedError)
        return ProbeResult(error=format_connect_error(probe, error), is_answered=is_answered)
    is_answered = not probe.path or _STATUS_LINE.match(response) is not None
    suggest_host = not check.host and check in (task.readiness, task.trial_check)
    return ProbeResult(
        error=check_http_response(probe, response, suggest_host=suggest_host), is_answered=is_answered
    )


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

    def mark_unready(self, err: str) -> None:
        """Make the task unready for another reason than its probe, and resume the frequent probes."""
        self.state = ReadinessState(ready=False, err=err)
        self._next_probe_at = 0.0

    def change_check(self, check: Readiness | None, status: TaskStatus) -> None:
        """Start over with another check. A task that has failed its trial gets no further retries."""
        trial, failures = status.trial, 0
        if trial is not None and trial.check == check and trial.error:
            failures = trial.check.retries or DEFAULT_FAILURE_THRESHOLD
        self.state = ReadinessState(
            ready=status.ready and status.state is TaskState.RUNNING, failures=failures
        )
        self._next_probe_at = 0.0

    async def probe(
        self,
        task: AssignedTask,
        readiness: Readiness,
        container: ContainerState,
        *,
        explain_closed_ports: Callable[[], Awaitable[str]],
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
        error = await self._probe_with_timeout(
            task, readiness, container, wait_stop_requested=wait_stop_requested
        )
        if error is None:
            return None
        if not error and not self.state.ready:
            error = await explain_closed_ports()
        if error and self._freeze_tracker.may_have_been_frozen(container.id, started_at):
            # The result is inconclusive, so retry soon.
            self._next_probe_at = self._clock.monotonic() + UNREADY_PROBE_INTERVAL / SECOND
            return None
        self.state = apply_probe_result(self.state, readiness, error)
        self._next_probe_at = self._clock.monotonic() + next_probe_delay(readiness, self.state)
        return self.state

    async def _probe_with_timeout(
        self,
        task: AssignedTask,
        readiness: Readiness,
        container: ContainerState,
        *,
        wait_stop_requested: Callable[[], Awaitable[None]],
    ) -> str | None:
        """Return the probe's error message, an empty string on success, or None if a stop is requested.

        Raises EngineUnavailable.
        """
        results: list[str] = []

        async def run() -> None:
            # A ready server that is merely busy must not lose its traffic.
            result = await run_probe(
                self._engine, self._sandbox, task, readiness, container, await_accept=not self.state.ready
            )
            results.append(result.error)

        if (
            await wait_first(run, lambda: self._clock.sleep(probe_timeout(readiness)), wait_stop_requested)
            == 2
        ):
            return None
        return results[0] if results else format_timeout_error(readiness)
