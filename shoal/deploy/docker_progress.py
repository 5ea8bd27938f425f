"""Progress of services on a daemon without `/shoal/progress`: Docker, and Shoal 1.0.

The rules follow the Docker CLI's, and produce the same rows as the route. They are frozen: a new rule belongs
in `manager.deployments.progress`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any

from shoal.client.connection.client import Client, get_or_none
from shoal.client.tasks import PROGRESS_STATES
from shoal.deploy.progress import Progress, Replica, Target, WaitOptions
from shoal_common.api.services.exit_reasons import (
    PROCESS_EXITED,
    UNHEALTHY,
    WAITING_FOR_SERVICE,
    format_task_error,
)
from shoal_common.api.services.progress import STABILITY_PERIOD_AFTER_FAILURE, ProgressCode, ProgressState
from shoal_common.text.humanize import format_count

TERMINAL_STATES = ("complete", "shutdown", "failed", "rejected", "remove", "orphaned")
STATE_RANK = {state: rank for rank, state in enumerate((*PROGRESS_STATES, *TERMINAL_STATES))}
DEFAULT_MONITOR = 5.0
"""Monitor period in seconds for a service without an update config. Matches the Docker CLI."""
READINESS_TIMEOUT = 600.0
"""Seconds to wait for a running task to become ready."""
_FAILED_STATES = frozenset({"failed", "rejected"})
NO_SUITABLE_NODE = "no suitable node"
MAX_REPLICA_FAILURES = 3
"""Number of failed tasks after which a replica is considered to be crash-looping."""

Task = Mapping[str, Any]
Service = Mapping[str, Any]


def fetch_progress(client: Client, targets: Sequence[Target], options: WaitOptions) -> list[Progress]:
    """Return a row for each target. Usually makes three requests in total."""
    ids = [target.id for target in targets]
    services = {service["ID"]: service for service in client.list("/services", {"id": ids})}
    tasks: dict[str, list[Task]] = {service_id: [] for service_id in services}
    for task in client.list("/tasks", {"service": [*services], "_up-to-date": ["true"]}) if services else ():
        tasks[task["ServiceID"]].append(task)
    nodes = frozenset(node["ID"] for node in client.list("/nodes") if _get_state(node) != "down")

    def fetch_row(target: Target) -> Progress:
        service = services.get(target.id)
        if service is None:
            return _fail(Progress(id=target.id), ProgressCode.SERVICE_REMOVED, "removed")
        outdated = []
        is_global = (service["Spec"].get("Mode") or {}).get("Global") is not None
        if is_global or _get_update_state(service).startswith(("rollback", "paused")):
            current = {task["ID"] for task in tasks[target.id]}
            outdated = [
                task for task in client.list("/tasks", {"service": [target.id]}) if task["ID"] not in current
            ]
        row = assess_service(
            service, tasks[target.id], nodes, outdated=outdated, target=target, options=options
        )
        # Without a task, only Shoal can tell whether one is about to be created.
        if row.state == ProgressState.PROGRESSING and row.mode.startswith("global") and not row.desired:
            explanation = get_or_none(client, f"/shoal/services/{target.id}/why")
            if explanation is not None and (row.skipped or explanation.get("Nodes")):
                return row._replace(state=ProgressState.HEALTHY, code=ProgressCode.NO_TASKS)
        return row

    return [fetch_row(target) for target in targets]


def assess_service(
    service: Service,
    tasks: Sequence[Task],
    active_nodes: frozenset[str],
    *,
    outdated: Sequence[Task],
    target: Target,
    options: WaitOptions,
) -> Progress:
    """Return a service's progress. `tasks` have its current spec, and `outdated` are its other tasks."""
    extensions, update = service.get("Shoal") or {}, service.get("UpdateStatus") or {}
    row = Progress(
        id=service["ID"],
        name=service["Spec"].get("Name", ""),
        main_service=(extensions.get("CompanionOf") or "").partition(":")[0],
        update_state=_get_update_state(service),
        update_message=update.get("Message") or "",
        has_canaries=bool(extensions.get("Canaries")),
        monitor_period=_get_monitor_period(service),
        uptime=inf if target.since is None else 0.0,
    )
    mode = service["Spec"].get("Mode") or {}
    # Only scheduled and on-demand jobs have `Runs`. A run from before the command may take a day.
    if (runs := extensions.get("Runs")) is not None:
        is_running = (runs.get("Last") or {}).get("State") == "running"
        if not options.follow_run and (not is_running or _get_job_iteration(service) == target.job_iteration):
            return row._replace(mode="replicated job", state=ProgressState.HEALTHY, runs=runs)
        mode = _to_job_mode(mode, tasks)
    row = _count_replicas(row, mode, _filter_latest_iteration(service, tasks), outdated, active_nodes)

    cause = _find_cause([*tasks, *outdated])
    # A canary pause is intentional, so check for it before treating a pause as a failure.
    canaries = extensions.get("Canaries")
    if canaries and row.update_state == ("paused" if canaries["Tried"] else "updating"):
        state = ProgressState.AWAITING_PROMOTION if canaries["Tried"] else ProgressState.PROGRESSING
        return row._replace(state=state, message=row.update_message)
    if row.update_state.endswith("paused"):
        return _fail(row, "task_failed", _get_error(cause) or row.update_message, cause)
    if _is_rolling_back(service) and not options.is_rollback and target.since is not None:
        row = row._replace(is_rolled_back=True)
        return _fail(row, ProgressCode.ROLLED_BACK, _get_error(cause) or row.update_message, cause)
    if row.state == ProgressState.HEALTHY:
        has_failed = any(_get_state(task) == "failed" for task in tasks)
        return row._replace(min_uptime=STABILITY_PERIOD_AFTER_FAILURE if has_failed else 0.0)
    if update.get("Code") == "disruption_budget":
        row = row._replace(code=update["Code"], progress_timeout=0.0)
    return _find_permanent_failure(service, row, tasks) or row


