"""The rule that no automatic rollback downgrades a database. Pure.

A database converts its data when a new version starts, and its previous image may be unable to read the
result. It therefore stays once a new image has started on its data, unless that image exited without ever
becoming ready. Rollbacks of services and of stacks ask here, and so do restarts of an old version.

Such an image may have converted the data all the same. If the restored image then fails, `explain_conversion`
tells the user so.
"""

from collections.abc import Sequence
from itertools import takewhile

from manager.data.earlier_versions import map_lasting_data, uses_data_of
from manager.queries.availability.readiness_checks import has_check
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.working_version import (
    PROBATION_PERIOD,
    describe_exit,
    has_crashed,
    is_recovering,
)
from manager.queries.services.builds import get_build
from manager.queries.services.sites import get_allocated_routes
from manager.queries.stacks.revisions import is_blamed, unpack_content
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.images.images import has_build_tag
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.exit_reasons import ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY, format_task_error
from shoal_common.api.specs import SECOND, STACK_LABEL, ServiceSpec
from shoal_common.api.stacks.deployments import Revision
from shoal_common.api.states import TaskState
from shoal_common.api.storage.databases import Protection, recognize_database
from shoal_common.text.suggestion import Suggestion

MIN_UNCHECKED_UPTIME = 5 * SECOND
"""A task without a check is ready at once, even if it is about to reject its data."""


def explain_downgrade(
    snapshot: Snapshot, service: Service, target: ServiceSpec | None, failed: Sequence[Service] = ()
) -> str:
    """Return why the service must not return to `target`, or "". `failed` has the causes of the rollback."""
    if target is None or service.job_status is not None or get_build(target) == get_build(service.spec):
        return ""
    is_guessed = bool(failed) and all(_has_own_data(snapshot, service, item) for item in failed)
    if not (is_guessed or _is_database(service)):
        return ""
    for slot in sorted({*map(slot_of, snapshot.tasks_of(service.id).values())}):
        if task := find_upgrading_task(snapshot, slot, target):
            image = snapshot.template_of(task).spec.container.short_image
            return (
                f"{service.spec.name} has started {image} on its data, which the earlier image may not read"
            )
    return ""


def find_upgrading_task(
    snapshot: Snapshot, slot: Slot, target: ServiceSpec, *, is_strict: bool = False
) -> Task | None:
    """Return the task that shows that another image has taken over the data that `target` had in a slot.

    With `is_strict`, any task that may have run counts, even if it exited at once.
    """
    tasks = sorted(snapshot.tasks_of_slot(*slot), key=creation_order, reverse=True)
    started = (
        task
        for task in tasks
        if (_has_started(task) or (is_strict and task.has_run)) and uses_data_of(snapshot, task, target)
    )
    newer = [*takewhile(lambda task: not _has_image_of(snapshot, task, target), started)]
    # Once a version has exited, its restarts prove nothing until one of them becomes ready.
    exited = {
        task.template_version for task in newer if task.end_cause in (ENDED_BY_ITSELF, ENDED_OUT_OF_MEMORY)
    }
    service = snapshot.services[slot[0]]
    return next(
        (
            task
            for task in reversed(newer)
            if is_strict or task.template_version not in exited or _became_ready(service, task)
        ),
        None,
    )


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
    """Return True if restarting the old `version` in the slot could downgrade its data."""
    tasks = snapshot.tasks_of_slot(*slot)
    overlaps = any(task.is_desired and _has_image_of(snapshot, task, version.spec) for task in tasks)
    is_known = snapshot.templates[version.id, version.template_version].stateful or _is_database(version)
    # Any service may be an unknown database, unless it is a website or its versions are meant to overlap.
    if not is_known and (overlaps or get_allocated_routes(version)):
        return False
    # Nobody has asked for the return of a version that was already stopped.
    return find_upgrading_task(snapshot, slot, version.spec, is_strict=not overlaps) is not None


def find_earlier_build(snapshot: Snapshot, task: Task) -> str | None:
    """Return the build that last ran on a prepared task's data, or None unless the task has another one."""
    started = filter(_has_started, snapshot.tasks_of_slot(*slot_of(task)))
    last = max(started, key=creation_order, default=None)
    template = snapshot.template_of(task)
    spec = ServiceSpec(name=template.service_name, task_template=template.spec)
    if last is None or _has_image_of(snapshot, last, spec) or not uses_data_of(snapshot, last, spec):
        return None
    return _get_build(snapshot, last)


