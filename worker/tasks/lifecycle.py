"""Task state machine: selects the next action for a task (pipeline step 8, run). No I/O.

The runner executes one action, inspects the container again, and calls `next_action` again. The usual
sequence is (see docs/design/task-execution.md#worker for a diagram):

    accept -> pull -> create -> (desired RUNNING) start -> attach -> post-start -> running
    running -> deregister -> propagate -> drain -> pre-stop -> stop -> clean up

The decision depends only on the assignment, the node's task record and the observed container state, so a
daemon killed at any point resumes where it left off. States only move forward, which `TaskRecord.advance`
enforces.
"""

import msgspec

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.services.exit_reasons import (
    ENDED_BY_ENGINE,
    ENDED_BY_NODE,
    ENDED_BY_OPERATOR,
    ENDED_BY_RESTART,
    ENDED_UNKNOWN,
    HOST_SHUTDOWN,
    MAIN_TASK_EXITED,
    NODE_DISCONNECTED,
    SIGKILL_EXIT_CODE,
    SIGNAL_EXIT_CODES,
    UNHEALTHY,
)
from shoal_common.api.services.fencing import ON_DISCONNECT_STOP
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.states import TaskState
from shoal_common.api.values import Value
from worker.interfaces import ContainerState
from worker.tasks.actions import (
    Action,
    AdoptVolumes,
    Attach,
    AwaitExit,
    AwaitRestart,
    Cleanup,
    Create,
    DeleteRecord,
    Deregister,
    Drain,
    PostStart,
    PreStop,
    ProbeHealth,
    ProbeReadiness,
    Pull,
    ReloadFiles,
    RemoveContainer,
    Report,
    SetFinalState,
    Start,
    Stop,
    Wait,
    WaitForPorts,
    WaitForPropagation,
)
from worker.tasks.health import should_probe_early
from worker.tasks.record import StopStage, TaskRecord
from worker.tasks.sidecars import MainState
from worker.tasks.status_messages import (
    CONTAINER_REMOVED_ERROR,
    EARLY_PROBE_EXIT_ERROR,
    ENGINE_LOST_CONTAINER_ERROR,
    ENGINE_STOPPED_ERROR,
    EXIT_CODE_UNKNOWN_ERROR,
    EXTERNAL_RESTART_ERROR,
    EXTERNAL_START_ERROR,
    EXTERNAL_STOP_ERROR,
    PROCESS_EXITED_ERROR,
    RESULT_UNKNOWN_ERROR,
    ended_out_of_memory,
    format_exit_error,
    format_late_exit,
    format_missing_files_error,
    format_unhealthy_error,
)

_INTERRUPTED_EXIT_CODE = 255
"""Replaces the exit code of an interrupted task if it is 0 or unknown, so that no client reports success."""
_POWER_LOSS_EXIT_CODES = (255, -1, SIGKILL_EXIT_CODE)
"""Exit codes that engines record for containers found dead after a power failure."""


class Observations(Value, frozen=True, kw_only=True):
    """Volatile inputs to the state machine, which do not survive a daemon restart."""

    missing_files: tuple[str, ...] = msgspec.field(default=(), name="Missing")
    """The task's secrets and configs that this node has not received.

    They are never persisted, so all are missing immediately after a restart.
    """
    has_synced: bool = msgspec.field(default=True, name="HeardManager")
    """Whether assignments have been received since the daemon started.

    Nothing is started until then, because the journal may be stale.
    """
    is_disconnected: bool = msgspec.field(default=False, name="CutOff")
    """Whether the node has been without a leader long enough for its tasks to be rescheduled."""
    lease_expired: bool = False
    """Whether the watchdog has killed the task (see `worker.tasks.fencing`)."""
    host_shutting_down: bool = msgspec.field(default=False, name="HostStops")
    """Whether the host is shutting down, so that the task must stop before the engine does."""
    host_restarted: bool = False
    """Whether the host has rebooted since the task started."""
    attached_pid: int = 0
    """PID of the process whose networks this daemon has set up."""
    exit_code: int | None = None
    """Exit code from the `die` event, the only source if the container is removed before inspection."""
    is_exit_code_unknown: bool = msgspec.field(default=False, name="ExitUnknown")
    """Whether the process has exited but the engine has not yet reported its exit code."""
    engine_unresponsive: bool = msgspec.field(default=False, name="EngineSilent")
    """Whether the engine failed to report the exit code within the timeout."""
    is_engine_down: bool = False
    """Whether the engine is stopped or hung, and not merely slow."""
    has_pending_signal: bool = False
    """Whether the container received a stop signal whose cause is not known yet (see `engine_watch`)."""
    may_restart: bool = False
    """Whether the container got its stop signal, as in a restart, and has had no time to start again."""
    passed_early_probes: bool = False
    """Whether the early health probes have passed (see `worker.tasks.health`)."""
    has_exited_during_probe: bool = False
    """Whether the process exited during an early health probe, or just after one."""
    is_exempt_from_probes: bool = False
    """Whether such an exit has ended the early health probes of the task's version."""
    is_create_deferred: bool = False
    """Whether creating the container would mount a volume that the task's predecessor may still hold."""
    main_state: MainState = msgspec.field(default=MainState.RUNNING, name="Main")
    """State of a sidecar's main task. Other tasks use the default, which never blocks."""


