"""Which work may not be retried, even if its node is to blame for the interruption. Pure."""

from manager.data.replicas import get_project_id
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Task, Template
from shoal_common.api.services.exit_reasons import ENDED_BY_ENGINE, HOST_SHUTDOWN, NODE_DISCONNECTED
from shoal_common.api.services.replicas import NO_RESTART_LABEL
from shoal_common.api.services.sidecars import is_one_off


def forbids_retry(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the restart policy allows no attempt after this one."""
    service, template = snapshot.services.get(task.service_id), snapshot.template_of(task)
    # A sidecar follows its main task, and a pre-start hook has its own deadline.
    if service is None or task.main_task_id or service.hook_run is not None:
        return False
    policy = template.spec.restart_policy
    if policy is None:
        return service.runs is not None and service.runs.schedule is not None
    if service.job_status is not None:
        is_last_attempt = not policy.window and 0 < (policy.max_attempts or 0) <= task.restarts
        return policy.condition == "none" or is_last_attempt
    return policy.condition == "none" and _states_policy(snapshot, template)


def is_interrupted_for_good(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the node has ended a started task whose work may not be repeated.

    After a reboot or a restart of the engine, that takes a policy that the user has stated. Everything else
    is expected to come back with the host.
    """
    if NODE_DISCONNECTED in task.status.err:
        return forbids_retry(snapshot, task)  # it was stopped because its node was silent
    if task.end_cause != ENDED_BY_ENGINE and HOST_SHUTDOWN not in task.status.err:
        return False
    service = snapshot.services.get(task.service_id)
    if service is not None and is_one_off(service.spec):
        return True  # a user's command is not repeated behind their back
    return forbids_retry(snapshot, task) and _states_policy(snapshot, snapshot.template_of(task))


def will_resume(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task was interrupted, and a replacement carries on."""
    return task.was_interrupted and not is_interrupted_for_good(snapshot, task)


def _states_policy(snapshot: Snapshot, template: Template) -> bool:
    """In a project, the condition `none` is also Compose's default."""
    if (policy := template.spec.restart_policy) is None:
        return False
    is_default = policy.condition == "none" and bool(get_project_id(snapshot, template))
    return not is_default or NO_RESTART_LABEL in template.service_labels
