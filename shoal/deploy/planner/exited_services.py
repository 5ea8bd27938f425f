"""Detection of exited services, which `up` restarts as Compose does, and of failures that a deploy retries.

The orchestrator does not restart a service if its restart policy forbids it or its update has failed. Without
this check, a user who has fixed the cause would also have to change the Compose file.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from shoal.client.connection.client import Json
from shoal.client.context import ClientContext
from shoal.deploy.deployed import (
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    fetch_project_tasks,
    format_slot,
    select_current_tasks,
)
from shoal.deploy.planner.api import PlannerApi
from shoal_common.api.stacks.project_data import is_stopped_json

_EXITED_STATES = ("complete", "failed", "rejected")
_HOOK_FAILURES = ("pre_start_failed", "pre_start_timeout")
_TASK_FAILURES = ("task_failed", "progress_deadline_exceeded", "crash_loop", "task_unhealthy")
"""Like `_HOOK_FAILURES`, values of `UpdateStatus.Code`."""


def find_exited_services(api: PlannerApi, services: Mapping[str, Json], *, jobs_only: bool) -> set[str]:
    """Return the keys of the deployed services whose tasks have ended and will not be replaced."""
    # Skip fully running services, which usually avoids fetching tasks at all.
    keys = {
        service["ID"]: key
        for key, service in services.items()
        if _is_job(service)
        or (
            not jobs_only
            and (_is_global(service) or _is_missing_tasks(service) or is_stopped_json(service["Spec"]))
        )
    }
    if not keys:
        return set()
    tasks: dict[str, list[ProjectTask]] = {key: [] for key in keys.values()}
    for task in select_current_tasks(api.list("/tasks", {"service": [*keys]}), services.values()):
        key = keys[task["ServiceID"]]
        tasks[key].append(ProjectTask(key, format_slot(services[key], task), task))
    return {key for key in tasks if _should_restart(api, services[key], tasks[key])}


def _should_restart(api: PlannerApi, service: Json, tasks: Sequence[ProjectTask]) -> bool:
    if not needs_restart(service, tasks):
        return False
    if is_stopped_json(service["Spec"]) or not (_is_global(service) or _is_job(service)):
        return True
    # An ended task remains the newest in its slot if the service no longer runs there.
    current = api.list("/tasks", {"service": [service["ID"]], "_up-to-date": ["true"]})
    if _is_global(service):
        available = {
            node["ID"]
            for node in api.list("/nodes")
            if node["Status"]["State"] == "ready" and node["Spec"]["Availability"] == "active"
        }
        current = [task for task in current if task.get("NodeID") in available]
    iteration = _get_iteration(service.get("JobStatus") or {})
    ids = {task["ID"] for task in current if _get_iteration(task) == iteration}
    return _has_ended_task(service, [task for task in tasks if task.task["ID"] in ids])


def find_crash_loops(api: PlannerApi, services: Mapping[str, Json]) -> set[str]:
    """Return the keys of the services that run no task, and wait for a restart after repeated failures."""
    keys = {
        service["ID"]: key
        for key, service in services.items()
        if not _is_job(service)
        and _is_missing_tasks(service)
        and not service["ServiceStatus"].get("RunningTasks")
    }
    tasks = api.list("/tasks", {"service": [*keys], "_up-to-date": ["true"]}) if keys else []
    waiting = {task["ServiceID"] for task in tasks if task["DesiredState"] == "ready"}
    failures = Counter(
        task["ServiceID"] for task in tasks if _is_crash(services[keys[task["ServiceID"]]], task)
    )
    return {keys[service_id] for service_id in waiting if failures[service_id] > 1}


def _is_crash(service: Json, task: Json) -> bool:
    """A server that cannot start may exit with 0. For a worker that polls, that is normal."""
    if task["Status"]["State"] == "complete":
        return bool(
            (service.get("Endpoint") or {}).get("Ports") or (service.get("Shoal") or {}).get("HostNames")
        )
    return task["Status"]["State"] in _EXITED_STATES


def find_failed_updates(services: Mapping[str, Json], *, hooks_only: bool) -> set[str]:
    """Return the keys of the services whose update a failure has paused. Their old tasks may still run."""
    codes = _HOOK_FAILURES if hooks_only else (*_HOOK_FAILURES, *_TASK_FAILURES)
    statuses = {key: service.get("UpdateStatus") or {} for key, service in services.items()}
    return {
        key
        for key, status in statuses.items()
        if status.get("State") == "paused" and status.get("Code") in codes
    }


def is_held(service: Json) -> bool:
    status = service.get("UpdateStatus") or {}
    return bool(status.get("Details", {}).get("Held"))


def _get_iteration(item: Json) -> int:
    return int((item.get("JobIteration") or {}).get("Index") or 0)


def _is_job(service: Json) -> bool:
    return bool((service["Spec"].get("Mode") or {}).keys() & {"ReplicatedJob", "GlobalJob"})


def _is_global(service: Json) -> bool:
    """The desired count of such a service excludes ended tasks, so it does not reveal missing ones."""
    return bool((service["Spec"].get("Mode") or {}).keys() & {"Global", "GlobalJob"})


def filter_services_to_restart(
    session: ClientContext, project: DeployedProject, names: Iterable[str]
) -> set[str]:
    """Fetch the named services' tasks and return the services that need a restart."""
    by_service: dict[str, list[ProjectTask]] = {name: [] for name in names}
    for task in fetch_project_tasks(session, project, [ProjectTarget(name) for name in by_service]):
        by_service[task.service].append(task)
    return {name for name, tasks in by_service.items() if needs_restart(project.services[name], tasks)}