# -- after a downgrade ---------------------------------------------------------------------------------------
def explain_conversion(snapshot: Snapshot, service: Service) -> str:
    """Return the likely cause and the ways out if a database fails after a return to its earlier image."""
    for slot in (
        sorted({*map(slot_of, snapshot.tasks_of(service.id).values())}) if _is_database(service) else ()
    ):
        if (newer := find_converting_task(snapshot, service, slot)) is None:
            continue
        later = (
            task for task in snapshot.tasks_of_slot(*slot) if creation_order(task) > creation_order(newer)
        )
        if not any(task.is_unhealthy or (task.has_run and has_crashed(snapshot, task)) for task in later):
            continue
        image, error = snapshot.template_of(newer).spec.container.short_image, describe_exit(newer)
        ending = f' before it exited with "{format_task_error(error)}"' if error else ""
        return (
            f"{image} may have converted the data of {service.spec.name}{ending}, and "
            f"{service.spec.task_template.container.short_image} may be unable to read it. "
            f"Go forward to {image} and fix what `{Suggestion('service logs --tail 20', newer.id)}` shows, "
            "or restore a backup from before the update"
        )
    return ""


def find_converting_task(snapshot: Snapshot, service: Service, slot: Slot) -> Task | None:
    """Return a task of a newer image that ran on a database's data, unless a later one has worked."""
    if not service.history or service.job_status is not None or not _is_database(service):
        return None
    builds = [get_build(past.spec) for past in reversed(service.history)]
    if (current := get_build(service.spec)) not in builds:
        return None
    newer = set(builds[builds.index(current) :]) - set(builds[: builds.index(current) + 1])
    found = []
    for task in sorted(snapshot.tasks_of_slot(*slot), key=creation_order, reverse=True):
        if not _has_started(task) or not uses_data_of(snapshot, task, service.spec):
            continue
        if _get_build(snapshot, task) in newer:
            found.append(task)
        elif found or _became_ready(service, task, min_uptime=int(PROBATION_PERIOD * SECOND)):
            break
    # The rollback may have stopped the last task before it could exit.
    return max(found, key=lambda task: bool(task.end_cause), default=None)


# -- services ------------------------------------------------------------------------------------------------
def _is_database(service: Service) -> bool:
    database = recognize_database(service.spec.task_template.container, service.spec.name)
    return database.gets(
        Protection.NO_WEBSITE_DOWNGRADE if get_allocated_routes(service) else Protection.NO_DOWNGRADE
    )


def _has_own_data(snapshot: Snapshot, service: Service, failed: Service) -> bool:
    """Return True if the service may be an unknown database, rather than a part of an application."""
    if not (own := map_lasting_data(service.spec)):
        return False
    if _has_had_build(failed, service):
        return _are_peers(service, failed)
    if not {*own.values()}.isdisjoint(map_lasting_data(failed.spec).values()):
        return False
    if get_allocated_routes(service) or has_build_tag(service.spec.task_template.container.short_image):
        return False
    # A job proves nothing, because a database's image also runs its backups.
    others = [
        other
        for other in snapshot.services_of_stack(service.spec.labels.get(STACK_LABEL, "")).values()
        if other.id != service.id and other.job_status is None and _has_had_build(other, service)
    ]
    has_roles = any(_get_command(other) != _get_command(service) for other in others)
    return not has_roles or any(_are_peers(service, other) for other in others)


def _has_had_build(service: Service, other: Service) -> bool:
    """Return True if the service has the other's build, or has just left it by a rollback of its own."""
    specs = (service.spec, *(past.spec for past in service.history[:1]))
    return get_build(other.spec) in map(get_build, specs)


def _are_peers(first: Service, second: Service) -> bool:
    """Return True if two services of one build look like servers of one kind, each with its own data."""
    ours, theirs = map_lasting_data(first.spec), map_lasting_data(second.spec)
    if any(ours[path] != theirs[path] for path in ours.keys() & theirs.keys()):
        return True
    is_separate = bool(theirs) and {*ours.values()}.isdisjoint(theirs.values())
    return is_separate and _get_command(first) == _get_command(second)


def _get_command(service: Service) -> tuple[str, ...]:
    container = service.spec.task_template.container
    return (*container.command, *container.args)


# -- tasks ---------------------------------------------------------------------------------------------------
def _has_image_of(snapshot: Snapshot, task: Task, spec: ServiceSpec) -> bool:
    return _get_build(snapshot, task) == get_build(spec)


def _get_build(snapshot: Snapshot, task: Task) -> str:
    return get_build(ServiceSpec(task_template=snapshot.template_of(task).spec))


def _has_started(task: Task) -> bool:
    if task.state is TaskState.READY:
        return task.desired_state is TaskState.RUNNING  # its node may not have reported the start yet
    if task.state is TaskState.SHUTDOWN:
        return task.was_ready or bool(task.status.uptime)
    return task.state >= TaskState.STARTING and not task.never_ran


def _became_ready(service: Service, task: Task, *, min_uptime: int = MIN_UNCHECKED_UPTIME) -> bool:
    was_ready = task.is_ready or task.was_ready
    if was_ready and (has_check(service) or task.status.open_ports):
        return True
    if not task.state.is_terminal:
        return was_ready and not is_recovering(task)
    return was_ready and task.uptime >= min_uptime