def _fail(row: Progress, code: str, message: str, task: Task | None = None) -> Progress:
    return row._replace(
        state=ProgressState.FAILED,
        code=code,
        message=format_task_error(message),
        task_id=(task or {}).get("ID", ""),
    )


def _to_job_mode(mode: Mapping[str, Any], tasks: Sequence[Task]) -> Mapping[str, Any]:
    """Return the equivalent job mode for a service with swarm-cronjob labels.

    Such a service has a regular mode, usually with 0 replicas, but each run completes like a job.
    """
    if mode.get("Replicated") is not None:
        slots = {task.get("Slot") for task in tasks}
        return {"ReplicatedJob": {"TotalCompletions": max(1, len(slots))}}
    if mode.get("Global") is not None:
        return {"GlobalJob": {}}
    return mode


def _count_replicas(
    row: Progress,
    mode: Mapping[str, Any],
    tasks: Sequence[Task],
    outdated: Sequence[Task],
    nodes: frozenset[str],
) -> Progress:
    """Select each replica's task, and compare them with the desired count. `nodes` are those that are up."""
    if (job := mode.get("ReplicatedJob")) is not None:
        total = int(job.get("TotalCompletions") or 1)
        row = row._replace(
            mode="replicated job", desired=total, max_concurrent=job.get("MaxConcurrent") or total
        )
        selected = _select_representatives(tasks, _get_slot)
    elif mode.get("GlobalJob") is not None:
        # A completed task counts even if its node has since gone down.
        by_node = _select_by_node(tasks).items()
        selected = {node: task for node, task in by_node if node in nodes or _get_state(task) == "complete"}
        row = row._replace(mode="global job", desired=len(selected))
    elif mode.get("Global") is not None:
        to_update = {_get_node_id(task) for task in outdated if task.get("DesiredState") == "running"}
        # During an update, a new task may just be waiting for the old task's resources.
        is_updating = to_update or row.update_state in ("updating", "rollback_started")
        active = {node: task for node, task in _select_by_node(tasks).items() if node in nodes}
        selected = {node: task for node, task in active.items() if is_updating or not _is_unschedulable(task)}
        desired = len((to_update & nodes).union(selected))
        row = row._replace(mode="global", desired=desired, skipped=len(active) - len(selected))
    else:
        row = row._replace(desired=int((mode.get("Replicated") or {}).get("Replicas", 1)))
        alive = [task for task in tasks if not task.get("NodeID") or task["NodeID"] in nodes]
        selected = _select_representatives(alive, _get_slot)
    return _summarize(row, [selected[key] for key in sorted(selected)])


