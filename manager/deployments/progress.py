"""A service's progress toward its current spec. Pure.

The deployment controller, the status API and every command that waits share this assessment. It describes one
snapshot, so a task that is about to crash still counts as healthy. `outcome.py` adds the rules that depend on
time.
"""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from manager.data.file_deliveries import is_awaiting_files, iter_tree_mounts
from manager.deployments.assessment import FAILED_STATES, Replica, assess_replicas, is_own_failure
from manager.deployments.unopened_ports import find_unopened_ports
from manager.deployments.visits import explain_failed_visits
from manager.jobs.states import get_active_run, get_effective_mode
from manager.orchestrator import dry_run
from manager.orchestrator.releases.new_checks import prepare_rollback
from manager.orchestrator.releases.rollback import can_roll_back
from manager.orchestrator.volatile_state import QUICK_FAILURE_WINDOW
from manager.queries.availability.disruption import describe_decision
from manager.queries.availability.readiness_checks import find_trial_failure, get_trial_result, has_trial
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.dependencies import (
    count_completions,
    creation_order,
    get_pre_start_job,
    get_wait_reason,
)
from manager.queries.lifecycle.downgrades import explain_conversion
from manager.queries.lifecycle.drift import is_task_unschedulable
from manager.queries.lifecycle.peer_discovery import explain_discovery_deadlock, has_unhealthy_task
from manager.queries.lifecycle.policies import (
    CRASH_LOOP_THRESHOLD,
    is_checking_errors,
    is_paused,
    is_updating,
)
from manager.queries.lifecycle.sidecar_slots import explain_missing_sidecar_tasks
from manager.queries.lifecycle.working_version import PROBATION_PERIOD, describe_exit
from manager.queries.nodes.messages import Message
from manager.queries.services.first_health_check import describe_health_wait
from manager.queries.services.rollback_decisions import get_hold, get_undone_decision
from manager.queries.services.secret_versions import with_latest_versions
from manager.queries.services.stopped import is_stopped
from manager.releases.scope import is_repeating_late_failure
from manager.store.sidecars import is_orphaned_sidecar
from manager.store.snapshot import Snapshot
from manager.web.reachability import explain_unreachable
from manager.web.version_rules import is_access_deferred
from shoal_common.api.ids import Id
from shoal_common.api.network.port_mismatch import FIRST_PORT_TIMEOUT, format_port_list
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.exit_reasons import format_task_error
from shoal_common.api.services.progress import STABILITY_PERIOD_AFTER_FAILURE, ProgressCode, ProgressState
from shoal_common.api.services.schedules import RunState
from shoal_common.api.specs import STACK_LABEL, Mode
from shoal_common.api.stacks.deployments import VISIT_FAILED
from shoal_common.api.states import TaskState, UpdateState
from shoal_common.api.update_codes import UpdateCode, get_update_failure
from shoal_common.text.humanize import format_count

_JOB_MODES = (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB)
_GLOBAL_MODES = (Mode.GLOBAL, Mode.GLOBAL_JOB)


class ServiceProgress(Struct, frozen=True, kw_only=True, gc=False):
    name: str
    id: Id = ""
    state: ProgressState = ProgressState.PROGRESSING
    desired: int = 0
    """Number of replicas, or of completions for a job."""
    updated: int = 0
    """Number of replicas that have a task with the current spec."""
    healthy: int = 0
    """Number of updated replicas that are ready, or that have completed and will not be restarted."""
    ready: int = 0
    completed: int = 0
    """These two are the counts of the `Assessment`."""
    code: str = ""
    message: str = ""
    task_id: Id = ""
    """The task that caused the failure or the delay, if known."""
    steps: int = 0
    """Grows when a replica is updated or becomes healthy, and when a pre-start hook starts or completes."""
    min_uptime: float = 0.0
    """Seconds that the tasks must stay healthy to show that they have recovered from crashes."""
    is_down: bool = False
    """True if the service should be serving, but no task of any version is ready."""
    old_serving: int = 0
    """Number of ready tasks with an earlier spec."""
    has_reserve: bool = False
    is_rolled_back: bool = False
    """True if the service failed by being rolled back. The counts then describe the rollback."""
    is_idle: bool = False
    """True for a job between runs."""
    main_service: str = ""
    """For a sidecar, the name of its main service."""
    skipped: int = 0
    """Number of nodes that a global service does not fit."""
    tasks: tuple[Task, ...] = ()
    """Each replica's latest task with the current spec."""

    @property
    def is_suspended(self) -> bool:
        """True if the service waits for a user, a budget, clients or monitoring, so no deadline applies."""
        waits_for_user = self.state in (ProgressState.PAUSED, ProgressState.AWAITING_PROMOTION)
        return waits_for_user or self.code in (
            UpdateCode.DISRUPTION_BUDGET,
            ProgressCode.MONITORING_ERRORS,
            ProgressCode.AWAITING_CLIENTS,
            ProgressCode.AWAITING_OLD_TASKS,
        )