# -- entry point ---------------------------------------------------------------------------------------------
def next_action(
    task: AssignedTask,
    record: TaskRecord,
    container: ContainerState | None,
    observations: Observations,
    *,
    unassigned: bool = False,
) -> Action:
    """Return the next action that moves the task toward its desired state.

    If `unassigned` is true, the task is stopped and all its resources are removed.
    """
    # Adopt volumes before reporting a terminal state: the replacement inherits only those reported by then.
    if container is not None and container.anonymous_targets and not record.keeps_volumes:
        if task.keeps_volumes:
            return AdoptVolumes()
        # Just after an upgrade, only a manager knows whether the task belongs to a Compose project.
        has_exited = record.state is TaskState.RUNNING and not container.running
        if has_exited and STACK_LABEL in task.service_labels and not observations.has_synced:
            return Wait()
    # A terminal task never runs again, whatever its desired state.
    if record.state.is_terminal:
        return _next_cleanup_action(task, record, container, unassigned=unassigned)
    has_stopped = container is None or not container.running
    if has_stopped and observations.has_pending_signal and not observations.is_exit_code_unknown:
        return Wait()  # the cause determines what the exit code means
    if unassigned or task.desired_state >= TaskState.SHUTDOWN or record.final_status is not None:
        return _next_shutdown_action(task, record, container, observations)

    # A container that has already exited falls through and is reported with its own exit code.
    reason = _get_local_stop_reason(task, observations)
    if reason and container is not None and container.running:
        return SetFinalState(state=TaskState.FAILED, err=reason, end_cause=ENDED_BY_NODE)
    # The task has not started, so wait for the condition to clear instead of failing it.
    if reason and (container is None or container.created_only):
        return Wait()

    if record.state < TaskState.STARTING:
        return _next_setup_action(task, record, container, observations)
    return _next_run_action(task, record, container, observations)


def _get_local_stop_reason(task: AssignedTask, observations: Observations) -> str:
    """Return the reason why the node must stop the task on its own initiative, or an empty string."""
    if observations.host_shutting_down:
        return HOST_SHUTDOWN
    if observations.is_disconnected and is_exclusive(task):
        return NODE_DISCONNECTED
    if observations.main_state is MainState.TERMINATED:
        return MAIN_TASK_EXITED
    return ""


def is_exclusive(task: AssignedTask) -> bool:
    """Return True if the task must stop on disconnect, so that it never overlaps with its replacement."""
    return task.on_disconnect == ON_DISCONNECT_STOP


# -- startup -------------------------------------------------------------------------------------------------
def _next_setup_action(
    task: AssignedTask, record: TaskRecord, container: ContainerState | None, observations: Observations
) -> Action:
    """Advance the task to READY, and hold it there until its desired state is RUNNING."""
    if record.state < TaskState.ACCEPTED:
        return Report(state=TaskState.ACCEPTED, message="accepted")
    if record.state < TaskState.PREPARING:
        return Report(state=TaskState.PREPARING, message="preparing")
    if container is not None and not container.created_only and not record.start_requested:
        return SetFinalState(state=TaskState.FAILED, err=EXTERNAL_START_ERROR, end_cause=ENDED_BY_OPERATOR)

    if container is None and observations.is_create_deferred and task.desired_state < TaskState.RUNNING:
        return (
            Wait() if record.state is TaskState.READY else Report(state=TaskState.READY, message="prepared")
        )
    # Recreate a container that was removed externally before it started.
    if record.state < TaskState.READY or container is None:
        return _next_create_action(record, container, observations)
    if task.desired_state < TaskState.RUNNING:
        return Wait()
    return Report(state=TaskState.STARTING, message="starting")


