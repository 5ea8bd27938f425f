"""The length of a service's progress deadline. Pure.

Deployments, service updates, drains and waiting clients all use `get_progress_timeout`.
"""

from datetime import timedelta

from manager.queries.availability.update_order import get_update_config
from manager.queries.lifecycle.dependencies import (
    COMPLETED,
    find_all_dependencies,
    get_pre_start_job,
    get_wait_reason,
    list_awaited_hook_owners,
)
from manager.queries.lifecycle.policies import get_canary_period
from manager.queries.services.image_versions import is_automatic_update
from manager.store.snapshot import Snapshot
from shoal_common.api.network.port_mismatch import FIRST_PORT_TIMEOUT
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import DEFAULT_PROGRESS_DEADLINE
from shoal_common.api.states import TaskState
from shoal_common.text.humanize import humanize_duration

AUTO_UPDATE_DEADLINE = 30 * 60.0
"""Seconds in which an automatic image update must start a task, which may need a long pull."""
HOOK_DEADLINE = 6 * 3600.0
"""Seconds allowed for a running job or pre-start hook, such as a database migration."""
MAX_TIMEOUT = 365 * 24 * 3600.0
"""Caps the sum of a user's durations, in seconds, so that the deadline fits in a stored timestamp."""


def get_progress_timeout(
    snapshot: Snapshot, service: Service, default: int = DEFAULT_PROGRESS_DEADLINE
) -> float:
    """Return the seconds that the service's rollout may currently go without progress.

    `default` is the deadline, in nanoseconds, of a service that sets none. A service that waits for its
    dependencies, or for other services' hooks, gets at least as long as they do.
    """
    services = [service]
    if get_wait_reason(snapshot, service):
        services += find_all_dependencies(snapshot, service).values()
        services += list_awaited_hook_owners(snapshot, service)
    return min(max(_get_own_timeout(snapshot, each, default) for each in services), MAX_TIMEOUT)


def _get_own_timeout(snapshot: Snapshot, service: Service, default: int) -> float:
    tasks = [task for task, _ in snapshot.sample_tasks(service.id)]
    has_started = any(
        task.is_desired and task.state is TaskState.RUNNING and not task.is_ready for task in tasks
    )
    deadline = service.extensions.update_progress_deadline / SECOND or (
        AUTO_UPDATE_DEADLINE if is_automatic_update(service) and not has_started else default / SECOND
    )
    if has_running_job(snapshot, service):
        return max(deadline, HOOK_DEADLINE)
    container = service.spec.task_template.container
    delays = get_update_config(service).delay + (container.stop_grace_period or 0)
    if container.healthcheck is not None:
        delays += container.healthcheck.start_period
    if service.canaries is not None:
        delays += get_canary_period(service)
    if any(task.awaited_ports for task in tasks):
        deadline += FIRST_PORT_TIMEOUT
    return deadline + delays / SECOND


def has_running_job(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service is a running job, or one of its pre-start hooks is running."""
    jobs = (service if is_job(snapshot, service) else None, get_pre_start_job(snapshot, service))
    return any(
        task.state is TaskState.RUNNING for job in jobs if job for task, _ in snapshot.sample_tasks(job.id)
    )


def is_job(snapshot: Snapshot, service: Service) -> bool:
    """Return True for a job, or if another service waits for the service to complete."""
    return service.job_status is not None or any(
        (dependency.service, dependency.condition) == (service.spec.name, COMPLETED)
        for dependent in snapshot.dependents_of(service.spec.name)
        for dependency in snapshot.services[dependent].extensions.depends_on
    )


def format_timeout(seconds: float) -> str:
    return humanize_duration(timedelta(seconds=seconds)).lower()