def get_service_progress(
    snapshot: Snapshot,
    name: str,
    service_id: Id,
    *,
    since: int,
    follow_run: bool = False,
    slot: int = 0,
    ignore_pause: bool = False,
) -> ServiceProgress:
    """Return a service's progress in the deployment that was committed at Raft index `since`.

    Rollbacks and repeated task failures from before that index do not count against the service. With
    `follow_run`, a scheduled or on-demand job is assessed by its latest run, however that was started. With
    `slot`, only that replica of a replicated service is assessed. With `ignore_pause`, a paused update does
    not count if it has no task left to replace.
    """
    service = snapshot.services.get(service_id)
    if service is None:
        return _fail(ServiceProgress(name=name, id=service_id), ProgressCode.SERVICE_REMOVED, "removed")
    main_service = service.extensions.companion_of.partition(":")[0]
    progress = ServiceProgress(name=name, id=service_id, main_service=main_service)
    if service.job_status is not None and is_stopped(service.spec):
        idle = replace(progress, state=ProgressState.HEALTHY, message="stopped")
        return _fail(progress, UpdateCode.TASK_FAILED, "the job is stopped") if follow_run else idle
    if not follow_run and _is_idle_job(snapshot, service, since):
        message = "runs on demand" if service.runs is None or service.runs.schedule is None else "scheduled"
        return replace(progress, state=ProgressState.HEALTHY, message=message, is_idle=True)

    assessment = assess_replicas(snapshot, service)
    desired, replicas, skipped = assessment.desired, assessment.replicas, assessment.skipped
    if slot and get_effective_mode(service) is Mode.REPLICATED:
        replicas = [replica for replica in replicas if (replica.current or replica.others)[0].slot == slot]
        desired = int(bool(replicas) or slot <= desired)
    updated = [
        item for item in replicas if item.has_completed or any(task.is_desired for task in item.current)
    ]
    healthy = [replica for replica in updated if _is_healthy(snapshot, service, replica)]
    is_job = get_effective_mode(service) in _JOB_MODES
    progress = replace(
        progress,
        desired=desired,
        updated=min(len(updated), desired),
        healthy=min(len(healthy), desired),
        ready=assessment.ready,
        completed=assessment.completed,
        steps=min(len(updated), desired) + min(len(healthy), desired) + _count_hook_steps(snapshot, service),
        min_uptime=max((_get_min_uptime(snapshot, replica) for replica in healthy), default=0.0),
        is_down=desired > 0 and not (is_job or healthy or any(map(_may_be_serving, replicas))),
        has_reserve=any(
            task.is_reserve and not task.state.is_terminal for replica in replicas for task in replica.others
        ),
        old_serving=sum(task.is_desired and task.is_ready for replica in replicas for task in replica.others),
        skipped=skipped,
        tasks=tuple(replica.current[-1] for replica in replicas if replica.current),
    )
    # A new secret or config version reaches the service in a later change set, and may repair it.
    if not is_job and with_latest_versions(snapshot, service.spec, service) != service.spec:
        return replace(progress, message="waiting for new secret or config versions")
    for volume, _ in iter_tree_mounts(service.spec):
        if is_awaiting_files(snapshot.volumes.get(volume)):
            return replace(progress, message=f"waiting for the new files in volume {volume}")
    is_ignored = (
        ignore_pause
        and is_paused(service)
        and not any(task.is_desired for replica in replicas for task in replica.others)
    )
    if not is_ignored and (interrupted := _check_update_status(snapshot, service, progress, since)):
        return _add_advice(snapshot, service, interrupted)
    for replica in replicas:
        if failed := _check_replica(snapshot, service, progress, replica, since):
            return _add_advice(snapshot, service, failed)
    if follow_run and (ended := _check_run(service, progress)):
        return ended

    has_surplus = not is_job and sum(replica.is_desired for replica in replicas) > desired
    if len(healthy) < desired or has_surplus or service.canaries is not None:
        progress = add_discovery_deadlock(snapshot, _describe_pending(snapshot, service, progress, replicas))
    else:
        progress = _describe_running(
            snapshot, service, progress, _describe_healthy(service, healthy, skipped)
        )
    is_unplaced = get_effective_mode(service) in _GLOBAL_MODES and not any(item.may_fit for item in replicas)
    if is_unplaced and progress.state is not ProgressState.WAITING and not is_stopped(service.spec):
        return replace(progress, code=str(ProgressCode.NO_TASKS))
    return progress