def _next_create_action(
    record: TaskRecord, container: ContainerState | None, observations: Observations
) -> Action:
    """Return the next action for pulling the image and creating the container."""
    if container is not None:
        return Report(state=TaskState.READY, message="prepared")
    if not observations.has_synced:
        return Wait()
    if observations.missing_files:
        # Secrets and configs are sent with the task, so any that are missing have been deleted.
        err = format_missing_files_error(observations.missing_files)
        return Report(state=TaskState.REJECTED, message=record.status.message, err=err)
    if not record.pulled:
        return Pull()
    # A sidecar joins its main container's namespaces, so that container must be running.
    return Create() if observations.main_state is MainState.RUNNING else Wait()


def _next_run_action(
    task: AssignedTask, record: TaskRecord, container: ContainerState | None, observations: Observations
) -> Action:
    """Return the next action for a STARTING or RUNNING task."""
    if observations.host_restarted and _was_killed_by_reboot(task, container, observations):
        return Report(
            state=TaskState.FAILED, message=record.status.message, err=HOST_SHUTDOWN, end_cause=ENDED_BY_NODE
        )
    if observations.lease_expired and _was_killed(task, container, observations):
        return Report(
            state=TaskState.FAILED,
            message=record.status.message,
            err=NODE_DISCONNECTED,
            exit_code=SIGKILL_EXIT_CODE,
            end_cause=ENDED_BY_NODE,
        )
    if _was_stopped_by_engine(record, container, observations) or _was_interrupted(task, record, container):
        return Report(
            state=TaskState.FAILED,
            message=record.status.message,
            err=ENGINE_STOPPED_ERROR,
            exit_code=observations.exit_code
            or (container.exit_code if container else 0)
            or _INTERRUPTED_EXIT_CODE,
            end_cause=ENDED_BY_ENGINE,
        )
    # The engine has not seen the exit yet, so its container state is stale.
    if observations.is_exit_code_unknown:
        return _next_unknown_exit_action(task, record, observations)
    if container is None and record.start_requested:
        return _build_removed_report(task, record, observations)
    if container is None:
        return _next_create_action(record, container, observations)
    if container.created_only:
        return Start() if observations.has_synced and not observations.is_engine_down else Wait()

    # A different start time means that the container was restarted externally.
    if record.started_at and container.started_at != record.started_at:
        return SetFinalState(state=TaskState.FAILED, err=EXTERNAL_RESTART_ERROR, end_cause=ENDED_BY_RESTART)
    if not container.running:
        if observations.has_exited_during_probe and _may_be_killed_by_probe(task, record, container):
            return Report(
                state=TaskState.FAILED,
                message=record.status.message,
                err=EARLY_PROBE_EXIT_ERROR,
                exit_code=container.exit_code,
                end_cause=ENDED_BY_NODE,
            )
        # A restart begins like a stop, and the difference matters if the task might not be replaced.
        may_restart = record.end_cause == ENDED_BY_OPERATOR and observations.may_restart
        return (
            AwaitRestart()
            if may_restart and _needs_exit_code(task) and not _is_one_off(task)
            else _build_exit_report(task, record, container)
        )
    if container.health == "unhealthy" and _should_fail_when_unhealthy(task, record):
        return SetFinalState(state=TaskState.FAILED, err=format_unhealthy_error(container))
    if container.is_lost:
        return SetFinalState(
            state=TaskState.FAILED, err=ENGINE_LOST_CONTAINER_ERROR, end_cause=ENDED_BY_ENGINE
        )

    # Also true after a daemon restart, which repeats the network setup.
    if container.pid != observations.attached_pid:
        return Attach(pid=container.pid)
    if record.state is TaskState.RUNNING:
        return _build_health_report(task, record, container) or _next_monitor_action(
            task, record, observations
        )
    return _next_startup_action(task, record, container, observations)


def _next_startup_action(
    task: AssignedTask, record: TaskRecord, container: ContainerState, observations: Observations
) -> Action:
    """Run the post-start hooks and wait for the first health status, then report RUNNING."""
    needs_post_start = task.post_start and not record.has_post_started
    # STARTING was first reported without a PID. Report it again, because dependent services wait for the PID.
    reported = record.status.container
    if (
        (needs_post_start or container.health == "starting")
        and container.pid
        and reported
        and not reported.pid
    ):
        return Report(state=TaskState.STARTING, message="starting")
    if needs_post_start:
        return PostStart()
    # As in Docker, a task with a health check becomes RUNNING only after the first success.
    if container.health == "starting" and not observations.passed_early_probes:
        should_probe = should_probe_early(task, container) and not observations.is_exempt_from_probes
        return ProbeHealth() if should_probe else Wait()
    if container.health == "unhealthy":
        return Report(
            state=TaskState.RUNNING, message="started", err=format_unhealthy_error(container), ready=False
        )
    return Report(state=TaskState.RUNNING, message="started", ready=_is_ready_immediately(task, container))


