"""The work that a deploy leaves to the controller: services to watch and dependents to restart. Pure."""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from manager.queries.lifecycle.drift import (
    has_equivalent_template,
    is_equivalent_ignoring_files,
    is_same_version,
    satisfies_placement,
)
from manager.queries.lifecycle.policies import is_updating
from manager.queries.services.secret_versions import get_hot_reload_option, with_latest_versions
from manager.queries.stacks.revisions import is_revisioned
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.sidecars import parse_main_service
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.deployments import Deployment, DeploymentOptions, DeploymentState, PendingRestart
from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL
from shoal_common.api.states import TaskState


class Rollout(Struct, frozen=True, gc=False):
    """Initial values for the `Deployment` fields of the same names."""

    services: Mapping[str, Id]
    pending_restarts: tuple[PendingRestart, ...]


def plan_rollout(
    before: Snapshot, after: Snapshot, stack: str, previous: Deployment | None, options: DeploymentOptions
) -> Rollout:
    """Return the rollout of the deploy that turns `before` into `after`.

    `previous` is the stack's latest deployment, whose unfinished work is inherited. Services that the deploy
    leaves alone are not watched, because a rollback would not repair them.
    """
    services = {
        service.spec.name: service
        for service in after.services_of_stack(stack).values()
        if is_revisioned(service)
    }
    changed = [
        service
        for service in services.values()
        if _is_changed(before, after, service) and (options.rollback_to or not _is_idle_job(before, service))
    ]
    unfinished = _list_unfinished(after, stack, previous)
    recreated = {service.spec.name for service in changed if _is_recreated(before, after, service)}

    triggers = (
        {restart.service: {*restart.after} for restart in previous.pending_restarts} if previous else {}
    )
    if options.restart_dependents:
        for name in options.restart_only or services:
            if name in services and (dependencies := recreated & get_restart_triggers(services[name])):
                triggers.setdefault(name, set()).update(dependencies)
    # New tasks already wait for their dependencies, so a service that gets some needs no restart.
    restarted = recreated | {service.spec.name for service in changed if _is_forced(before, service)}
    pending = tuple(
        PendingRestart(service=name, after=tuple(sorted(dependencies)))
        for name, dependencies in sorted(triggers.items())
        if name in services and name not in restarted and can_restart(after, services[name])
    )
    return Rollout(with_sidecars(after, (*changed, *unfinished)), pending)


def inherit_rollout(
    snapshot: Snapshot, stack: str, changed: Sequence[Service], previous: Deployment | None
) -> Rollout:
    """Return the rollout of a deploy whose changes are already stored. It adds no restarts of its own."""
    names = {service.spec.name for service in changed}
    pending = (
        tuple(item for item in previous.pending_restarts if item.service not in names) if previous else ()
    )
    return Rollout(with_sidecars(snapshot, (*changed, *_list_unfinished(snapshot, stack, previous))), pending)


def _list_unfinished(snapshot: Snapshot, stack: str, previous: Deployment | None) -> list[Service]:
    return [
        service
        for service in snapshot.services_of_stack(stack).values()
        if previous is not None
        and is_revisioned(service)
        and service.spec.name in previous.services
        and (previous.state is DeploymentState.RUNNING or is_updating(service))
    ]


def get_restart_triggers(service: Service) -> set[str]:
    """Return the full names of the dependencies whose recreation restarts the service."""
    labels, main = service.spec.labels, service.extensions.companion_of
    names = filter(None, labels.get(RESTARTS_AFTER_LABEL, "").split(","))
    # A sidecar's tasks are already replaced together with their main tasks.
    excluded = {parse_main_service(main).name} if main else set()
    return {f"{labels.get(STACK_LABEL, '')}_{name}" for name in names} - excluded


def can_restart(snapshot: Snapshot, service: Service) -> bool:
    """Return False if the service is new, stopped or scheduled. A restart would trigger a scheduled job."""
    tasks = snapshot.tasks_of(service.id).values()
    return service.runs is None and any(task.is_desired or task.state is TaskState.COMPLETE for task in tasks)


def with_sidecars(snapshot: Snapshot, services: Iterable[Service]) -> dict[str, Id]:
    """Return the IDs of the services by name, along with their sidecars, which are replaced with them."""
    ids = {id_ for service in services for id_ in (service.id, *find_sidecars(snapshot, service.id))}
    return dict(sorted((snapshot.services[id_].spec.name, id_) for id_ in ids))


def _is_changed(before: Snapshot, after: Snapshot, service: Service) -> bool:
    old = before.services.get(service.id)
    if old is None or old.extensions != service.extensions:
        return True
    return old.spec != service.spec or _has_new_files(after, service)


def _is_idle_job(before: Snapshot, service: Service) -> bool:
    """Return True for a job that the deploy changes without running it, as when it gets a new secret."""
    old = before.services.get(service.id)
    if old is None or service.job_status is None or service.runs is not None:
        return False
    return service.is_job_skipped or service.job_iteration == old.job_iteration


def _is_forced(before: Snapshot, service: Service) -> bool:
    old = before.services.get(service.id, service)
    return old.spec.task_template.force_update != service.spec.task_template.force_update


def _has_new_files(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service is about to be updated to new secret or config versions."""
    return with_latest_versions(snapshot, service.spec, service) != service.spec


def _is_recreated(before: Snapshot, after: Snapshot, service: Service) -> bool:
    """Return True if the deploy replaces containers of a changed service."""
    old = before.services.get(service.id)
    if old is None or service.runs is not None:
        return False
    can_reload = bool(get_hot_reload_option(service))
    tasks = [task for task in after.tasks_of(service.id).values() if task.desired_state < TaskState.REMOVE]
    live = [task for task in tasks if task.is_desired and not task.state.is_terminal]
    if not live:
        # Starting an exited service again does not recreate it, unless its spec has changed.
        return any(
            has_equivalent_template(before, task, old)
            and not is_same_version(after, service, task.template_version)
            for task in tasks
        )
    if _has_new_files(after, service) and not can_reload:
        return True
    return old.template_version != service.template_version and any(
        _is_replaced(after, service, task, can_reload=can_reload) for task in live
    )


def _is_replaced(snapshot: Snapshot, service: Service, task: Task, *, can_reload: bool) -> bool:
    is_equivalent = is_equivalent_ignoring_files if can_reload else has_equivalent_template
    return not is_equivalent(snapshot, task, service) or not satisfies_placement(snapshot, task, service)
