"""Runs a task's primary check and reports its role.

A check passes, answers "no", or gets no answer. The first two take effect at once. An unanswered check says
nothing about the role, so the task keeps it until several checks in a row go unanswered, and then has none.

The monitor runs beside the task's reconcile loop. A slow readiness probe therefore cannot delay it, and it
sees a switchover by a pre-stop hook while the hook is still running.
"""

import logging

from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.reports import get_reported_role
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.roles import (
    PRIMARY,
    REPLICA,
    get_check_interval,
    get_check_retries,
    get_check_timeout,
)
from shoal_common.api.states import TaskState
from shoal_common.api.values import Value
from worker.interfaces import ContainerState, EngineUnavailable
from worker.tasks.context import RunnerContext
from worker.tasks.readiness import ERROR_PREFIX, ProbeResult, run_probe
from worker.tasks.recorder import TaskRecorder

_log = logging.getLogger(__name__)


class RoleState(Value, frozen=True, kw_only=True):
    """The accumulated result of a task's primary checks."""

    role: str = ""
    unanswered: int = 0
    """Number of consecutive checks without an answer."""
    error: str = ""
    """The reason why the role is unknown."""


def apply_check_result(state: RoleState, check: Readiness, result: ProbeResult) -> RoleState:
    """Return the state after one more primary check."""
    if result.is_answered:
        return RoleState(role=REPLICA if result.error else PRIMARY)
    unanswered = state.unanswered + 1
    if unanswered < get_check_retries(check):
        return RoleState(role=state.role, unanswered=unanswered, error=state.error)
    # Keep the first error, because each new text is a Raft write.
    return RoleState(unanswered=unanswered, error=state.error or result.error.removeprefix(ERROR_PREFIX))


class RoleMonitor:
    """Runs the primary check of one task while `run` is active."""

    def __init__(self, recorder: TaskRecorder, context: RunnerContext) -> None:
        self._recorder = recorder
        self._context = context
        # Resume from the journal, so that a daemon restart does not demote the task.
        status = recorder.record.status
        self._state = RoleState(role=get_reported_role(status), error=status.primary_error)
        self._container: ContainerState | None = None
        self._check = WatchedValue[Readiness | None](None)
        """None while there is nothing to check."""

    def observe(self, container: ContainerState | None) -> None:
        """Start, change or stop the check. `container` is None until its networks are set up."""
        check = self._recorder.task.primary
        self._container = container
        if not self._is_running or container is None or not container.running:
            check = None
        elif check is None and self._state != RoleState():
            # The check was removed from the service.
            self._state = RoleState()
            self._recorder.report_role("", "")
        if check != self._check.value:
            self._check.set(check)

    @property
    def _is_running(self) -> bool:
        return self._recorder.record.state is TaskState.RUNNING

    async def run(self) -> None:
        while True:
            await self._run_until_changed()

    async def _run_until_changed(self) -> None:
        revision, check = self._check.revision, self._check.value
        if check is None:
            await self._check.wait_change(revision)
        else:
            await wait_first(lambda: self._check.wait_change(revision), lambda: self._repeat(check))

    async def _repeat(self, check: Readiness) -> None:
        clock = self._context.clock
        while True:
            due_at = clock.monotonic() + get_check_interval(check)
            result = await self._probe(check)
            if result is not None and self._is_running and check == self._check.value:
                await self._apply(check, result)
            await clock.sleep(max(0.0, due_at - clock.monotonic()))

    async def _probe(self, check: Readiness) -> ProbeResult | None:
        """Run the check. Return None if it failed because of an engine outage or a volume snapshot."""
        context, container = self._context, self._container
        if container is None:
            return None
        started_at, timeout = context.clock.wall(), get_check_timeout(check)
        try:
            async with context.clock.timeout(timeout):
                result = await run_probe(
                    context.engine, context.sandbox, self._recorder.task, check, container
                )
        except EngineUnavailable:
            return None
        except TimeoutError:
            result = ProbeResult(error=f"timed out after {timeout:g} s", is_answered=False)
        if result.error and context.standstills.may_have_been_frozen(container.id, started_at):
            return None
        return result

    async def _apply(self, check: Readiness, result: ProbeResult) -> None:
        before, task = self._state, self._recorder.task
        self._state = state = apply_check_result(before, check, result)
        if (state.role, state.error) != (before.role, before.error):
            self._recorder.report_role(state.role, state.error)
        elif not result.error and not self._recorder.unassigned:
            # Confirm the claim, so that the leader can tell it from that of a dead node.
            self._recorder.resend_status()
        # This node must not route to a demoted primary, even if it cannot reach the leader.
        try:
            await self._context.sandbox.set_demoted(task.id, demoted=state.role != PRIMARY)
        except OSError as error:
            _log.warning("task %s: failed to update its role in the data plane: %s", task.name, error)
