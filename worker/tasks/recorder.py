"""Persists a task's record and reports status changes.

Each change is journaled before it is sent to the managers, so that a restarted daemon can resume from it.
"""

import logging
from math import inf

from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.network.port_mismatch import PortMismatch
from shoal_common.api.reports import MountWait, Standby, TaskStatus, TrialResult
from shoal_common.api.services.exit_reasons import ENDED_UNSTARTED
from shoal_common.api.services.roles import PRIMARY, REPLICA
from shoal_common.api.states import TaskState
from shoal_common.api.storage.volumes import TASK_ENDED_BEFORE_RECOVERY
from worker.interfaces import ContainerState
from worker.tasks.actions import Report
from worker.tasks.context import RunnerContext
from worker.tasks.record import TaskRecord, build_task_status, merge_terminal_state
from worker.tasks.status_messages import add_memory_kills

OOM_REPORT_INTERVAL = 60.0
_log = logging.getLogger(__name__)


class TaskRecorder:
    """Holds one task's record, journals changes to it and reports them."""

    def __init__(self, task: AssignedTask, record: TaskRecord, context: RunnerContext) -> None:
        self.task = task
        self.record = record
        self.unassigned = False
        """True once the task is unassigned from this node, which suppresses status reports."""
        self._context = context
        self._next_oom_report_at = -inf

    def initialize(self) -> None:
        """Journal the initial record, and report its status unless the task is new."""
        self._context.journal.put_record(self.record)
        self.resend_status()

    def resend_status(self) -> None:
        """Resend the current status, because the managers' copy may be stale after a recovery."""
        has_ended = self.task.desired_state >= TaskState.SHUTDOWN and self.record.state.is_terminal
        if has_ended and self.task.pinned_volumes and not self._context.has_synced():
            return  # a recovered cluster would take it for a new exit, and start a successor on old data
        if self.record.state > TaskState.ASSIGNED:
            self._context.reporter.report(self.task.id, self.record.status)

    def update(self, task: AssignedTask) -> None:
        """Apply an updated assignment, including any terminal state that the record lacks.

        A cluster recovery can reassign a task that is already stopping because an earlier recovery lacked it.
        That task fails.
        """
        self.task = task
        if self.unassigned:
            self.unassigned = False
            if not self.record.state.is_terminal:
                self.set_final_state(TaskState.FAILED, TASK_ENDED_BEFORE_RECOVERY)
        record = merge_terminal_state(self.record, task, now=self._context.clock.wall())
        if record is not self.record:
            self.save(record)

    def save(self, record: TaskRecord) -> None:
        """Journal an updated record without reporting it."""
        self.record = record
        self._context.journal.put_record(record)

    def report(self, report: Report, container: ContainerState | None = None) -> None:
        """Journal and report a new status."""
        is_waiting = report.state is TaskState.RUNNING and not (report.ready or report.err)
        if is_waiting and self.task.readiness is None:
            report = replace(report, standby=Standby())
        status = build_task_status(report, self.record, container, now=self._context.clock.wall())
        self.save(self.record.advance(status))
        if line := self._context.failure_log.format_if_due(
            self.task, status, now=self._context.clock.monotonic()
        ):
            _log.warning("%s", line)
        if not self.unassigned:
            self._context.reporter.report(self.task.id, status)

    def report_unready(self, err: str, standby: Standby | None) -> None:
        """Report why a started task is not ready, if that has changed."""
        previous = self.record.status
        status = replace(previous, err=self.with_memory_kills(err), standby=standby)
        if previous.state is TaskState.RUNNING and previous.ready:
            status = replace(status, ready=False, timestamp=self._context.clock.wall())
        if status != previous:
            self.save(self.record.advance(status))
            self._context.reporter.report(self.task.id, status)

    def with_memory_kills(self, err: str) -> str:
        """Return an unready task's error, and mention it if the kernel has killed any of its processes."""
        process = self.record.process
        if process is None or not self._context.has_oom_kills(process.pid, self.record.container_id):
            return err
        return add_memory_kills(err, self.task)

    def report_oom_kills(self, count: int) -> None:
        """Report a new total of killed processes. Each report is a Raft write, so they are spaced out."""
        now = self._context.clock.monotonic()
        is_new = self.record.state is TaskState.RUNNING and count > self.record.status.oom_kills
        if is_new and now >= self._next_oom_report_at and not self.unassigned:
            self._next_oom_report_at = now + OOM_REPORT_INTERVAL
            self.save(self.record.advance(replace(self.record.status, oom_kills=count)))
            self._context.reporter.report(self.task.id, self.record.status)

    def report_files_version(self, version: int, error: str) -> None:
        """Report the version of secrets and configs that the task has loaded, and any reload error."""
        status = replace(self.record.status, files_version=version, files_error=error)
        self.save(self.record.advance(status))
        self._context.reporter.report(self.task.id, status)

    def report_fence_timeout(self, timeout: int) -> None:
        """Report how long the task may run without leader contact, or 0 for no limit."""
        self.save(self.record.advance(replace(self.record.status, fence_timeout=timeout)))
        if not self.unassigned:
            self._context.reporter.report(self.task.id, self.record.status)

    def report_ports(self, mismatch: PortMismatch | None, open_ports: tuple[int, ...]) -> None:
        """Report the result of a port check if it has changed."""
        status = replace(self.record.status, port_mismatch=mismatch, open_ports=open_ports)
        if status != self.record.status:
            self.save(self.record.advance(status))
            self._context.reporter.report(self.task.id, status)

    def report_internal_ports(self, ports: tuple[int, ...]) -> None:
        """Report the open internal ports if they have changed."""
        if ports != self.record.status.internal_ports:
            self.save(self.record.advance(replace(self.record.status, internal_ports=ports)))
            self._context.reporter.report(self.task.id, self.record.status)

    def report_mount_wait(self, wait: MountWait | None) -> None:
        """Report the storage that the task is waiting for, if that has changed."""
        if wait == self.record.status.mount_wait:
            return
        status = replace(self.record.status, mount_wait=wait, err="" if wait is None else wait.message)
        self.save(self.record.advance(status))
        if not self.unassigned:
            self._context.reporter.report(self.task.id, status)

    def report_share(self, source: str, mount_point: str, *, is_opaque: bool = False) -> None:
        """Report the shared filesystem that has one of the task's mounts, or that none does."""
        shares = {**self.record.status.shares, source: mount_point}
        opaque = {*self.record.status.opaque_mounts, source} - (set() if is_opaque else {source})
        status = replace(
            self.record.status,
            shares={key: point for key, point in shares.items() if point},
            opaque_mounts=tuple(sorted(opaque)),
        )
        if status != self.record.status:
            self.save(self.record.advance(status))
            if not self.unassigned:
                self._context.reporter.report(self.task.id, status)

    def report_filled_mounts(self, sources: tuple[str, ...]) -> None:
        """Report the watched directories that have files, if they have changed."""
        if sources != self.record.status.filled_mounts:
            self.save(self.record.advance(replace(self.record.status, filled_mounts=sources)))
            if not self.unassigned:
                self._context.reporter.report(self.task.id, self.record.status)

    def record_warning(self, warning: str) -> None:
        """Add a warning to the task's next report, unless it already has one."""
        if not self.record.status.warning:
            self.save(self.record.advance(replace(self.record.status, warning=warning)))

    def report_trial(self, result: TrialResult | None) -> None:
        """Report the result of the trial check, or that there is none."""
        self.save(self.record.advance(replace(self.record.status, trial=result)))
        if not self.unassigned:
            self._context.reporter.report(self.task.id, self.record.status)

    def report_role(self, role: str, error: str) -> None:
        """Report the result of the primary check."""
        status = replace(
            self.record.status, primary=role == PRIMARY, replica=role == REPLICA, primary_error=error
        )
        if self.record.status.primary and not status.primary:
            status = replace(status, demoted_at=self._context.clock.wall())
        self.save(self.record.advance(status))
        if not self.unassigned:
            self._context.reporter.report(self.task.id, status)

    def report_terminal(self, state: TaskState, err: str, *, is_node_fault: bool = False) -> None:
        """Report a terminal state that no exit of the process caused."""
        record = self.record
        cause = "" if record.started_at or record.state >= TaskState.RUNNING else ENDED_UNSTARTED
        message = record.status.message
        self.report(
            Report(state=state, message=message, err=err, is_node_fault=is_node_fault, end_cause=cause)
        )

    def set_final_state(self, state: TaskState, err: str, end_cause: str = "") -> None:
        """Record the terminal state to report once the container has stopped."""
        status = TaskStatus(state=state, message=self.record.status.message, err=err)
        self.save(replace(self.record, final_status=status, end_cause=end_cause or self.record.end_cause))

    def reject(self, err: str) -> None:
        """Report the task as REJECTED."""
        self.report_terminal(TaskState.REJECTED, err)

    def delete(self) -> None:
        """Delete the record from the journal and the status reporter."""
        self._context.journal.delete_task(self.task.id)
        self._context.reporter.forget(self.task.id)
