"""The rule that no automatic rollback downgrades a database. Pure.

A database converts its data when a new version starts, and its previous image may be unable to read the
result. It therefore stays once a new image has started on its data, unless that image exited without ever
becoming ready. Rollbacks of services and of stacks ask here, and so does the advice to roll back.
"""

from collections.abc import Sequence
from itertools import takewhile

from manager.orchestrator.dependencies import creation_order
from manager.orchestrator.drift import may_hold_data
from manager.orchestrator.working_version import is_recovering
from manager.queries.availability.readiness_checks import has_check
from manager.queries.services.builds import get_build, has_same_build
from manager.queries.services.replicas import get_anonymous_volumes
from manager.queries.stacks.revisions import is_blamed, unpack_content
from manager.queries.storage.databases import has_database_program, list_data_mounts, resembles_database
from manager.queries.storage.volumes import is_slot_pinned
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from manager.web.routes import get_allocated_routes
from shoal_common.api.features import PAST_READINESS
from shoal_common.api.images.images import has_build_tag
from shoal_common.api.objects import Service, Task, Template
from shoal_common.api.services.exit_reasons import ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY
from shoal_common.api.specs import SECOND, ServiceSpec
from shoal_common.api.stacks.deployments import Revision
from shoal_common.api.states import TaskState

MIN_UNCHECKED_UPTIME = 5 * SECOND
"""A task without a check is ready at once, even if it is about to reject its data."""


def explain_downgrade(
    snapshot: Snapshot, service: Service, target: ServiceSpec | None, failed: Sequence[Service] = ()
) -> str:
    """Return why the service must not return to `target`, or "". `failed` has the causes of the rollback."""
    if target is None or service.job_status is not None or get_build(target) == get_build(service.spec):
        return ""
    if not _is_database(service) and not (failed and all(_has_own_data(service, item) for item in failed)):
        return ""
    slots: dict[Slot, list[Task]] = {}
    for task in sorted(snapshot.tasks_of(service.id).values(), key=creation_order, reverse=True):
        if _has_started(task) and _uses_data_of(snapshot, task, target):
            slots.setdefault(slot_of(task), []).append(task)
    for tasks in slots.values():
        newer = [*takewhile(lambda task: not _has_image_of(snapshot, task, target), tasks)]
        # Once a version has exited, its restarts prove nothing until one of them becomes ready.
        exited = {
            task.template_version
            for task in newer
            if task.end_cause in (ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY)
        }
        if any(
            task.template_version not in exited or _became_ready(snapshot, service, task) for task in newer
        ):
            image = snapshot.template_of(newer[0]).spec.container.short_image
            return (
                f"{service.spec.name} has started {image} on its data, which the earlier image may not read"
            )
    return ""


def find_downgrades(snapshot: Snapshot, target: Revision) -> dict[str, str]:
    """Return the services whose data a stack's return to `target` would put at risk, with the reasons."""
    live = {service.spec.name: service for service in snapshot.services_of_stack(target.stack).values()}
    failed = [
        live[name]
        for revision in snapshot.revisions_of(target.stack)
        if revision.number > target.number
        for name in (*revision.summary.created, *revision.summary.updated)
        if name in live and is_blamed(snapshot.deployments[revision.id], name)
    ]
    specs = {name: service.spec for name, service in unpack_content(target).services.items()}
    removed = [spec for name, spec in specs.items() if name not in live]
    return {
        name: reason
        for name, service in sorted(live.items())
        # A new service may be a removed one under another name.
        for spec in ([specs[name]] if name in specs else removed)
        if (reason := explain_downgrade(snapshot, service, spec, failed))
    }


def has_newer_data(snapshot: Snapshot, slot: Slot, version: Service) -> bool:
    """Return True if another image has opened the slot's data since `version` last started there.

    A database converts its files when it starts. Other slots don't count, because replicas that write to one
    directory at the same time are not databases.
    """
    template, tasks = snapshot.templates[version.id, version.template_version], snapshot.tasks_of_slot(*slot)
    sources = _get_writable_sources(template)
    is_pinned = bool(
        template.stateful
        or is_slot_pinned(snapshot, version, slot[1])
        or get_anonymous_volumes(snapshot, template, slot)
    )
    if not sources and not is_pinned:
        return False
    own = [task for task in tasks if _has_image_of(snapshot, task, version.spec)]
    last_start = max((task.created_at for task in own if task.has_run), default=0)
    # An old task stops once a new one is ready, so no new one has been.
    was_never_ready = any(task.is_desired for task in own)
    # Any service may be an unknown database, unless it is a website or its versions are meant to overlap.
    if (was_never_ready or get_allocated_routes(version)) and not (
        template.stateful or _is_database(version)
    ):
        return False

    def has_opened(task: Task) -> bool:
        if not task.state.is_terminal:
            return task.state >= TaskState.STARTING
        return not was_never_ready and task.has_run and task.created_at >= last_start

    return any(
        has_opened(task) and (is_pinned or sources & _get_writable_sources(snapshot.template_of(task)))
        for task in tasks
        if task not in own
    )


def _get_writable_sources(template: Template) -> set[str]:
    return {mount.source for mount in template.spec.container.mounts if may_hold_data(mount)}


# -- services ------------------------------------------------------------------------------------------------
def _is_database(service: Service) -> bool:
    return has_database_program(service.spec.task_template.container) or (
        resembles_database(service.spec) and not get_allocated_routes(service)
    )


def _has_own_data(service: Service, failed: Service) -> bool:
    """Return True if the service may be an unknown database, rather than a part of the failed application."""
    own, shared = _list_sources(service.spec), _list_sources(failed.spec)
    if not own or not own.isdisjoint(shared):
        return False
    if has_same_build(service, failed):
        return bool(shared)  # two servers of one kind, unlike a stateless web service and its worker
    return not (
        get_allocated_routes(service) or has_build_tag(service.spec.task_template.container.short_image)
    )


def _list_sources(spec: ServiceSpec) -> set[str]:
    return {mount.source for mount in list_data_mounts(spec.task_template.container)}


# -- tasks ---------------------------------------------------------------------------------------------------
def _uses_data_of(snapshot: Snapshot, task: Task, spec: ServiceSpec) -> bool:
    template = snapshot.template_of(task)
    if task.status.anonymous_volumes and template.service_name == spec.name:
        return True
    return any(mount.source in _list_sources(spec) for mount in list_data_mounts(template.spec.container))


def _has_image_of(snapshot: Snapshot, task: Task, spec: ServiceSpec) -> bool:
    return get_build(ServiceSpec(task_template=snapshot.template_of(task).spec)) == get_build(spec)


def _has_started(task: Task) -> bool:
    if task.state is TaskState.READY:
        return task.desired_state is TaskState.RUNNING  # its node may not have reported the start yet
    if task.state is TaskState.SHUTDOWN:
        return task.was_ready or bool(task.status.uptime)
    return task.state >= TaskState.STARTING and not task.never_ran


def _became_ready(snapshot: Snapshot, service: Service, task: Task) -> bool:
    is_recorded = snapshot.feature_level >= PAST_READINESS.level
    was_ready = task.is_ready or task.was_ready
    if was_ready and (has_check(service) or task.status.open_ports):
        return True
    if not task.state.is_terminal:
        return was_ready and not is_recovering(snapshot, task)
    return (was_ready or not is_recorded) and task.uptime >= MIN_UNCHECKED_UPTIME
