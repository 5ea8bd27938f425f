"""Which version of a service works, so that rollbacks and reverts skip broken ones. Pure.

A service's `previous_spec` is its way back. An update normally stores the spec that it replaces there, but
not one that the judge has recorded as failing. After any number of broken updates, `previous_spec` is thus
still the last working one.
"""

from msgspec.structs import replace

from manager.queries.availability.readiness_checks import has_trial
from manager.queries.availability.serving import is_serving
from manager.queries.lifecycle.dependencies import awaits_migration
from manager.queries.lifecycle.drift import (
    has_equivalent_template,
    is_task_unreachable,
    make_up_to_date_predicate,
    satisfies_placement,
    with_template,
)
from manager.queries.lifecycle.policies import (
    allows_clean_exit,
    get_restart_policy,
    is_checking_errors,
    is_paused,
    is_updating,
)
from manager.queries.services.rollback_decisions import get_hold
from manager.queries.services.sites import get_allocated_routes
from manager.queries.services.stopped import is_stopped
from manager.queries.services.verdicts import is_proven, list_failures
from manager.store.indexes import slot_of
from manager.store.sidecars import is_orphaned_sidecar
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.exit_reasons import ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY, ENDED_UNSTARTED
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState, UpdateState
from shoal_common.api.update_codes import UpdateCode, get_update_code

PROBATION_PERIOD = 60.0
"""Seconds after its rollout within which a failure is blamed on the new version."""
MIN_POLL_TIME = SECOND
"""A process that exits sooner has probably done no work, for example because it went to the background."""