def add_traffic_faults(snapshot: Snapshot, progress: ServiceProgress) -> ServiceProgress:
    """Return the progress for clients, to which a service isn't healthy unless its traffic is answered.

    Deployments go by the tasks, because neither fault is a reason to keep waiting for them.
    """
    if progress.state is not ProgressState.HEALTHY:
        return progress
    service, degraded = snapshot.services[progress.id], replace(progress, state=ProgressState.DEGRADED)
    if reason := explain_unreachable(snapshot, service):
        return replace(degraded, code=str(ProgressCode.UNREACHABLE), message=f"running, but {reason}")
    if reason := explain_failed_visits(snapshot, service):
        return replace(degraded, code=VISIT_FAILED, message=f"running, but {reason}")
    return progress


def _add_advice(snapshot: Snapshot, service: Service, progress: ServiceProgress) -> ServiceProgress:
    message = "; ".join(filter(None, (progress.message, explain_conversion(snapshot, service))))
    return add_discovery_deadlock(snapshot, replace(progress, message=message))


def add_discovery_deadlock(
    snapshot: Snapshot, progress: ServiceProgress, *, is_overdue: bool = False
) -> ServiceProgress:
    """Extend the message if the tasks may be waiting for each other, unless they are still starting."""
    service = snapshot.services[progress.id]
    if not (is_overdue or has_unhealthy_task(snapshot, service)):
        return progress
    deadlock = explain_discovery_deadlock(snapshot, service)
    if not deadlock or deadlock in progress.message:
        return progress
    return replace(progress, message=f"{progress.message}; {deadlock}")


def _fail(progress: ServiceProgress, code: str, message: str, task_id: Id = "") -> ServiceProgress:
    return replace(
        progress,
        state=ProgressState.FAILED,
        code=str(code),
        message=format_task_error(message),
        task_id=task_id,
    )


def _is_idle_job(snapshot: Snapshot, service: Service, since: int) -> bool:
    """Return True for a scheduled or on-demand job, unless the deployment may have started its latest run."""
    if service.runs is None:
        return False
    iteration = service.job_iteration
    if service.state_version < since or all(
        run.due or run.iteration != iteration for run in service.runs.recent
    ):
        return True
    if service.history and service.job_status and service.job_status.last_execution < service.history[0].at:
        return True  # the run began before the last change
    tasks = snapshot.tasks_of(service.id).values()
    return get_active_run(service) is None and not any(
        task.job_iteration == iteration and task.state in FAILED_STATES and task.version > since
        for task in tasks
    )


def _count_hook_steps(snapshot: Snapshot, service: Service) -> int:
    job = get_pre_start_job(snapshot, service)
    return 0 if job is None else 2 * job.job_iteration + count_completions(snapshot, job)[0]


