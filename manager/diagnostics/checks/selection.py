"""Selects the services that a status must examine to report the problems of a few. No I/O.

The status reports a cause once, for all services that it affects. So it also examines the services that can
share a cause with the named ones: those of the same stack, their dependencies and dependents, and those that
have the same error. The result is closed under these relations, so a selected service has the problems that
it has in the whole status. The exception is `MAX_SCHEDULING_ANALYSES`, which then counts only the selection.
"""

from collections.abc import Collection, Hashable, Iterator
from functools import cache

from manager.queries.lifecycle.drift import get_placement_constraints
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.hooks import get_hook_owner_name, pre_start_job_name
from shoal_common.api.services.sidecars import parse_main_service
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.states import Kind, TaskState


def select_related_services(snapshot: Snapshot, service_ids: Collection[Id], stack: str) -> list[Id]:
    """Return the services, those of `stack`, and all that can share a cause with any of them."""

    @cache
    def group_by_error() -> dict[Hashable, list[Id]]:
        groups: dict[Hashable, list[Id]] = {}
        for service in snapshot.services.values():
            for error in _list_errors(snapshot, service):
                groups.setdefault(error, []).append(service.id)
        return groups

    selected, stacks = set[Id](), {stack, ""}
    unvisited = [*service_ids, *(snapshot.services_of_stack(stack) if stack else ())]
    while unvisited:
        service = snapshot.services.get(unvisited.pop())
        if service is None or service.id in selected:
            continue
        selected.add(service.id)
        if (name := service.spec.labels.get(STACK_LABEL, "")) not in stacks:
            stacks.add(name)
            unvisited += snapshot.services_of_stack(name)
        unvisited += _iter_dependencies_and_dependents(snapshot, service)
        for error in _list_errors(snapshot, service):
            unvisited += group_by_error().pop(error, ())
    return sorted(selected)


def _iter_dependencies_and_dependents(snapshot: Snapshot, service: Service) -> Iterator[Id]:
    """Also yield the others that wait for the same name, which may belong to no service."""
    name, options = service.spec.name, service.extensions
    names = {name, get_hook_owner_name(name), pre_start_job_name(name)}
    names.update(dependency.service for dependency in options.depends_on)
    if options.companion_of:
        names.add(parse_main_service(options.companion_of).name)
    for other in names:
        yield from snapshot.dependents_of(other)
        if (found := snapshot.get_by_name(Kind.SERVICE, other)) is not None:
            yield found.id


def _list_errors(snapshot: Snapshot, service: Service) -> set[Hashable]:
    """Return the errors by which `check_services` can group the service with others."""
    constraints = get_placement_constraints(service.spec.task_template.placement)
    tasks = snapshot.select_tasks(
        service.id, lambda task: task.state < TaskState.ASSIGNED or task.state.is_terminal
    )
    errors: set[Hashable] = {
        (task.status.err, constraints if task.state is TaskState.PENDING else ())
        for task in tasks
        if task.status.err and (task.was_rejected or not task.state.is_terminal)
    }
    return errors | {(service.pending_reason, ())} if service.pending_reason else errors
