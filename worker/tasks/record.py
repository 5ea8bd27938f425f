"""The node's persistent record of a task, from which a restarted daemon resumes.

No I/O; `journal` stores the records. States only move forward, which `TaskRecord.advance` enforces.
"""

import enum

from msgspec import field
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.ids import Id
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.services.exit_reasons import (
    ENDED_BY_ITSELF,
    ENDED_BY_SIGNAL,
    ENDED_OUT_OF_MEMORY,
    ENDED_UNSTARTED,
    SIGNAL_EXIT_CODES,
)
from shoal_common.api.specs import PortConfig
from shoal_common.api.states import InvalidTransition, TaskState
from shoal_common.api.storage.volumes import TASK_RECORD_LOST
from shoal_common.api.values import Value
from worker.interfaces import ContainerState, Process
from worker.tasks.actions import Report
from worker.tasks.status_messages import ended_out_of_memory


class StopStage(enum.IntEnum):
    """Progress of a graceful shutdown. Only moves forward."""

    NOT_STARTED = 0
    DEREGISTERED = 1
    PROPAGATED = 2
    DRAINED = 3


class TaskRecord(Value, frozen=True, kw_only=True):
    """Node-local state of a task."""

    task_id: Id
    status: TaskStatus = TaskStatus()
    """The last reported status."""
    pulled: bool = False
    image: str = ""
    """The engine's image ID, if the engine cannot resolve the reference in the spec."""
    container_id: str = ""
    start_requested: bool = field(default=False, name="StartAsked")
    """Set before the start request is sent to the engine.

    A container that is running without this flag was started externally.
    """
    started_at: str = ""
    """Start time reported by the engine. A different value means an external restart."""
    process: Process | None = None
    """The container's main process, whose exit the kernel reports."""
    stop_stage: StopStage = field(default=StopStage.NOT_STARTED, name="Winding")
    final_status: TaskStatus | None = field(default=None, name="Ending")
    """The terminal status to report once the container has stopped."""
    end_cause: str = ""
    """Who stopped the container, or has begun to, unless the managers asked for it."""
    running_since: int = 0
    """Wall-clock time of the first RUNNING report."""
    has_post_started: bool = False
    """Whether the post-start hooks have succeeded."""
    has_pre_stopped: bool = False
    """Whether the pre-stop hooks have finished."""
    keeps_volumes: bool = False
    """Whether the anonymous volumes belong to the replica and outlive the container."""
    cleaned: bool = False
    removed: bool = False
    preserved: bool = field(default=False, name="Kept")
    """Whether the container is preserved until a user removes it.

    Set if the task is unknown to a recovered cluster, or belongs to a previous node identity of this host.
    """

    @property
    def state(self) -> TaskState:
        return self.status.state

    def advance(self, status: TaskStatus) -> TaskRecord:
        """Return a copy with the new status. Raises InvalidTransition if the state would move backward."""
        if status.state < self.state:
            raise InvalidTransition(
                f"invalid state transition for task {self.task_id}: {self.state.api_name} to "
                f"{status.state.api_name}"
            )
        ending = None if status.state.is_terminal else self.final_status
        has_started = self.state < TaskState.RUNNING and status.state is TaskState.RUNNING
        running_since = status.timestamp if has_started else self.running_since
        return replace(self, status=status, final_status=ending, running_since=running_since)


# -- missing and stale records -------------------------------------------------------------------------------
def build_initial_record(task: AssignedTask, container: ContainerState | None, *, now: int) -> TaskRecord:
    """Build the record for a task that has none on this node.

    Either the task is new, or the journal was lost and the state is inferred from the assignment and the
    container. A task that may already have started is never run again.
    """
    status = TaskStatus(state=task.state, timestamp=now)
    if task.state.is_terminal:
        terminal = TaskRecord(task_id=task.id, status=status)
        if container is None:
            return terminal
        # Keep the container ID so that its logs remain readable.
        return replace(terminal, container_id=container.id, start_requested=not container.created_only)
    if container is not None:
        # Readiness is probed again. Until then, the managers keep the last reported status.
        unready = TaskRecord(task_id=task.id, status=replace(status, ready=False), pulled=True)
        return adopt_container(unready, container)
    if task.state >= TaskState.STARTING:
        lost = TaskStatus(state=TaskState.FAILED, timestamp=now, message="started", err=TASK_RECORD_LOST)
        return TaskRecord(task_id=task.id, status=lost)
    return TaskRecord(task_id=task.id, status=TaskStatus(state=TaskState.ASSIGNED, timestamp=now))