# -- replicas ------------------------------------------------------------------------------------------------
def _may_be_serving(replica: Replica) -> bool:
    """Like `Replica.is_ready`, but include reserves, and tasks on standby that are known to respond."""
    tasks = (task for task in (*replica.current, *replica.others) if task.is_desired or task.is_reserve)
    return any(task.is_ready or task.is_partly_ready for task in tasks)


def _get_min_uptime(snapshot: Snapshot, replica: Replica) -> float:
    """Return how long a healthy replica must run, because a crash loop looks healthy between its crashes."""
    *earlier, last = replica.current
    if not earlier and not last.state.is_terminal and _restarts_after_crash(snapshot, replica):
        return STABILITY_PERIOD_AFTER_FAILURE
    if not last.quick_failures or last.state.is_terminal or (earlier and earlier[-1].never_ran):
        return 0.0
    return STABILITY_PERIOD_AFTER_FAILURE if last.quick_failures == 1 else QUICK_FAILURE_WINDOW


def _restarts_after_crash(snapshot: Snapshot, replica: Replica) -> bool:
    """Return True if a user restarted a replica that was crashing, without changing its spec."""
    old = replica.others[-1] if replica.others else None
    if old is None or not old.quick_failures or old.has_recovered:
        return False
    before, after = (snapshot.template_of(task).spec for task in (old, replica.current[-1]))
    return replace(before, force_update=after.force_update) == after


def _is_healthy(snapshot: Snapshot, service: Service, replica: Replica) -> bool:
    if replica.has_completed:
        return True
    if get_effective_mode(service) in _JOB_MODES or any(task.is_desired for task in replica.others):
        return False
    return replica.is_polling or any(
        task.is_desired
        and task.is_ready
        # A node reports a process exit immediately, but updates the state only after querying the engine.
        and not Message.PROCESS_EXITED.match(task.status.err)
        and not is_orphaned_sidecar(snapshot, task)
        for task in replica.current
    )


# -- failures ------------------------------------------------------------------------------------------------
def _check_update_status(
    snapshot: Snapshot, service: Service, progress: ServiceProgress, since: int
) -> ServiceProgress | None:
    """Return the service's progress if its update is paused or was rolled back, otherwise None."""
    status = service.update_status
    if status is None:
        return None
    failure = get_update_failure(status)
    task = snapshot.tasks.get(failure.task_id)
    has_cause = task is not None and failure.code == UpdateCode.TASK_FAILED
    held = get_hold(service)
    message = (task is not None and has_cause and describe_exit(task)) or (held or status).message
    # A rollback starts with a spec change. One that began with the deploy, or earlier, is an ordinary update.
    is_rolled_back = is_rolling_back(service) or status.state is UpdateState.ROLLBACK_COMPLETED
    began_with_last_change = bool(service.history) and service.history[0].at == status.started_at
    if is_rolled_back and began_with_last_change and service.state_version > since:
        progress = replace(progress, is_rolled_back=True)
        # The status of a completed rollback no longer names the cause.
        if not failure.code and (decision := get_undone_decision(service)) and decision.code:
            return _fail(progress, decision.code, f"update rolled back because {decision.message}")
        if not failure.code and (cause := _find_last_failure(snapshot, service, since)):
            return _fail(progress, ProgressCode.ROLLED_BACK, describe_exit(cause), cause.id)
        return _fail(progress, failure.code or ProgressCode.ROLLED_BACK, message, failure.task_id)
    if held or (is_paused(service) and failure.code):
        return _fail(progress, failure.code, message, failure.task_id)
    if is_paused(service):
        return replace(progress, state=ProgressState.PAUSED, message=status.message)
    if service.canaries is not None and service.canaries.awaiting_promotion:
        return replace(progress, state=ProgressState.AWAITING_PROMOTION, message=status.message)
    return None


def _find_last_failure(snapshot: Snapshot, service: Service, since: int) -> Task | None:
    tasks = snapshot.tasks_of(service.id).values()
    failed = (task for task in tasks if task.version > since and is_own_failure(snapshot, task))
    return max(failed, key=creation_order, default=None)


