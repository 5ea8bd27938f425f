"""Probation: detects a revision that fails soon after its deployment succeeded. Pure.

A deployment succeeds quickly, so that clients need not wait. Its services then stay on probation, and it
fails after all if one of them breaks. Only the list of services is stored. A new leader starts the timers and
crash counts again, which delays the verdict on a crash loop but does not change it.

Probation ends with the next revision, because that one may be what breaks the old tasks.
"""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from cluster.api.deployments import Deployment, DeploymentState, Revision
from cluster.api.objects import Service, Task
from cluster.api.progress import ProgressCode, ProgressState
from cluster.api.states import TaskState
from cluster.api.update_codes import UpdateCode
from manager.deployments.auto_rollback import was_modified
from manager.deployments.outcome import Step, mark_failed
from manager.deployments.progress import get_service_progress
from manager.orchestrator.drift import is_node_schedulable, is_task_unreachable
from manager.orchestrator.policies import CRASH_LOOP_THRESHOLD, is_paused
from manager.orchestrator.working_version import (
    PROBATION_PERIOD,
    group_current_tasks,
    has_crashed,
    is_recovering,
)
from manager.store.indexes import Slot
from manager.store.revisions import is_revisioned, unpack_content
from manager.store.snapshot import Snapshot

MAX_PROBATION = 300.0
"""Seconds up to which crashes extend the probation."""
MAX_UNREADY_TIME = 30.0
"""Seconds for which all of a service's running tasks may fail their readiness checks."""


class _Failure(Struct, frozen=True, gc=False):
    code: str
    message: str
    is_certain: bool = True
    """False after a single crash, from which the service may recover."""


class ProbationTimers(Struct, kw_only=True):
    """What this leader has observed of one probation. Times are monotonic, and strings are service names."""

    started_at: float
    last_incident_at: float
    restarts: dict[Slot, int] = {}
    crashes: dict[Slot, int] = {}
    unready_since: dict[str, float] = {}
    suspects: dict[str, _Failure] = {}
    """Services that have crashed and not yet recovered."""


def plan_probation(snapshot: Snapshot, deployment: Deployment, timers: ProbationTimers, now: float) -> Step:
    """Return the next step of a successful deployment, and record what is observed in `timers`."""
    revision = snapshot.revisions[deployment.id]
    for service in _list_services(snapshot, deployment):
        name = service.spec.name
        if was_modified(service, revision):
            failure = timers.suspects.get(name)  # a user had to repair the service
            timers.unready_since.pop(name, None)
        else:
            failure = _observe(snapshot, revision, service, timers, now)
        if failure is not None:
            # `apply` stamps the time again, which identifies the automatic rollback.
            return Step(deployment=replace(_fail(deployment, name, failure), finished_at=0))
    ends_at = min(timers.last_incident_at + PROBATION_PERIOD, timers.started_at + MAX_PROBATION)
    if ends_at <= now:
        return Step(deployment=replace(deployment, probation=()))
    deadlines = (since + MAX_UNREADY_TIME for since in timers.unready_since.values())
    return Step(deployment=deployment, wake_at=min([ends_at, *(time for time in deadlines if time > now)]))


def end_probation(snapshot: Snapshot, deployment: Deployment) -> Deployment:
    """Return the deployment's final status when the next revision cuts its probation short.

    It remains successful only if its services have recovered from any crashes.
    """
    ended, revision = replace(deployment, probation=()), snapshot.revisions[deployment.id]
    if deployment.state is not DeploymentState.SUCCESSFUL:
        return ended
    for service in _list_services(snapshot, deployment):
        failure = None if was_modified(service, revision) else _find_crash(snapshot, service)
        if failure is not None and not _is_disrupted(snapshot, revision, service):
            ended = _fail(deployment, service.spec.name, failure)
            if failure.is_certain:
                break
            ended = replace(ended, state=DeploymentState.SUPERSEDED)
    return ended


def _list_services(snapshot: Snapshot, deployment: Deployment) -> list[Service]:
    services = (snapshot.services.get(service_id) for service_id in deployment.probation)
    return [service for service in services if service is not None]


def _fail(deployment: Deployment, name: str, failure: _Failure) -> Deployment:
    return mark_failed(deployment, failure.code, f"{name}: {failure.message}")


