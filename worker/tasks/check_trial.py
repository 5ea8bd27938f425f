"""Tries out a changed readiness check on a running task, and reports whether it passes.

The result doesn't affect the task's traffic. The leader decides when the check takes effect; see
`manager.queries.availability.readiness_checks`. The trial runs beside the task's reconcile loop, so that a
new check that hangs cannot delay the one in effect.
"""

from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.reports import TrialResult
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.states import TaskState
from worker.interfaces import ContainerState, EngineUnavailable
from worker.tasks.context import RunnerContext
from worker.tasks.readiness import (
    ERROR_PREFIX,
    ReadinessState,
    format_timeout_error,
    next_probe_delay,
    probe_timeout,
    run_readiness_probe,
)
from worker.tasks.recorder import TaskRecorder

TRIAL_PERIOD = 15.0
"""Seconds for which a ready task must fail the new check before that is reported."""


class CheckTrial:
    """Runs the trial check of one task while `run` is active."""

    def __init__(self, recorder: TaskRecorder, context: RunnerContext) -> None:
        self._recorder = recorder
        self._context = context
        self._container: ContainerState | None = None
        self._check = WatchedValue[Readiness | None](None)

    def observe(self, container: ContainerState | None) -> None:
        """Start, change or stop the trial. `container` is None until its networks are set up."""
        check, result = self._recorder.task.trial_check, self._recorder.record.status.trial
        if result is not None and result.check != check:
            self._recorder.report_trial(None)
        self._container = container
        if not self._is_running or container is None or not container.running:
            check = None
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
        if check is not None:
            await wait_first(lambda: self._check.wait_change(revision), lambda: self._repeat(check))
        await self._check.wait_change(revision)

    async def _repeat(self, check: Readiness) -> None:
        """Run the check until it passes."""
        clock, recorder = self._context.clock, self._recorder
        failing_since = clock.monotonic()
        while True:
            error = await self._probe(check)
            if not self._is_running or check != self._check.value:
                return
            if error == "":
                recorder.report_trial(TrialResult(check=check))
                return
            # Only the first error is reported, because each new text is a Raft write.
            is_reported = recorder.record.status.trial is not None
            if error is None or not recorder.record.status.may_get_traffic:
                failing_since = clock.monotonic()
            elif not is_reported and clock.monotonic() - failing_since >= TRIAL_PERIOD:
                recorder.report_trial(TrialResult(check=check, error=error.removeprefix(ERROR_PREFIX)))
            await clock.sleep(next_probe_delay(check, ReadinessState(ready=is_reported)))

    async def _probe(self, check: Readiness) -> str | None:
        """Return the error, "" on success, or None after an engine outage or a volume snapshot."""
        context, container, task = self._context, self._container, self._recorder.task
        if container is None:
            return None
        started_at = context.clock.wall()
        try:
            async with context.clock.timeout(probe_timeout(check)):
                result = await run_readiness_probe(context.engine, context.sandbox, task, check, container)
            error = result.error
        except EngineUnavailable:
            return None
        except TimeoutError:
            error = format_timeout_error(check)
        if error and context.standstills.may_have_been_frozen(container.id, started_at):
            return None
        return error
