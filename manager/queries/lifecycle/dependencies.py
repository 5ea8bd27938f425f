"""Service startup ordering: `depends_on` conditions and pre-start hooks. Pure.

A blocked service has its tasks prepared but not started. This applies to every start: initial deployment,
update and restart. A failed dependency never stops running tasks, and an update keeps the old tasks until the
new ones may start.

A dependency on job completion, such as a migration, only gates the first start of each version. A version
that has already run does not wait for the job's next run. Otherwise a failed migration would block restarts
of the working version. A rollback does not wait for the job either.

A start is an event, so a dependency that has exited since then still counts as started. One that has ended
for good, or was removed, cannot become healthy, so it does not block a version that has already run.

Prepared tasks reserve node resources. They release them if a dependency is unschedulable, to avoid deadlock.

Pre-start hooks are checked after all dependencies. `pre_start.py` runs them. A build is released as a unit,
so a new version also waits for the hooks of its dependencies, and of the services of its stack that get the
same new build. That wait outlasts the rollback of such a service, because the migration is still missing.
Once a hook has failed, new replicas and scheduled runs use the previous version instead of waiting.

A `docker stack deploy` holds the versions that it has changed until it ends. If it never sends a hook's
service, the services that left that one's build wait as if its hook had failed.

Admission rejects dependency cycles. If concurrent requests still create one, its services do not block each
other.
"""

from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import NamedTuple

from manager.data.replicas import get_project_id
from manager.queries.availability.disruption import get_main_service
from manager.queries.availability.retries import will_resume
from manager.queries.availability.roles import get_primary
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.drift import (
    has_equivalent_template,
    is_same_version,
    is_task_unreachable,
    is_task_unschedulable,
)
from manager.queries.lifecycle.policies import is_paused
from manager.queries.services.builds import (
    get_build,
    has_gone_back_without,
    has_same_build,
    has_skipped_build,
)
from manager.queries.services.stopped import is_stopped
from manager.queries.stacks.revisions import is_revisioned
from manager.store.indexes import Slot, has_had_hooks, slot_of
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.images.images import identify_build
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.services.exit_reasons import WAITING_FOR_SERVICE
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.specs import STACK_LABEL, Mode, replica_count, service_mode
from shoal_common.api.states import Kind, TaskState
from shoal_common.text.suggestion import Suggestion

HEALTHY, COMPLETED = "service_healthy", "service_completed_successfully"


class Blocker(NamedTuple):
    """A service that blocks another from starting. It may not exist yet. The hold of a run has no name."""

    name: str
    reason: str
    lost_node: Node | None = None
    """An unreachable node on which the blocking service may still be running."""
    needs_update: bool = False
    """True if only another update can end the wait, because a pre-start hook has failed or won't run."""