def _should_fail_when_unhealthy(task: AssignedTask, record: TaskRecord) -> bool:
    """Return True if a failing health check should fail the task, as it always does in a stack.

    In a Compose project, a failing check must not leave the service down, so it fails only a previously
    healthy task that is guaranteed a replacement. If the task has a readiness probe, the health check is a
    pure liveness check, as in a stack.
    """
    if not task.in_project or task.readiness is not None:
        return True
    policy = task.spec.restart_policy
    will_be_replaced = policy is None or (policy.condition != "none" and not policy.max_attempts)
    # A closed port makes the task unready before its health check fails.
    was_ready = record.status.ready or bool(record.status.open_ports)
    return will_be_replaced and record.state is TaskState.RUNNING and was_ready


def _build_health_report(task: AssignedTask, record: TaskRecord, container: ContainerState) -> Report | None:
    """Return a report if a running task has become unhealthy or has recovered, otherwise None."""
    was_unhealthy = record.status.err.startswith(UNHEALTHY)
    if container.health == "unhealthy" and not was_unhealthy:
        return Report(
            state=TaskState.RUNNING, message="not ready", err=format_unhealthy_error(container), ready=False
        )
    if container.health == "healthy" and was_unhealthy:
        if task.required_ports or record.status.open_ports:
            return Report(state=TaskState.RUNNING, message="started", ready=False)
        return Report(state=TaskState.RUNNING, message="ready")
    return None


def _is_ready_immediately(task: AssignedTask, container: ContainerState) -> bool:
    """Return True if a newly started task is ready without a readiness probe or port check.

    A passing health check replaces the wait for ports that may be unused.
    """
    if task.readiness is not None or task.required_ports:
        return False
    return bool(container.health) or not (task.listen_ports or task.inherited_ports)


def _next_monitor_action(task: AssignedTask, record: TaskRecord, observations: Observations) -> Action:
    """Return the next action for a RUNNING task: hot reload, readiness probe or port wait."""
    if has_stale_files(task, record) and observations.has_synced and not observations.missing_files:
        return ReloadFiles()
    # The worker checks the ports of ready tasks on one timer, and wakes a runner whose task closed them.
    if task.readiness is not None:
        return ProbeReadiness()
    return Wait() if record.status.ready or record.status.err.startswith(UNHEALTHY) else WaitForPorts()


# -- process exit --------------------------------------------------------------------------------------------
def _was_killed_by_reboot(
    task: AssignedTask, container: ContainerState | None, observations: Observations
) -> bool:
    """Return True if a reboot killed the task, so that its exit does not count as a failed attempt."""
    if observations.is_exit_code_unknown:
        return observations.engine_unresponsive and not _needs_exit_code(task)
    if container is None:
        return True
    return (
        not container.running and not container.created_only and container.exit_code in _POWER_LOSS_EXIT_CODES
    )


def _was_stopped_by_engine(
    record: TaskRecord, container: ContainerState | None, observations: Observations
) -> bool:
    """Return True if the process has exited because its engine stopped, so its exit code means nothing."""
    if container is not None and container.running:
        return False  # it may still write to its volumes
    return (
        record.end_cause == ENDED_BY_ENGINE
        or (container is not None and container.was_stopped_by_engine)
        # With socket activation, a stopping engine does not refuse connections but leaves them unanswered.
        or (observations.has_pending_signal and observations.engine_unresponsive)
    )


def _was_interrupted(task: AssignedTask, record: TaskRecord, container: ContainerState | None) -> bool:
    """Return True if an unobserved engine restart explains an exit: by a signal, or of a server."""
    if container is None or not container.may_be_interrupted or record.end_cause:
        return False
    if ended_out_of_memory(container, record.status):
        return False
    policy, status = task.spec.restart_policy, record.status
    runs_once = (
        policy is not None and policy.condition == "none" and not (status.open_ports or status.internal_ports)
    )
    is_server = task.desired_state is not TaskState.COMPLETE and not runs_once
    return is_server or container.exit_code in SIGNAL_EXIT_CODES