def _is_missing_tasks(service: Json) -> bool:
    status: Mapping[str, int] = service.get("ServiceStatus") or {}
    return status.get("RunningTasks", 0) < status.get("DesiredTasks", 0)


def needs_restart(service: Json, tasks: Sequence[ProjectTask]) -> bool:
    """Return True if the service will not resume without intervention."""
    shoal = service.get("Shoal") or {}
    # The next run is triggered by a schedule or manually. An ordinary job also has runs after `service run`.
    if (runs := shoal.get("Runs")) is not None:
        is_scheduled = "Next" in runs or shoal.get("Schedule") or "Due" in runs.get("Last", ())
        if is_scheduled or "Last" not in runs or not _is_job(service):
            return False
    # Starting the service restores its replicas, except those that exited before the stop.
    if is_stopped_json(service["Spec"]):
        return any(task.state in _EXITED_STATES for task in tasks)
    update_state = str((service.get("UpdateStatus") or {}).get("State") or "")
    if update_state.endswith("paused") and not shoal.get("Canaries"):
        return True
    return _has_ended_task(service, tasks)


def _has_ended_task(service: Json, tasks: Iterable[ProjectTask]) -> bool:
    # A task stopped by the cluster, as in a drain, is replaced once its dependencies allow.
    return any(
        task.is_finished
        and task.state in _EXITED_STATES
        and not (_is_job(service) and _may_have_completed(task))
        for task in tasks
    )


def _may_have_completed(task: ProjectTask) -> bool:
    return task.state == "complete" or bool((task.task.get("Shoal") or {}).get("ResultUnknown"))


def has_exited(service: Json, tasks: Sequence[ProjectTask]) -> bool:
    """Return True if all containers have exited and none will be restarted.

    Always False for jobs, because their dependents cannot start without them.
    """
    spec = service["Spec"]
    if _is_job(service):
        return False
    condition = (spec["TaskTemplate"].get("RestartPolicy") or {}).get("Condition", "any")
    final_states = {"none": ("complete", "failed"), "on-failure": ("complete",)}.get(condition, ())
    return bool(tasks) and all(task.is_finished and task.state in final_states for task in tasks)