def _summarize(row: Progress, tasks: Sequence[Task]) -> Progress:
    def is_healthy(task: Task) -> bool:
        return _get_state(task) == "complete" if row.is_job else _is_ready(task) or _is_finished(task)

    pending = [task for task in tasks if not is_healthy(task)]
    healthy = len(tasks) - len(pending)
    offset = int(row.mode == "replicated job")  # Docker numbers job slots from 0
    row = row._replace(
        healthy=healthy,
        steps=healthy,
        active=sum(map(_is_active, tasks)),
        replicas=tuple(
            Replica(_get_slot(task) + offset, _get_node_id(task), _get_state(task), _get_error(task))
            for task in tasks
        ),
    )
    if healthy == row.desired and (healthy or not row.mode.startswith("global")):
        message = "exited" if tasks and all(map(_is_finished, tasks)) else "running"
        if row.skipped:
            message += f" (skipped on {format_count(row.skipped, 'node')})"
        return row._replace(state=ProgressState.HEALTHY, message=message)
    texts = [*filter(None, map(_get_error, pending)), *map(_get_state, pending)]
    message = format_task_error(texts[0]) if texts else f"{healthy} out of {row.desired} tasks"
    is_unready = not row.is_job and any(_get_state(task) == "running" for task in pending)
    return row._replace(
        state=ProgressState.WAITING if message.startswith(WAITING_FOR_SERVICE) else ProgressState.PROGRESSING,
        code=ProgressCode.NO_ELIGIBLE_NODE if message.startswith(NO_SUITABLE_NODE) else "",
        message=message,
        progress_timeout=READINESS_TIMEOUT if is_unready else 0.0,
    )


# -- task selection ------------------------------------------------------------------------------------------
def _select_by_node(tasks: Iterable[Task]) -> dict[str, Task]:
    """Return the current task of each node.

    Omits nodes that were drained or no longer satisfy the constraints, because their task was stopped and
    will not be replaced.
    """
    by_node = _select_representatives(tasks, _get_node_id)
    return {node: task for node, task in by_node.items() if not _is_stopped_deliberately(task)}


def _filter_latest_iteration(service: Mapping[str, Any], tasks: Iterable[Task]) -> list[Task]:
    """Return the tasks of the job's latest iteration. The API also lists those of earlier iterations."""
    latest = _get_job_iteration(service)
    return [task for task in tasks if _get_iteration_index(task) == latest]


def _get_job_iteration(service: Mapping[str, Any]) -> int:
    """Return the index of the job's latest iteration."""
    return _get_iteration_index(service.get("JobStatus"))


def _get_iteration_index(status: Mapping[str, Any] | None) -> int:
    return int(((status or {}).get("JobIteration") or {}).get("Index") or 0)


def _select_representatives(tasks: Iterable[Task], get_key: Callable[[Task], Any]) -> dict[Any, Task]:
    """Select one task to represent each slot or node.

    During an update, a slot has several tasks. Prefers the lowest desired state, then the lowest observed
    state, so that progress is never overstated. Skips tasks in unknown states, which a newer daemon may
    report.
    """
    selected: dict[Any, Task] = {}
    for task in tasks:
        if _get_state(task) not in STATE_RANK or task.get("DesiredState") not in STATE_RANK:
            continue
        key = get_key(task)
        current = selected.get(key)
        if current is None or _get_sort_key(task) < _get_sort_key(current):
            selected[key] = task
    return selected


def _get_slot(task: Task) -> int:
    return int(task.get("Slot") or 0)


def _get_node_id(task: Task) -> str:
    return str(task.get("NodeID") or "")


def _get_sort_key(task: Task) -> tuple[int, int]:
    return STATE_RANK[task.get("DesiredState") or ""], STATE_RANK[_get_state(task)]


def _get_state(task: Task) -> str:
    return str((task.get("Status") or {}).get("State") or "")


def _get_error(task: Task) -> str:
    return str((task.get("Status") or {}).get("Err") or "")


def _is_terminal(state: str | None) -> bool:
    """Return True for any state after running, such as shutdown."""
    return STATE_RANK.get(state or "", 0) > STATE_RANK["running"]


def _is_ready(task: Task) -> bool:
    # A node reports a process exit immediately, but updates the state only after querying the engine.
    if _get_error(task).startswith((PROCESS_EXITED, UNHEALTHY)) or not (task.get("Shoal") or {}).get(
        "Ready", True
    ):
        return False
    return _get_state(task) == "running" and not _is_terminal(task.get("DesiredState"))


def _is_unschedulable(task: Task) -> bool:
    return _get_state(task) == "pending" and _get_error(task).startswith(NO_SUITABLE_NODE)


def _is_active(task: Task) -> bool:
    """Return True if the task is starting or running."""
    return not _is_terminal(_get_state(task)) and not _is_marked_for_shutdown(task)


def _is_finished(task: Task) -> bool:
    """Return True if the task completed and its restart policy will not replace it."""
    return _get_state(task) == "complete" and _is_terminal(task.get("DesiredState"))


def _is_stopped_deliberately(task: Task) -> bool:
    """Return True if the task is marked for shutdown without having completed or failed."""
    if _get_state(task) == "complete" or _get_state(task) in _FAILED_STATES:
        return False
    return _is_marked_for_shutdown(task)