def _may_be_killed_by_probe(task: AssignedTask, record: TaskRecord, container: ContainerState) -> bool:
    """Return True if an exit during an early health probe should not count.

    Without a signal's exit code, the process may have finished its work, so only its policy can restart it.
    """
    code, policy = container.exit_code, task.spec.restart_policy
    if record.end_cause or ended_out_of_memory(container, record.status):
        return False
    if code in SIGNAL_EXIT_CODES:
        return True
    if code == 0:
        return not _needs_exit_code(task)
    return record.state is TaskState.STARTING and (policy is None or policy.condition != "none")


def _was_killed(task: AssignedTask, container: ContainerState | None, observations: Observations) -> bool:
    """Return True if the process was killed by SIGKILL, or its exit code is unknown and not needed."""
    if observations.is_exit_code_unknown:
        return observations.engine_unresponsive and not _needs_exit_code(task)
    return container is not None and not container.running and container.exit_code == SIGKILL_EXIT_CODE


def _next_unknown_exit_action(task: AssignedTask, record: TaskRecord, observations: Observations) -> Action:
    """Return the next action for a process that has exited with an unknown exit code.

    Stop traffic first, then wait for the engine. After a timeout, fail the task so that it is replaced,
    unless replacement depends on the exit code. In that case, keep waiting. A server is not expected to
    finish, so it waits for a slow engine, but not for one that is down.
    """
    can_move = observations.is_engine_down and _is_restartable_server(task, record)
    must_wait = observations.engine_unresponsive and _needs_exit_code(task) and not can_move
    has_traffic = record.status.may_get_traffic and can_receive_traffic(task)
    err = EXIT_CODE_UNKNOWN_ERROR if observations.engine_unresponsive else PROCESS_EXITED_ERROR
    if record.state is TaskState.RUNNING and record.status.err != err and (must_wait or has_traffic):
        return Report(state=TaskState.RUNNING, message=record.status.message, err=err, ready=False)
    if must_wait or not observations.engine_unresponsive:
        return AwaitExit()
    return Report(
        state=TaskState.FAILED, message=record.status.message, err=EXIT_CODE_UNKNOWN_ERROR, is_node_fault=True
    )


def _is_restartable_server(task: AssignedTask, record: TaskRecord) -> bool:
    """Return True if the task has served a port, is not a job, and is replaced after a failure."""
    policy = task.spec.restart_policy
    is_restarted = policy is None or policy.condition != "none"
    return bool(record.status.open_ports) and task.desired_state is not TaskState.COMPLETE and is_restarted


def _is_one_off(task: AssignedTask) -> bool:
    """Return True for a user's command, whose client forwards signals and expects the real exit code."""
    return RUN_OF in task.service_labels


def _needs_exit_code(task: AssignedTask) -> bool:
    """Return True if the exit code determines whether the task is restarted."""
    if task.desired_state is TaskState.COMPLETE:
        return True
    policy = task.spec.restart_policy
    # The `any` condition restarts the task even after a success.
    return policy is not None and policy.condition not in ("", "any")


def _build_removed_report(task: AssignedTask, record: TaskRecord, observations: Observations) -> Report:
    """Return the terminal report for a task whose container was removed.

    An exit code from an event means that the process exited before the removal. SIGKILL is the exception,
    because a forced removal sends it.
    """
    code = observations.exit_code or 0
    if observations.exit_code is None or code == SIGKILL_EXIT_CODE:
        message = record.status.message
        return Report(
            state=TaskState.FAILED,
            message=message,
            err=CONTAINER_REMOVED_ERROR,
            exit_code=code,
            end_cause=ENDED_BY_OPERATOR,
        )
    return _build_exit_report(task, record, ContainerState(id=record.container_id, exit_code=code))


def _build_exit_report(task: AssignedTask, record: TaskRecord, container: ContainerState) -> Report:
    """Return a COMPLETE or FAILED report based on the exit code."""
    code = container.exit_code
    if code == 0 and not container.error:
        is_job = task.desired_state is TaskState.COMPLETE and not _is_one_off(task)
        if is_job and record.end_cause == ENDED_BY_OPERATOR:  # it obeyed the signal, and left its work undone
            return Report(
                state=TaskState.FAILED,
                message=record.status.message,
                err=EXTERNAL_STOP_ERROR,
                exit_code=_INTERRUPTED_EXIT_CODE,
            )
        if container.may_be_interrupted and not record.end_cause:
            return Report(
                state=TaskState.FAILED,
                message=record.status.message,
                err=RESULT_UNKNOWN_ERROR,
                exit_code=_INTERRUPTED_EXIT_CODE,
                end_cause=ENDED_UNKNOWN,
            )
        return Report(state=TaskState.COMPLETE, message="finished")
    err = format_exit_error(container, record.status, task.spec.resources)
    return Report(state=TaskState.FAILED, message=record.status.message, err=err, exit_code=code)