def _observe(
    snapshot: Snapshot, revision: Revision, service: Service, timers: ProbationTimers, now: float
) -> _Failure | None:
    """Return the service's failure, once it is certain."""
    name, by_slot = service.spec.name, group_current_tasks(snapshot, service)
    crashed = [slot for slot, tasks in by_slot.items() if _note_restart(snapshot, slot, tasks, timers)]
    progress = get_service_progress(snapshot, name, service.id, since=revision.version)
    has_reverted = service.previous_spec is None and service.state_version > revision.version
    if has_reverted and progress.state is ProgressState.FAILED:
        return _Failure(progress.code, progress.message)

    crash, unready_since = _find_crash(snapshot, service), timers.unready_since.pop(name, now)
    timers.suspects.pop(name, None)
    is_fine = progress.state is ProgressState.HEALTHY and crash is None and not crashed
    if is_fine or _is_disrupted(snapshot, revision, service):
        return None
    if crash is not None:
        timers.suspects[name] = crash
        if crash.code == UpdateCode.TASK_FAILED and crash.is_certain:
            return crash
    for slot in crashed:
        timers.last_incident_at = now
        timers.crashes[slot] = timers.crashes.get(slot, 0) + 1
    for slot, tasks in by_slot.items():
        # A paused update has been reported as failed, so a second crash is enough to confirm that.
        if timers.crashes.get(slot, 0) >= (2 if is_paused(service) else CRASH_LOOP_THRESHOLD):
            return _Failure(ProgressCode.CRASH_LOOP, _describe_crash(tasks, "keeps crashing"))
    for task in progress.tasks:
        if task.is_desired and task.is_unhealthy:
            return _Failure(ProgressCode.TASK_UNHEALTHY, f"running, but {task.status.err}")
        # A task that is started again, for example on another node, may take long to become ready.
        was_ready = task.created_at <= snapshot.deployments[revision.id].finished_at
        if progress.is_down and was_ready and task.is_desired and task.state is TaskState.RUNNING:
            timers.unready_since[name] = unready_since
            timers.last_incident_at = max(timers.last_incident_at, unready_since)
            if unready_since + MAX_UNREADY_TIME <= now:
                return _Failure(ProgressCode.TASK_UNHEALTHY, f"no longer ready: {progress.message}")
    return None


# -- crashes -------------------------------------------------------------------------------------------------
def _note_restart(snapshot: Snapshot, slot: Slot, tasks: Sequence[Task], timers: ProbationTimers) -> bool:
    """Return True if the slot has been restarted after a crash since the last call."""
    restarts = tasks[-1].restarts
    seen, timers.restarts[slot] = timers.restarts.get(slot, restarts), restarts
    return restarts > seen and _follows_crash(snapshot, tasks)


def _follows_crash(snapshot: Snapshot, tasks: Sequence[Task]) -> bool:
    """Return True if a crash caused the slot's last restart. A short task history may not show the cause."""
    *earlier, last = tasks
    if not earlier or has_crashed(snapshot, earlier[-1]):
        return True
    return earlier[-1].state is TaskState.COMPLETE and last.quick_failures > 0


def _find_crash(snapshot: Snapshot, service: Service) -> _Failure | None:
    """Return the worst crash that the service has not recovered from."""
    slots = group_current_tasks(snapshot, service).values()
    dead = [tasks for tasks in slots if has_crashed(snapshot, tasks[-1]) and not tasks[-1].is_desired]
    if len(dead) > 1 or (dead and len(slots) == 1):
        return _Failure(UpdateCode.TASK_FAILED, _describe_crash(dead[0], "crashed and will not be restarted"))
    failure = None
    for tasks in slots:
        last = tasks[-1]
        if not last.is_desired:
            continue
        is_restarting = is_recovering(snapshot, last) or (last.restarts > 0 and not last.is_ready)
        if has_crashed(snapshot, last) or (is_restarting and _follows_crash(snapshot, tasks)):
            if last.quick_failures > 1 and not last.has_recovered:
                return _Failure(ProgressCode.CRASH_LOOP, _describe_crash(tasks, "keeps crashing"))
            failure = _Failure(UpdateCode.TASK_FAILED, _describe_crash(tasks, "crashed"), is_certain=False)
    return failure


def _describe_crash(tasks: Sequence[Task], what: str) -> str:
    errors = [task.status.err for task in tasks if task.state.is_terminal and task.status.err]
    return ": ".join((f"after the rollout, a replica {what}", *errors[-1:]))


def _is_disrupted(snapshot: Snapshot, revision: Revision, service: Service) -> bool:
    """Return True if a user or a node has taken down another service of the stack, such as a database."""
    services = snapshot.services_of_stack(revision.stack).values()
    for other in filter(is_revisioned, services):
        tasks = snapshot.tasks_of(other.id).values()
        is_serving = any(task.is_ready and not is_task_unreachable(snapshot, task) for task in tasks)
        if other.id == service.id or other.job_status is not None or is_serving:
            continue
        if was_modified(other, revision) or any(_was_displaced(snapshot, task, revision) for task in tasks):
            return True
    return not {other.spec.name for other in services}.issuperset(unpack_content(revision).services)


def _was_displaced(snapshot: Snapshot, task: Task, revision: Revision) -> bool:
    """Return True if the task has lost its node since the revision was deployed."""
    if not task.node_id or (not task.is_desired and task.version < revision.version):
        return False
    node = snapshot.nodes.get(task.node_id)
    return task.was_stopped_by_node or node is None or not is_node_schedulable(node)