def _is_marked_for_shutdown(task: Task) -> bool:
    """Return True if the desired state is past `complete`, the normal desired state of a job's task."""
    return STATE_RANK.get(task.get("DesiredState") or "", 0) > STATE_RANK["complete"]


# -- failures ------------------------------------------------------------------------------------------------
def _find_permanent_failure(service: Service, row: Progress, tasks: Sequence[Task]) -> Progress | None:
    """Return the service's progress if a replica will not recover, otherwise None.

    A replica will not recover if its restart policy has given up, or if several of its tasks have failed and
    none is running. The first case is not final during an update, which will pause or roll back while the old
    task may still be running.
    """
    for task in tasks:
        if _get_state(task) == task.get("DesiredState") == "running" and _get_error(task).startswith(
            UNHEALTHY
        ):
            return _fail(row, ProgressCode.TASK_UNHEALTHY, f"running, but {_get_error(task)}", task)
    is_updating = row.update_state in ("updating", "rollback_started")
    # Ignore failures from before the update was started or resumed.
    update_started_at = str((service.get("UpdateStatus") or {}).get("StartedAt") or "")
    for name, replica_tasks in _group_by_replica(service, tasks):
        failed = []
        for task in replica_tasks:
            if (
                _get_state(task) in _FAILED_STATES
                and str(task.get("CreatedAt") or update_started_at) >= update_started_at
            ):
                failed.append(task)
        cause = _find_cause(failed)
        suffix = f": {_get_error(cause)}" if cause else ""
        if failed and not is_updating and _has_exhausted_restarts(replica_tasks):
            return _fail(row, "task_failed", f"{name} failed and will not be restarted{suffix}", cause)
        is_running = any(_get_state(task) == "running" for task in replica_tasks)
        # Jobs always terminate: they either complete or exhaust their restart policy.
        if len(failed) >= MAX_REPLICA_FAILURES and not row.is_job and not is_running:
            return _fail(row, ProgressCode.CRASH_LOOP, f"{name} is failing repeatedly{suffix}", cause)
    return None


def _get_update_state(service: Service) -> str:
    return str((service.get("UpdateStatus") or {}).get("State") or "")


def _is_rolling_back(service: Service) -> bool:
    return _get_update_state(service).startswith("rollback")


def _has_exhausted_restarts(replica_tasks: Sequence[Task]) -> bool:
    """Return True if the replica's last task failed and the restart policy will not replace it."""
    last = max(replica_tasks, key=lambda task: (str(task.get("CreatedAt", "")), str(task["ID"])))
    return _get_state(last) in _FAILED_STATES and all(map(_is_marked_for_shutdown, replica_tasks))


def _group_by_replica(service: Mapping[str, Any], tasks: Sequence[Task]) -> list[tuple[str, list[Task]]]:
    """Return (display name, tasks) for each replica, sorted by slot or node."""
    mode = service["Spec"].get("Mode") or {}
    by_node: dict[str, list[Task]] = {}
    if mode.get("Global") is not None or mode.get("GlobalJob") is not None:
        for task in tasks:
            by_node.setdefault(_get_node_id(task), []).append(task)
        return [(f"task on node {node[:12]}", by_node[node]) for node in sorted(by_node)]

    offset = 0 if mode.get("ReplicatedJob") is None else 1  # Docker numbers job slots from 0
    by_slot: dict[int, list[Task]] = {}
    for task in tasks:
        by_slot.setdefault(_get_slot(task) + offset, []).append(task)
    return [(f"replica {slot}", by_slot[slot]) for slot in sorted(by_slot)]


def _get_monitor_period(service: Mapping[str, Any]) -> float:
    """Return the update's monitor period in seconds."""
    nanoseconds = (service["Spec"].get("UpdateConfig") or {}).get("Monitor")
    return nanoseconds / 1e9 if nanoseconds else DEFAULT_MONITOR


def _is_start_delayed(task: Task) -> bool:
    """Return True if the task is waiting to start for a reason other than scheduling."""
    state = task["Status"].get("State")
    return task.get("DesiredState") == "ready" and state != "pending" and state not in _FAILED_STATES


def _find_cause(tasks: Sequence[Task]) -> Task:
    """Return the task with the most recent error, or an empty mapping."""
    failed = [task for task in tasks if _get_error(task)]
    # A replacement that is waiting to start reports its backoff in `Err`, which would hide the cause.
    causes = [task for task in failed if not _is_start_delayed(task)] or failed
    return max(causes, key=lambda task: str(task["Status"].get("Timestamp", "")), default={})