def merge_terminal_state(record: TaskRecord, task: AssignedTask, *, now: int) -> TaskRecord:
    """Apply a terminal state that the managers have but the record lacks.

    This happens if the journal's tail was lost or the managers marked the node as down.
    """
    if not task.state.is_terminal or record.state.is_terminal:
        return record
    return record.advance(TaskStatus(state=task.state, timestamp=now, message=record.status.message))


def adopt_container(record: TaskRecord, container: ContainerState) -> TaskRecord:
    """Update the record with a container found by label after a restart.

    The start is attributed to this node, because the daemon may have crashed just after requesting it.
    """
    if container.created_only:
        return replace(record, container_id=container.id, pulled=True)
    if record.state.is_terminal:
        return replace(record, container_id=container.id)
    status = record.status
    if status.state < TaskState.STARTING:
        status = replace(status, state=TaskState.STARTING, message="starting")
    started_at = record.started_at or container.started_at
    return replace(
        record,
        container_id=container.id,
        pulled=True,
        start_requested=True,
        started_at=started_at,
        status=status,
    )


# -- status reports ------------------------------------------------------------------------------------------
def build_task_status(
    report: Report, record: TaskRecord, container: ContainerState | None, *, now: int
) -> TaskStatus:
    """Build a task status from a report, the previous status and the container state."""
    container_status = None
    if record.container_id:
        pid = container.pid if container is not None and container.running else 0
        container_status = ContainerStatus(
            container_id=record.container_id,
            pid=pid,
            exit_code=report.exit_code,
            image_id=container.image_id
            if container is not None and report.state >= TaskState.RUNNING
            else "",
        )
    ports: tuple[PortConfig, ...] = ()
    if container is not None and report.state is TaskState.RUNNING:
        ports = container.ports
    is_unchanged = report.state is record.state is TaskState.RUNNING and report.ready == record.status.ready
    return TaskStatus(
        state=report.state,
        timestamp=(record.status.timestamp or now) if is_unchanged else now,
        message=report.message,
        err=report.err,
        container=container_status,
        ports=ports,
        ready=report.ready,
        standby=report.standby,
        rejected=report.is_node_fault,
        end_cause=_get_end_cause(report, record, container),
        uptime=_measure_uptime(record, now) if report.state.is_terminal else None,
        files_version=record.status.files_version,
        files_error=record.status.files_error,
        warning=record.status.warning,
        fence_timeout=record.status.fence_timeout,
        new_volumes=record.status.new_volumes,
        oom_kills=record.status.oom_kills,
        shares=record.status.shares,
        opaque_mounts=record.status.opaque_mounts,
        filled_mounts=record.status.filled_mounts,
        anonymous_volumes=record.status.anonymous_volumes,
        anonymous_targets=record.status.anonymous_targets
        if container is None
        else container.anonymous_targets,
        port_mismatch=None if report.state.is_terminal else record.status.port_mismatch,
        trial=None if report.state.is_terminal else record.status.trial,
        open_ports=record.status.open_ports,
        internal_ports=record.status.internal_ports,
        primary=record.status.primary and not report.state.is_terminal,
        replica=record.status.replica and not report.state.is_terminal,
        primary_error="" if report.state.is_terminal else record.status.primary_error,
        demoted_at=now if record.status.primary and report.state.is_terminal else record.status.demoted_at,
    )


def _get_end_cause(report: Report, record: TaskRecord, container: ContainerState | None) -> str:
    """Return why a task ended. Without evidence of an outside cause, it ended by itself."""
    if report.state not in (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED):
        return ""
    if cause := report.end_cause or record.end_cause:
        return cause
    if report.state is TaskState.REJECTED:
        return ENDED_UNSTARTED
    if report.state is TaskState.FAILED and container is not None:
        if ended_out_of_memory(container, record.status):
            return ENDED_OUT_OF_MEMORY
        is_unexplained = record.final_status is None and not container.reports_signals
        if is_unexplained and report.exit_code in SIGNAL_EXIT_CODES:
            return ENDED_BY_SIGNAL
    return ENDED_BY_ITSELF


def _measure_uptime(record: TaskRecord, now: int) -> int | None:
    if record.state.is_terminal:
        return record.status.uptime
    if record.state < TaskState.RUNNING:
        return 0
    return max(0, now - record.running_since) if record.running_since else None