def _check_run(service: Service, progress: ServiceProgress) -> ServiceProgress | None:
    """Return a job's progress if its latest run ended without completing, for example after a timeout."""
    for run in () if service.runs is None else service.runs.recent:
        if run.iteration == service.job_iteration and run.state is RunState.FAILED:
            return _fail(progress, UpdateCode.TASK_FAILED, f"run {run.iteration} failed: {run.reason}")
    return None


def _check_replica(
    snapshot: Snapshot, service: Service, progress: ServiceProgress, replica: Replica, since: int
) -> ServiceProgress | None:
    """Return the service's progress if the replica is not going to recover, otherwise None."""
    if not replica.current or replica.has_completed:
        return None
    last = replica.current[-1]
    if last.is_desired and last.is_unhealthy:
        return _fail(progress, ProgressCode.TASK_UNHEALTHY, f"running, but {last.status.err}", last.id)
    if reason := _explain_wrong_routes(service, last):
        return _fail(progress, ProgressCode.PORT_NOT_LISTENING, f"running, but {reason}", last.id)
    # During an update, the orchestrator applies the service's failure action first.
    if is_own_failure(snapshot, last) and not replica.is_desired and not is_updating(service):
        message = f"{_name_replica(snapshot, last)} failed and will not be restarted{_format_error(last)}"
        return _fail(progress, UpdateCode.TASK_FAILED, message, last.id)
    # A job retries until it completes or exhausts its restart policy.
    if get_effective_mode(service) in _JOB_MODES or last.state is TaskState.RUNNING or not last.restarts:
        return None
    # A version that is deployed again, or whose update is resumed, gets another attempt.
    attempted_at = last.updated_at if is_own_failure(snapshot, last) else last.created_at
    if not last.is_desired or attempted_at < _get_last_change(snapshot, service) or replica.is_polling:
        return None
    failed = [task for task in replica.current if task.version > since and is_own_failure(snapshot, task)]
    # The task history may be too short to hold the failures.
    if max(len(failed), last.quick_failures) < CRASH_LOOP_THRESHOLD:
        return None
    cause = next((task for task in reversed(replica.current) if is_own_failure(snapshot, task)), last)
    if not failed and cause.state is TaskState.REJECTED and not last.state.is_terminal:
        return None  # the cause of the earlier rejections may be gone, which this attempt will show
    message = f"{_name_replica(snapshot, last)} is failing repeatedly{_format_error(cause)}"
    return _fail(progress, ProgressCode.CRASH_LOOP, message, cause.id)


def _get_last_change(snapshot: Snapshot, service: Service) -> int:
    """Return when the service's update began, or when it got new files, whichever is later."""
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    if revision is None or service.spec.name not in revision.summary.files:
        return service.update_started_at
    return max(service.update_started_at, revision.created_at)


def _explain_wrong_routes(service: Service, task: Task) -> str:
    """Return the reason if a ready task listens, but on none of the ports that its routes name.

    Changing a route replaces no task, so readiness does not cover it.
    """
    mismatch = task.status.port_mismatch
    if (
        mismatch is None
        or not (task.is_ready and task.is_desired)
        or service.extensions.readiness is not None
    ):
        return ""
    routes = () if service.extensions.web is None else service.extensions.web.routes
    ports = {route.port for route in routes if route.port}
    is_listening = mismatch.is_misconfigured or not mismatch.all_closed
    return mismatch.message if ports and is_listening and ports.issubset(mismatch.closed) else ""


def _name_replica(snapshot: Snapshot, task: Task) -> str:
    if task.slot:
        return f"replica {task.slot}"
    return f"the task on node {snapshot.hostname_of(task.node_id) or task.node_id}"


def _format_error(task: Task) -> str:
    return f": {error}" if (error := describe_exit(task)) else ""