def can_be_blocked(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service has dependencies or hooks, is held, or is in a stack that has hooks."""
    options, stack = service.extensions, service.spec.labels.get(STACK_LABEL, "")
    return bool(
        options.depends_on or options.pre_start or service.run_change or snapshot.hook_owners_of(stack)
    )


def is_held_by_run(snapshot: Snapshot, service: Service) -> bool:
    """Return True until the `docker stack deploy` that brought this version has ended."""
    if service.run_change is None or not service.run_change.is_held:
        return False
    return service.template_version == snapshot.services.get(service.id, service).template_version


def find_blocker(snapshot: Snapshot, service: Service) -> Blocker | None:
    """Return the dependency or hook that blocks the service's tasks, or None if they may start."""
    if is_held_by_run(snapshot, service):
        return Blocker("", "waiting for Docker's CLI to send the rest of the stack")
    return (
        find_blocking_dependency(snapshot, service)
        or _find_blocking_hook(snapshot, service)
        or _find_build_blocker(snapshot, service)
    )


def describe_missing_dependency(snapshot: Snapshot, service: Service) -> str:
    """Return why a new version of the service would wait for one that does not exist, or an empty string."""
    for dependency in service.extensions.depends_on:
        if snapshot.get_by_name(Kind.SERVICE, dependency.service) is None:
            sibling = find_stack_sibling(snapshot, service, dependency.service)
            hint = f" (did you mean {sibling}?)" if sibling else ""
            return f"{WAITING_FOR_SERVICE}{dependency.service}, which does not exist{hint}"
    return ""


def find_stack_sibling(snapshot: Snapshot, service: Service, name: str) -> str:
    """Return the full name of the service that the stack's file calls `name`, or an empty string."""
    stack = service.spec.labels.get(STACK_LABEL)
    return f"{stack}_{name}" if stack and snapshot.get_by_name(Kind.SERVICE, f"{stack}_{name}") else ""


def find_blocking_dependency(snapshot: Snapshot, service: Service) -> Blocker | None:
    """Return the first unsatisfied `depends_on` entry, else a dependency's pending hook, or None."""
    for dependency in service.extensions.depends_on:
        name = dependency.service
        other = snapshot.get_by_name(Kind.SERVICE, name)
        if not isinstance(other, Service):
            if has_version_run(snapshot, service):
                continue
            return Blocker(name, describe_missing_dependency(snapshot, service))
        reason = _describe_unmet_condition(snapshot, service, dependency, other) or _describe_pending_update(
            snapshot, service, other
        )
        if not reason:
            continue
        if dependency.condition == COMPLETED and (
            is_rolling_back(service) or has_version_run(snapshot, service)
        ):
            continue
        if _has_ended_for_good(snapshot, other) and has_version_run(snapshot, service):
            continue
        if _depends_on(snapshot, other, service):
            return None  # ignore dependency cycles
        return Blocker(other.spec.name, reason)
    owner = next(_iter_migrating_dependencies(snapshot, service), None)
    return None if owner is None else _find_blocking_hook(snapshot, owner)


def _describe_pending_update(snapshot: Snapshot, service: Service, dependency: Service) -> str:
    """Describe the dependency update that blocks a project service's new version, or return an empty string.

    As in Compose, dependencies are updated first, so they are running while their dependents shut down.
    """
    template = snapshot.templates.get((service.id, service.template_version))
    if template is None or not get_project_id(snapshot, template):
        return ""
    if dependency.job_status is not None or dependency.canaries is not None or is_paused(dependency):
        return ""
    outdated = snapshot.select_tasks(
        dependency.id,
        lambda task: (
            task.is_desired
            and not (task.state.is_terminal or has_equivalent_template(snapshot, task, dependency))
        ),
    )
    has_outdated_tasks = any(not is_task_unreachable(snapshot, task) for task in outdated)
    if not has_outdated_tasks or has_version_run(snapshot, service):
        return ""
    return f"{WAITING_FOR_SERVICE}{dependency.spec.name} to finish its update"


def get_wait_reason(snapshot: Snapshot, service: Service) -> str:
    """Describe what blocks the service's tasks from starting, or return an empty string."""
    blocker = find_blocker(snapshot, service)
    return "" if blocker is None else blocker.reason


def is_behind_failed_hook(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service's version can't start until someone updates a service."""
    blocker = find_blocker(snapshot, service) if can_be_blocked(snapshot, service) else None
    return blocker is not None and blocker.needs_update


def awaits_migration(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service's version has yet to pass its own pre-start hooks, or those of others."""
    return can_be_blocked(snapshot, service) and (
        is_held_by_run(snapshot, service)
        or _is_migrating(snapshot, service)
        or bool(list_awaited_hook_owners(snapshot, service))
    )


def has_version_run(snapshot: Snapshot, service: Service) -> bool:
    """Return True if any task of the service's current version has been started."""
    tasks = (task for task, _ in snapshot.sample_tasks(service.id))
    return any(was_started(task) and has_equivalent_template(snapshot, task, service) for task in tasks)


def was_started(task: Task) -> bool:
    """Return True if the task was allowed to start, or replaces a task that was."""
    return task.may_start or TaskState.READY < task.desired_state <= TaskState.COMPLETE


def should_release_resources(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service is blocked, directly or transitively, on an unschedulable service."""
    seen, stack = {service.id}, [service]
    while stack:
        waiting = stack.pop()
        if not get_wait_reason(snapshot, waiting):
            continue
        for dependency in waiting.extensions.depends_on:
            other = snapshot.get_by_name(Kind.SERVICE, dependency.service)
            if not isinstance(other, Service) or other.id in seen:
                continue
            if not _describe_unmet_condition(snapshot, waiting, dependency, other):
                continue
            if _is_unschedulable(snapshot, other):
                return True
            seen.add(other.id)
            stack.append(other)
        job = get_pre_start_job(snapshot, waiting)
        if job is not None and _is_unschedulable(snapshot, job):
            return True
        owners = [owner for owner in list_awaited_hook_owners(snapshot, waiting) if owner.id not in seen]
        seen.update(owner.id for owner in owners)
        stack += owners
    return False


def _is_unschedulable(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the scheduler could not place any of the service's tasks."""
    desired = snapshot.select_tasks(service.id, lambda task: task.is_desired)
    reachable = (task for task in desired if not is_task_unreachable(snapshot, task))
    # This stops at the first task that has been placed.
    first = next(reachable, None)
    return first is not None and all(map(is_task_unschedulable, chain([first], reachable)))


def _list_desired_tasks(snapshot: Snapshot, service: Service) -> list[Task]:
    return [*snapshot.select_tasks(service.id, lambda task: task.is_desired)]


def _describe_unmet_condition(
    snapshot: Snapshot, service: Service, dependency: Dependency, dependency_service: Service
) -> str:
    """Describe the dependency's unmet condition, or return an empty string if it is met."""
    name = dependency_service.spec.name
    if dependency.condition == COMPLETED:
        completions, total = count_completions(snapshot, dependency_service)
        if completions >= total:
            return ""
        return f"{WAITING_FOR_SERVICE}{name} to complete ({completions} of {total} tasks completed)"
    if service_mode(dependency_service.spec) is Mode.REPLICATED and not replica_count(
        dependency_service.spec
    ):
        return ""  # a dependency scaled to 0 does not block
    tasks = snapshot.select_tasks(
        dependency_service.id, lambda task: task.is_desired and task.state >= TaskState.STARTING
    )
    if dependency.condition == HEALTHY:
        is_met = any(
            (task.is_ready or task.is_partly_ready) and not is_task_unreachable(snapshot, task)
            for task in tasks
        )
        goal = "to become healthy"
        # A sidecar, such as Redis Sentinel, may be what elects the primary.
        is_sidecar = get_main_service(snapshot, service).id == dependency_service.id
        if is_met and dependency_service.extensions.primary is not None and not is_sidecar:
            primary = get_primary(snapshot, dependency_service.id)
            if primary is None or not (primary.is_ready and primary.is_desired):
                return f"{WAITING_FOR_SERVICE}{name} to have a ready primary"
    else:
        is_met = any(_has_started(snapshot, task) for task in tasks) or _has_run_and_exited(
            snapshot, dependency_service
        )
        goal = "to start"
    if is_met:
        return ""
    desired = sum(count for task, count in snapshot.sample_tasks(dependency_service.id) if task.is_desired)
    return f"{WAITING_FOR_SERVICE}{name} {goal} (0 of {desired} tasks)"


def _has_started(snapshot: Snapshot, task: Task) -> bool:
    """Return True once the task's container has started, even if it is not yet healthy."""
    if task.state is not TaskState.STARTING:
        return TaskState.STARTING < task.state <= TaskState.COMPLETE
    node = snapshot.nodes.get(task.node_id)
    if node is None:
        return True
    return task.status.container is not None and task.status.container.pid != 0


def _has_run_and_exited(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the last task to end in a slot ran the current version, and exited by itself.

    Tasks that were stopped do not count, so services start in order again after a `stop` or a reboot.
    """
    return any(
        _has_exited(snapshot, task)
        and not task.never_ran
        and has_equivalent_template(snapshot, task, service)
        for task in _list_last_ended_tasks(snapshot, service)
    )


def _has_ended_for_good(snapshot: Snapshot, service: Service) -> bool:
    """Return True if all of the service's tasks have exited, and none is going to be replaced."""
    is_job = service.job_status is not None
    if not all(
        is_job and task.state is TaskState.COMPLETE for task in _list_desired_tasks(snapshot, service)
    ):
        return False
    ended = _list_last_ended_tasks(snapshot, service)
    return bool(ended) and all(_has_exited(snapshot, task) for task in ended)


def _has_exited(snapshot: Snapshot, task: Task) -> bool:
    return task.state in (TaskState.COMPLETE, TaskState.FAILED) and not will_resume(snapshot, task)


def _list_last_ended_tasks(snapshot: Snapshot, service: Service) -> list[Task]:
    """Return the newest terminated task of each slot. For a job, only the current iteration counts."""
    ended = (
        task
        for task in snapshot.tasks_of(service.id).values()
        if task.state.is_terminal and task.job_iteration == service.job_iteration
    )
    return list({slot_of(task): task for task in sorted(ended, key=creation_order)}.values())


# -- pre-start hooks -----------------------------------------------------------------------------------------
def find_all_dependencies(snapshot: Snapshot, service: Service) -> dict[str, Service]:
    """Return the existing services that the service depends on, directly or indirectly, by name."""
    found: dict[str, Service] = {}
    unvisited = [service]
    while unvisited:
        for dependency in unvisited.pop().extensions.depends_on:
            other = snapshot.get_by_name(Kind.SERVICE, dependency.service)
            if isinstance(other, Service) and dependency.service not in found:
                found[dependency.service] = other
                unvisited.append(other)
    return found


def get_pre_start_job(snapshot: Snapshot, service: Service) -> Service | None:
    """Return the job that runs the service's pre-start hooks, or None if it has not been created."""
    job = snapshot.get_by_name(Kind.SERVICE, pre_start_job_name(service.spec.name))
    return job if isinstance(job, Service) else None


def get_failed_pre_start_job(snapshot: Snapshot, service: Service) -> Service | None:
    """Return the pre-start job if a hook failed for the current version and paused the update."""
    job = get_pre_start_job(snapshot, service)
    if job is None or job.hook_run is None or not job.hook_run.has_given_up:
        return None
    is_current = bool(service.extensions.pre_start) and job.hook_run.version == service.template_version
    return job if is_current else None


def has_pending_hooks(snapshot: Snapshot, service: Service) -> bool:
    """Return True if pre-start hooks must still succeed before the current version may start.

    Hooks run once per version, and after an edit. Restarts, rollbacks and scaling do not rerun them.
    """
    if not service.extensions.pre_start or is_rolling_back(service):
        return False
    stored = snapshot.services.get(service.id, service)
    if (
        service.template_version != stored.template_version
        and not (stored.previous_extensions or stored.extensions).pre_start
    ):
        return False  # an old version that predates the hooks
    return not any(
        is_same_version(snapshot, service, version)
        and snapshot.templates[service.id, version].spec.force_update >= service.hook_generation
        for version in _list_cleared_versions(snapshot, service)
    )


def _list_cleared_versions(snapshot: Snapshot, service: Service) -> set[int]:
    """Return the template versions whose hooks have succeeded, or whose tasks were allowed to start."""
    job = get_pre_start_job(snapshot, service)
    versions = set() if job is None or job.hook_run is None else {*job.hook_run.completed_versions}
    return versions | {
        task.template_version for task, _ in snapshot.sample_tasks(service.id) if was_started(task)
    }


def _find_blocking_hook(snapshot: Snapshot, service: Service) -> Blocker | None:
    if not has_pending_hooks(snapshot, service):
        return None
    name, job = pre_start_job_name(service.spec.name), get_pre_start_job(snapshot, service)
    reason = f"{WAITING_FOR_SERVICE}{name} to complete"
    if job is None:
        return Blocker(name, reason)
    if job.hook_run is not None and job.hook_run.number:
        position = f"step {job.hook_run.number} of {len(job.hook_run.hooks)}"
        if job.hook_run.has_given_up:
            reason = f"waiting for a service update because service {name} failed in {position}"
            return Blocker(name, reason, needs_update=is_paused(service))
        reason += f" ({position})"
    for task in _list_desired_tasks(snapshot, job):
        if is_task_unreachable(snapshot, task) and not task.state.is_terminal:
            node = snapshot.nodes.get(task.node_id)
            node_name = task.node_id if node is None else node.description.hostname
            is_manager = node is not None and node.member is not None
            removal = f"remove it with `{Suggestion('node rm --force', node_name)}`"
            if is_manager:
                removal = f"demote it with `{Suggestion('node demote', node_name)}` and then remove it"
            reason = (
                f"service {name} may still be running on {node_name}, which is down. Restart {node_name} "
                f"or, if it is permanently lost, {removal}"
            )
            return Blocker(name, reason, lost_node=node)
    return Blocker(name, reason)


# -- the hooks of other services -----------------------------------------------------------------------------
def list_awaited_hook_owners(snapshot: Snapshot, service: Service) -> list[Service]:
    """Return the other services whose pre-start hooks must succeed before this one's version may start."""
    return [*_iter_migrating_dependencies(snapshot, service), *_iter_awaited_builds(snapshot, service)]


def _iter_migrating_dependencies(snapshot: Snapshot, service: Service) -> Iterator[Service]:
    if not service.extensions.depends_on or is_rolling_back(service):
        return
    is_current = partial(is_same_version, snapshot, service)
    if any(map(is_current, _list_cleared_versions(snapshot, service))):
        return
    for other in find_all_dependencies(snapshot, service).values():
        is_awaited = _is_migrating(snapshot, other) and _is_in_release(snapshot, service, other)
        if is_awaited and not _depends_on(snapshot, other, service):
            yield other


def _iter_awaited_builds(snapshot: Snapshot, service: Service) -> Iterator[Service]:
    for owner in _list_build_owners(snapshot, service):
        if not _is_needed_by_hooks(snapshot, service, owner):
            yield owner


def _find_build_blocker(snapshot: Snapshot, service: Service) -> Blocker | None:
    owner = next(_iter_awaited_builds(snapshot, service), None)
    if owner is None:
        return None
    if _is_migrating(snapshot, owner):
        return _find_blocking_hook(snapshot, owner)
    name = owner.spec.name
    reason = f"service {name} was rolled back before its pre-start hook succeeded with this image"
    if service.omitted_build and not has_gone_back_without(owner, service):
        reason = f"the deployment left out service {name}, whose pre-start hook has not run with this image"
    return Blocker(name, f"waiting for a service update because {reason}", needs_update=True)


def _list_build_owners(snapshot: Snapshot, service: Service) -> list[Service]:
    """Return the stack's other services that got this one's new build, and have yet to migrate for it."""
    owners = snapshot.hook_owners_of(service.spec.labels.get(STACK_LABEL, ""))
    build = get_build(service.spec)

    def has_yet_to_migrate(owner: Service) -> bool:
        if has_same_build(owner, service):
            return _is_migrating(snapshot, owner)
        if service.omitted_build not in ("", build) and (
            _is_migrating(snapshot, owner)
            or (owner.extensions.pre_start and get_build(owner.spec) == service.omitted_build)
        ):
            return True
        # The next release can reach the owner first, and must not let the failed one start.
        is_superseded = has_skipped_build(owner, build) and _is_migrating(snapshot, owner)
        return (is_superseded or has_gone_back_without(owner, service)) and any(
            past.extensions.pre_start and get_build(past.spec) == build for past in owner.history
        )

    return [
        owner
        for owner in sorted(owners.values(), key=lambda owner: owner.spec.name)
        if owner.id != service.id
        and has_yet_to_migrate(owner)
        and _is_in_release(snapshot, service, owner)
        and not (_has_run_build(snapshot, owner, build) or _has_run_build(snapshot, service, build))
    ]


def _is_migrating(snapshot: Snapshot, service: Service) -> bool:
    return has_pending_hooks(snapshot, service) and not is_stopped(service.spec)


def _is_in_release(snapshot: Snapshot, service: Service, owner: Service) -> bool:
    """Return False for a one-off container, which may be the repair of a failed hook, and in a first deploy.

    A deploy that only creates services has no old version to serve a hook that needs an undeclared one.
    """
    if not is_revisioned(service):
        return False
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    has_history = service.history or owner.history or service.omitted_build
    return bool(has_history or (revision is not None and revision.summary.updated))


def _has_run_build(snapshot: Snapshot, service: Service, build: str) -> bool:
    versions = _list_cleared_versions(snapshot, service)
    templates = filter(None, (snapshot.templates.get((service.id, version)) for version in versions))
    return any(identify_build(template.spec.container.image) == build for template in templates)


def _is_needed_by_hooks(snapshot: Snapshot, service: Service, owner: Service) -> bool:
    """Return True if the owner's hooks may wait for the service, also by way of another service's hooks."""
    seen, unvisited = set[Id](), [owner]
    while unvisited:
        for dependency in find_all_dependencies(snapshot, unvisited.pop()).values():
            main = get_main_service(snapshot, dependency)
            # A main task and its sidecars start together.
            for key in {main.id, *find_sidecars(snapshot, main.id)} - seen:
                seen.add(key)
                unvisited += [snapshot.services[key], *_list_build_owners(snapshot, snapshot.services[key])]
    return service.id in seen


def list_hook_waiters(snapshot: Snapshot, service: Service) -> set[Id]:
    """Return the services whose wait for other services' hooks a change of this service or job can end."""
    if service.hook_run is not None:
        service = snapshot.services.get(service.hook_run.service_id, service)
    if not has_had_hooks(service):
        return set()
    found, unvisited = set[Id](), [service]
    while unvisited:
        added = {*snapshot.dependents_of(unvisited.pop().spec.name)} - found
        found |= added
        unvisited += (snapshot.services[key] for key in added)
    return found | {*snapshot.services_of_stack(service.spec.labels.get(STACK_LABEL, ""))}


# -- jobs ----------------------------------------------------------------------------------------------------
def count_completions(snapshot: Snapshot, service: Service) -> tuple[int, int]:
    """Return the service's (completed, required) task counts.

    Only the latest task of each slot counts. It must belong to the current iteration for a job, or match the
    current template otherwise.
    """
    is_job = service.job_status is not None
    iteration = service.job_iteration
    latest_by_slot: dict[Slot, Task] = {}
    for task in snapshot.tasks_of(service.id).values():
        slot = slot_of(task)
        if task.job_iteration == iteration and (
            slot not in latest_by_slot or creation_order(latest_by_slot[slot]) < creation_order(task)
        ):
            latest_by_slot[slot] = task
    completions = 0
    for task in latest_by_slot.values():
        if task.state is TaskState.COMPLETE and (
            is_job or (has_equivalent_template(snapshot, task, service) and not task.was_stopped_by_operator)
        ):
            completions += 1

    job = service.spec.mode.replicated_job
    if job is not None:
        return completions, job.total_completions or job.max_concurrent or 1
    if service_mode(service.spec) is Mode.REPLICATED:
        expected = replica_count(service.spec)
    else:
        expected = 1
    # A global service has no replica count, so derive the total from its slots.
    return completions, max(expected, len(latest_by_slot))


def creation_order(task: Task) -> tuple[bool, int, int, str]:
    """Sort key that orders a slot's tasks from oldest to newest.

    A desired task follows those that it replaced, even if the leader's clock went back in between.
    """
    return (task.is_desired, task.created_at, task.restarts, task.id)


def _depends_on(snapshot: Snapshot, source: Service, target: Service) -> bool:
    """Return True if `source` depends on `target`, directly or transitively."""
    seen, stack = {source.id}, [source]
    while stack:
        for dependency in stack.pop().extensions.depends_on:
            other = snapshot.get_by_name(Kind.SERVICE, dependency.service)
            if not isinstance(other, Service) or other.id in seen:
                continue
            if other.id == target.id:
                return True
            seen.add(other.id)
            stack.append(other)
    return False