# -- shutdown ------------------------------------------------------------------------------------------------
def _next_shutdown_action(
    task: AssignedTask, record: TaskRecord, container: ContainerState | None, observations: Observations
) -> Action:
    """Return the next graceful shutdown action: deregister, drain connections, then stop the process.

    The task stays RUNNING until the process has exited.
    """
    # The final report includes the exit code, so give the engine time to provide it.
    if observations.is_exit_code_unknown and not observations.engine_unresponsive:
        return AwaitExit()
    if container is None or not container.running:
        return _build_final_report(record, container, observations)
    # A task without connections has nothing to deregister or drain.
    if not can_receive_traffic(task) or record.state < TaskState.STARTING:
        return _next_stop_action(task, record)

    # Failed tasks skip draining, unless they are stopping for a host shutdown.
    can_drain = record.final_status is None or observations.host_shutting_down
    match record.stop_stage:
        case StopStage.NOT_STARTED:
            return Deregister()
        case StopStage.DEREGISTERED if can_drain:
            return WaitForPropagation()
        case StopStage.PROPAGATED:
            # A primary's pre-stop hook may switch over. Until then, clients have nowhere to reconnect to.
            action = _next_stop_action(task, record)
            return action if record.status.primary and isinstance(action, PreStop) else Drain()
        case _:
            return _next_stop_action(task, record)


def _build_final_report(
    record: TaskRecord, container: ContainerState | None, observations: Observations
) -> Report:
    """Return the terminal report for a stopping task whose container has exited or been removed."""
    code = observations.exit_code or 0
    if container is not None:
        code = container.exit_code
    final_status = record.final_status
    if final_status is None:
        return Report(state=TaskState.SHUTDOWN, message="shutdown", exit_code=code)
    return Report(
        state=final_status.state, message=final_status.message, err=final_status.err, exit_code=code
    )


def _next_stop_action(task: AssignedTask, record: TaskRecord) -> PreStop | Stop:
    """Return PreStop if the pre-stop hooks have yet to run, otherwise Stop."""
    if task.pre_stop and record.state is TaskState.RUNNING and not record.has_pre_stopped:
        return PreStop(timeout=stop_grace_period(task))
    return _build_stop_action(task)


def _build_stop_action(task: AssignedTask) -> Stop:
    return Stop(grace=stop_grace_period(task), signal=task.spec.container.stop_signal)


def stop_grace_period(task: AssignedTask) -> int:
    """Return the time between the stop signal and SIGKILL, in nanoseconds."""
    return task.spec.container.grace


def _next_cleanup_action(
    task: AssignedTask, record: TaskRecord, container: ContainerState | None, *, unassigned: bool
) -> Action:
    """Return the next action for a terminal task.

    The container holds the logs, so it is kept until the managers remove the task.
    """
    if record.preserved and record.cleaned and container is not None:
        return Wait()  # a user may start a preserved container to inspect its data
    if container is not None and container.running:
        return _build_stop_action(task)  # restarted externally
    if not record.cleaned:
        return Cleanup()

    # The engine has recovered, so report the exit code that was previously unknown.
    if record.status.err == EXIT_CODE_UNKNOWN_ERROR and container is not None:
        err = format_late_exit(container, record.status, task.spec.resources)
        message, code = record.status.message, container.exit_code
        return Report(state=record.state, message=message, err=err, exit_code=code)

    if not record.removed and (unassigned or task.desired_state >= TaskState.REMOVE):
        return RemoveContainer()
    return DeleteRecord() if unassigned else Wait()


# -- task predicates -----------------------------------------------------------------------------------------
def has_stale_files(task: AssignedTask, record: TaskRecord) -> bool:
    """Return True if the task has not yet loaded its assigned version of secrets and configs."""
    return task.files_version not in (0, record.status.files_version)


def can_receive_traffic(task: AssignedTask) -> bool:
    """Return True if the task has a network or port, and so may have connections to drain."""
    return bool(task.attachments or task.host_ports or task.has_ingress_ports)