# -- messages ------------------------------------------------------------------------------------------------
def _describe_running(
    snapshot: Snapshot, service: Service, progress: ServiceProgress, healthy_message: str
) -> ServiceProgress:
    """Assess a service whose replicas are all up to date and ready."""
    if (failure := find_trial_failure(snapshot, service)) and not prepare_rollback(snapshot, service):
        task, error = failure
        message = f"still serving, but the new readiness check fails and is not in effect: {error}"
        return _fail(progress, ProgressCode.CHECK_FAILED, message, task.id)
    if any(task.is_desired and task.is_ready and _is_on_trial(service, task) for task in progress.tasks):
        return replace(progress, healthy=0, message="waiting for the new readiness check to pass")
    if unopened := find_unopened_ports(snapshot, service):
        progress = replace(progress, healthy=0, message=unopened.message, task_id=unopened.task_id)
        if not unopened.has_failed:
            return progress
        message = f"running, but {unopened.message}"
        return _fail(progress, ProgressCode.PORT_NOT_LISTENING, message, unopened.task_id)
    if is_checking_errors(service):
        return replace(
            progress, code=str(ProgressCode.MONITORING_ERRORS), message="monitoring the HTTP error rate"
        )
    if not progress.has_reserve and is_access_deferred(snapshot, service):
        message = "waiting for the old tasks to stop, whose access rules still apply"
        return replace(progress, code=str(ProgressCode.AWAITING_OLD_TASKS), message=message)
    # Any other service is judged only after its deployment, so waiting would delay its rollback.
    if is_repeating_late_failure(snapshot, service) and can_roll_back(service):
        progress = replace(progress, min_uptime=PROBATION_PERIOD)
        healthy_message += ", but must last a minute, because this release failed before"
    return replace(progress, state=ProgressState.HEALTHY, message=healthy_message)


def _is_on_trial(service: Service, task: Task) -> bool:
    """Return True during a trial, and afterward until a task that failed the check has received it."""
    result = get_trial_result(service, task)
    return has_trial(service) or (result is not None and bool(result.error))


def _describe_pending(
    snapshot: Snapshot, service: Service, progress: ServiceProgress, replicas: Sequence[Replica]
) -> ServiceProgress:
    """Explain what the service is waiting for. Prefers an error to a task state, and that to a count."""
    if reason := get_wait_reason(snapshot, service) or explain_missing_sidecar_tasks(snapshot, service):
        return replace(progress, state=ProgressState.WAITING, message=reason)
    if (wait := dry_run.find_update_refusal(snapshot, service)) and wait.is_external:
        code, message = str(UpdateCode.DISRUPTION_BUDGET), describe_decision(wait)
        return replace(progress, state=ProgressState.WAITING, code=code, message=message)
    if clients := dry_run.find_client_wait(snapshot, service):
        return replace(progress, code=str(ProgressCode.AWAITING_CLIENTS), message=clients.message)
    pending = [
        task
        for replica in replicas
        for task in replica.current
        if task.is_desired and not task.is_ready and task.state is not TaskState.COMPLETE
    ]
    for task in pending:
        if reason := dry_run.explain_engine_wait(snapshot, task):
            return replace(progress, message=reason, task_id=task.id)
        if task.status.err:
            code = ProgressCode.NO_ELIGIBLE_NODE if is_task_unschedulable(task) else ""
            return replace(
                progress, code=str(code), message=format_task_error(task.status.err), task_id=task.id
            )
    message = pending[0].state.api_name if pending else f"{progress.healthy} out of {progress.desired} tasks"
    if pending and (ports := pending[0].awaited_ports):
        message = f"running, waiting up to {FIRST_PORT_TIMEOUT:.0f} s for {format_port_list(ports)} to open"
    elif pending and pending[0].state is TaskState.RUNNING:
        message = "running, not ready yet"
    elif pending and (health_wait := describe_health_wait(snapshot, pending[0])):
        message = f"{message}, {health_wait}"
    elif pending and pending[0].state is TaskState.READY:  # which means prepared, and not serving
        message = "waiting to restart" if pending[0].restarts else "waiting to start"
    if service.canaries is not None and service.update_status is not None:
        message = service.update_status.message
    return replace(progress, message=service.pending_reason or message)


def _describe_healthy(service: Service, healthy: Sequence[Replica], skipped: int) -> str:
    if get_effective_mode(service) in _JOB_MODES:
        return "done"
    if not healthy:
        return "stopped" if is_stopped(service.spec) else "no replicas"
    text = "running" if any(replica.is_desired for replica in healthy) else "exited"
    return f"{text} (skipped on {format_count(skipped, 'node')})" if skipped else text
