"""The one excuse for a failing release: a service that it may need went down after the release began. Pure.

Few files declare every dependency, so the services of the same stack or networks count too.
"""

from collections.abc import Sequence

from manager.data.needs import has_writable_mounts
from manager.data.volumes import get_pinned_volumes, is_volume_blocked
from manager.queries.availability.serving import is_serving
from manager.queries.lifecycle.dependencies import creation_order, find_all_dependencies
from manager.queries.lifecycle.drift import is_task_unreachable
from manager.queries.lifecycle.working_version import has_crashed
from manager.queries.nodes.silence import is_on_silent_node
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.exit_reasons import ENDED_BY_ITSELF
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.states import Kind, TaskState


def has_excuse(snapshot: Snapshot, service: Service, since: int) -> bool:
    """Return True if the failures of a release that began at the wall-clock time `since` don't count now."""
    needed = _list_needed(snapshot, service)
    is_down = any(_went_down(snapshot, other, service, since) for other in needed)
    return is_down or _has_replaced_data(snapshot, [service, *needed], since)


def list_needed_nodes(snapshot: Snapshot, service: Service) -> set[Id]:
    """Return the nodes whose loss could turn out to be an excuse, but that are not silent or down."""
    services = (service, *_list_needed(snapshot, service))
    tasks = (task for other in services for task in snapshot.tasks_of(other.id).values())
    return {task.node_id for task in tasks if is_serving(snapshot, task)}


def has_unready_backend(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a dependency or a database that the service may need should serve, but doesn't."""
    backends = (
        [*snapshot.select_tasks(other.id, lambda task: task.is_desired)]
        for other in _list_needed(snapshot, service)
        if _is_backend(snapshot, other, service)
    )
    return any(tasks and not any(is_serving(snapshot, task) for task in tasks) for tasks in backends)


def _is_backend(snapshot: Snapshot, other: Service, service: Service) -> bool:
    return has_data(snapshot, other) or other.spec.name in find_all_dependencies(snapshot, service)


def has_data(snapshot: Snapshot, service: Service) -> bool:
    template = snapshot.templates.get((service.id, service.template_version))
    return template is not None and (template.stateful or has_writable_mounts(template))


def _list_needed(snapshot: Snapshot, service: Service) -> list[Service]:
    stack = service.spec.labels.get(STACK_LABEL)
    found = {other.id: other for other in find_all_dependencies(snapshot, service).values()}
    found.update(snapshot.services_of_stack(stack) if stack else {})
    for attachment in service.spec.task_template.networks:
        for other in snapshot.users_of(Kind.NETWORK, attachment.target).values():
            # Another application's stateless service may only share a proxy's network.
            if other.spec.labels.get(STACK_LABEL) == stack or has_data(snapshot, other):
                found[other.id] = other
    return [
        other
        for other in found.values()
        if other.id != service.id and other.job_status is None
        if service.spec.name not in find_all_dependencies(snapshot, other)
    ]


def _went_down(snapshot: Snapshot, other: Service, service: Service, since: int) -> bool:
    """Return True if `other` has lost its last ready task, and the release of `service` is not the cause."""
    ready = snapshot.select_tasks(other.id, lambda task: task.is_desired and task.is_ready)
    if any(is_serving(snapshot, task) for task in ready):
        return False
    is_left_alone = other.state_version != service.state_version
    tasks = sorted(snapshot.tasks_of(other.id).values(), key=creation_order)
    if not (started := [task for task in tasks if task.state >= TaskState.RUNNING]):
        # It was scaled to zero, or has yet to start.
        changed_at = other.history[0].at if other.history else other.created_at
        return is_left_alone and changed_at >= since
    last = started[-1]
    if is_task_unreachable(snapshot, last) or is_on_silent_node(snapshot, last):
        return (snapshot.nodes.get(last.node_id) or tasks[-1]).updated_at >= since
    if last.state is TaskState.COMPLETE and last.end_cause == ENDED_BY_ITSELF:
        return False  # it has done its work
    if has_crashed(snapshot, last) or last.was_rejected or (last.is_desired and not last.state.is_terminal):
        # It may have the release's faulty code, or be a proxy that fails because the release does.
        if not (is_left_alone and _is_backend(snapshot, other, service)):
            return False
    elif not is_left_alone and not tasks[-1].is_desired:
        return False  # the revision stopped it
    # A crash loop began when the last task that was not part of it ended.
    stable = [task for task in started if task.has_recovered or not task.quick_failures] or started[:1]
    return max(task.updated_at if task.is_ready else task.state_since for task in stable) >= since


def _has_replaced_data(snapshot: Snapshot, services: Sequence[Service], since: int) -> bool:
    """Return True after a restore or move, after which a database can be running long before it serves."""
    volumes = {
        volume.id
        for volume in snapshot.volumes.values()
        for job in (volume.restore_result, volume.last_move)
        if is_volume_blocked(volume) or (job is not None and not job.error and job.at >= since)
    }
    tasks = (task for service in services for task in snapshot.tasks_of(service.id).values())
    return bool(volumes) and any(volumes.intersection(get_pinned_volumes(snapshot, task)) for task in tasks)