# -- tasks ---------------------------------------------------------------------------------------------------
def has_crashed(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task's process failed or quit, and no node, user or main task caused that."""
    if task.end_cause not in (ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY, ENDED_UNSTARTED):
        return False
    if task.state is TaskState.COMPLETE:
        return has_quit(snapshot, task)
    return not (task.was_rejected or is_orphaned_sidecar(snapshot, task))


def is_routine_exit(snapshot: Snapshot, task: Task) -> bool:
    """Return True for the clean exit of a worker that polls, exits and relies on being restarted.

    The slot's earlier versions show whether the service is meant to stay up.
    """
    service = snapshot.services.get(task.service_id)
    if not _has_finished(task) or service is None or service.job_status is not None or takes_traffic(service):
        return False
    earlier = [
        other
        for other in snapshot.tasks_of_slot(*slot_of(task))
        if other.template_version != task.template_version and other.has_run
    ]
    # The history may have only the last task of that version, which was stopped between two exits.
    kept_exiting = any(other.quick_failures and not other.has_recovered for other in earlier)
    has_failed = any(other.state is TaskState.FAILED for other in earlier)
    if any(map(_has_finished, earlier)) or (kept_exiting and not has_failed):
        return True
    return (task.status.uptime or 0) >= MIN_POLL_TIME and not any(
        _has_outlasted(other, task) for other in earlier
    )


def _has_finished(task: Task) -> bool:
    return task.state is TaskState.COMPLETE and task.end_cause == ENDED_BY_ITSELF


def _has_outlasted(earlier: Task, task: Task) -> bool:
    uptime = earlier.uptime if earlier.state.is_terminal else task.updated_at - earlier.state_since
    # A task that was itself a restart may have been just one long poll.
    return uptime > max(2 * task.uptime, PROBATION_PERIOD * SECOND if earlier.restarts else 0)


def has_quit(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task exited with 0, although its service is meant to keep taking traffic."""
    service = snapshot.services.get(task.service_id)
    if task.state is not TaskState.COMPLETE or service is None or service.job_status is not None:
        return False
    if is_orphaned_sidecar(snapshot, task):
        return False
    # A process that publishes a port may still be meant to finish, such as a test run with a debugger.
    is_restarted = not allows_clean_exit(get_restart_policy(snapshot.template_of(task).spec, service))
    return bool(get_allocated_routes(service)) or (is_restarted and takes_traffic(service))


def has_left_port_unserved(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task served a port and exited with 0, and its service has no task left.

    That may be intended, so it is reported, but never causes a rollback.
    """
    if task.state is not TaskState.COMPLETE or not task.status.open_ports:
        return False
    service = snapshot.services.get(task.service_id)
    if service is None or service.job_status is not None or is_stopped(service.spec):
        return False
    return takes_traffic(service) and not any(
        other.is_desired for other in snapshot.tasks_of(service.id).values()
    )


def takes_traffic(service: Service) -> bool:
    """Return True if the service has a hostname or a published port."""
    endpoint = service.spec.endpoint_spec
    return bool(get_allocated_routes(service) or (endpoint and endpoint.ports))


def describe_exit(task: Task) -> str:
    """Return the error of a task that has ended. A clean exit has none of its own."""
    return task.status.err or ("task: exited with code 0" if task.state is TaskState.COMPLETE else "")


def is_recovering(task: Task) -> bool:
    """Return True if the task replaces one that failed quickly, and may still do the same."""
    return task.quick_failures > 0 and not task.has_recovered


def serves_visitors(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task is ready, or has only closed a secondary port, as an attached debugger does."""
    if not task.is_partly_ready:
        return task.is_ready
    service = snapshot.services.get(task.service_id)
    return service is not None and all(
        route.port not in task.closed_ports for route in get_allocated_routes(service)
    )


def is_working(snapshot: Snapshot, task: Task) -> bool:
    """Return True if the task is ready, and not merely between two crashes."""
    return task.is_desired and serves_visitors(snapshot, task) and not is_recovering(task)


# -- versions ------------------------------------------------------------------------------------------------
def is_way_back(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a rollback may return to the service's current version.

    A proven version that fails later, for example with its database, is still the one to return to. A version
    without a verdict counts once it is rolled out, so a quick series of good releases goes back one step.
    """
    if awaits_migration(snapshot, service):
        return False  # an idle job, or a service without replicas, shows no other sign of that
    if service.job_status is not None or is_proven(service):
        return True
    return not list_failures(service) and is_rolled_out(snapshot, service)


def is_rolled_out(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the current spec has replaced all others, and serves or has nothing to run."""
    # Ready tasks prove nothing if they respond with errors.
    has_errors = is_paused(service) and get_update_code(service) == UpdateCode.ERROR_RATE_EXCEEDED
    if has_errors or get_hold(service) or has_trial(service) or is_checking_errors(service):
        return False
    is_current = make_up_to_date_predicate(snapshot)
    earlier = snapshot.select_tasks(
        service.id, lambda task: task.is_desired and task.template_version != service.template_version
    )
    if any(not is_current(task) and not is_task_unreachable(snapshot, task) for task in earlier):
        return False
    is_finished = not (is_updating(service) or is_paused(service))
    if not any(snapshot.select_tasks(service.id, lambda task: task.is_desired)):
        return is_finished
    tasks = snapshot.select_tasks(service.id, lambda task: task.is_desired and task.status.may_get_traffic)
    return any(is_current(task) and serves_visitors(snapshot, task) for task in tasks)


def is_awaiting_release(snapshot: Snapshot, service: Service) -> bool:
    """Return True if an update is in progress or paused, and none of its new tasks works."""
    if not is_updating(service) and not is_paused(service):
        return False
    ready = snapshot.select_tasks(
        service.id,
        lambda task: task.is_desired and task.is_ready and has_equivalent_template(snapshot, task, service),
    )
    return not any(
        is_serving(snapshot, task)
        and not is_recovering(task)
        and satisfies_placement(snapshot, task, service)
        for task in ready
    )


def with_rollback_target(snapshot: Snapshot, before: Service, after: Service) -> Service:
    """Return the updated service with its previous spec set to the last one that worked."""
    previous, status = before.previous_spec, before.update_status
    # During a rollback, the previous spec is the abandoned one.
    is_returning = status is not None and status.state is UpdateState.ROLLBACK_STARTED
    if previous is None or is_returning or is_way_back(snapshot, before):
        return replace(after, previous_spec=before.spec, previous_extensions=before.extensions)
    if after.spec.mode != before.spec.mode and replace(after.spec, mode=before.spec.mode) == before.spec:
        previous = replace(previous, mode=after.spec.mode)  # the rollback must not undo scaling
    return replace(
        after, previous_spec=previous, previous_extensions=before.previous_extensions or before.extensions
    )


def find_previous_version(snapshot: Snapshot, service: Service) -> Service | None:
    """Return the service with the template of its previous spec, or None if that is no different."""
    if service.previous_spec is None:
        return None
    template = build_task_template(service.previous_spec, service.previous_extensions or service.extensions)
    for version in snapshot.template_versions.get(service.id) or ():
        if version != service.template_version and snapshot.templates[service.id, version] == template:
            return with_template(snapshot, service, version)
    return None
