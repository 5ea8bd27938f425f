"""Health check for services that are blocked by a start dependency or a missing main service. No I/O.

If the dependency has a problem, such as a failed migration, the blocked services are added to that problem,
so that each root cause is reported once. Otherwise, the wait is reported only if it is long, the dependency
does not exist, or the dependency may still be running on a lost node.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from manager.deployments.assessment import assess_replicas
from manager.diagnostics.checks.services.slot_scan import SLOW_START_THRESHOLD
from manager.diagnostics.node_removal import suggest_removal
from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.jobs.states import get_active_run
from manager.queries.lifecycle.dependencies import (
    Blocker,
    find_blocker,
    find_stack_sibling,
    get_failed_pre_start_job,
    is_behind_failed_hook,
    should_release_resources,
)
from manager.queries.lifecycle.policies import is_updating
from manager.queries.lifecycle.sidecar_slots import explain_missing_sidecar_tasks, get_sidecar_template
from manager.store.memo import cache_latest
from manager.store.sidecars import find_main_service
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.sidecars import parse_main_service
from shoal_common.api.specs import Mode, replica_count, service_mode
from shoal_common.api.states import Kind, TaskState
from shoal_common.text.suggestion import Suggestion


def append_blocked_note(problem: Problem) -> Problem:
    """Name the waiting services in the context. Call this last, because other steps replace the context."""
    return replace(problem, context="; ".join(filter(None, (problem.context, problem.blocked_note))))


def annotate_blocked_services(
    snapshot: Snapshot, examined: Sequence[Service], problems: Iterable[Problem], now: int
) -> Iterator[Problem]:
    """Yield `problems` annotated with the services they block, then a problem for each other stuck
    dependency.
    """
    blocked = dict(_group_by_root_dependency(snapshot, examined))
    for problem in problems:
        services: list[Service] = []
        for service_id in problem.ids:
            if service_id in blocked:
                # Pop the entry so that only dependencies without a reported problem remain.
                services += blocked.pop(service_id)[1]
        if not services:
            yield problem
            continue
        blocked_note = f"{_describe_waiting(services)} for this dependency"
        if all(is_behind_failed_hook(snapshot, service) for service in services):
            blocked_note = _describe_held(services)
        yield replace(problem, blocked_note=blocked_note, is_note=False)
    for dependency, services in blocked.values():
        exists = snapshot.get_by_name(Kind.SERVICE, dependency.name) is not None
        # A missing dependency, a lost node or a failed hook does not resolve without operator action.
        is_stuck = not exists or dependency.lost_node or dependency.needs_update
        # A start in the future was recorded by a clock that has since been corrected.
        if not is_stuck and abs(now - min(map(_get_wait_start, services))) < SLOW_START_THRESHOLD:
            continue
        names = [service.spec.name for service in services]
        reason = dependency.reason
        remediation = Remediation(
            code="explain_service",
            text="Check the dependency's status",
            command=Suggestion("service why", dependency.name),
            details={"services": [dependency.name]},
        )
        if (node := dependency.lost_node) is not None:
            reason = f"{dependency.name} may still be running on {node.called}, which is down"
            restart = f"Restart {node.called}"
            text = f"{restart}, or remove the node if it is permanently lost"
            remediation = suggest_removal(snapshot, node, text, fallback=restart)
        if dependency.needs_update and any(service.omitted_build for service in services):
            remediation = Remediation(
                code="deploy_whole_stack",
                text=f"Deploy the stack again with {dependency.name}. To do without its hook, force an "
                f"update of {format_name_list(names)}",
                details={"service": dependency.name},
            )
        if not exists:
            reason = f"service {dependency.name} does not exist"
            text = f"Create {dependency.name}, or remove the dependency from {format_name_list(names)}"
            if sibling := find_stack_sibling(snapshot, services[0], dependency.name):
                text = f"Give {format_name_list(names)} the dependency's full name, {sibling}"
            remediation = Remediation(
                code="create_dependency", text=text, details={"service": dependency.name}
            )
        yield Problem(
            type_key=f"waits-for {dependency.name}",
            kind=Kind.SERVICE,
            ids=tuple(service.id for service in services),
            title=f"{_describe_waiting(services, article='The')} for {dependency.name}",
            reason=reason,
            remediation=remediation,
            details={"services": names, "dependency": dependency.name, "dependency_exists": exists},
        )


@cache_latest
def _group_by_root_dependency(
    snapshot: Snapshot, services: Sequence[Service]
) -> dict[str, tuple[Blocker, list[Service]]]:
    """Group blocked services by the dependency at the end of their chain.

    The key is the dependency's service ID, or its name if it does not exist.
    """
    blocked: dict[str, tuple[Blocker, str]] = {}
    for service in services:
        dependency = _find_missing_main_service(snapshot, service) or find_blocker(snapshot, service)
        if dependency is None or not dependency.name:
            continue
        if get_failed_pre_start_job(snapshot, service) is not None:
            continue  # reported as a paused update
        dependency_service = snapshot.get_by_name(Kind.SERVICE, dependency.name)
        if dependency_service is None:
            blocked[service.id] = (dependency, dependency.name)
        elif dependency.needs_update and isinstance(dependency_service, Service):
            hook = dependency_service.hook_run  # whose failure is reported as a problem of its owner
            blocked[service.id] = (dependency, hook.service_id if hook else dependency_service.id)
        elif _has_pending_work(snapshot, service):
            blocked[service.id] = (dependency, dependency_service.id)
    by_dependency: dict[str, tuple[Blocker, list[Service]]] = {}
    for service_id in blocked:
        last, seen = service_id, {service_id}
        # Follow the chain: if web waits for api and api waits for a migration, the migration blocks both.
        # It can lead back, because a hook's failure stands for its owner.
        while (following := blocked[last][1]) in blocked and following not in seen:
            last = following
            seen.add(last)
        dependency, key = blocked[last]
        by_dependency.setdefault(key, (dependency, []))[1].append(snapshot.services[service_id])
    return by_dependency


def _find_missing_main_service(snapshot: Snapshot, service: Service) -> Blocker | None:
    """Return the main service of a sidecar that should have tasks, if that service does not exist."""
    sidecar = get_sidecar_template(snapshot, service)
    if sidecar is None or find_main_service(snapshot, sidecar) is not None:
        return None
    if service_mode(service.spec) is Mode.REPLICATED and not replica_count(service.spec):
        return None
    name = parse_main_service(sidecar.companion_of).name
    return Blocker(name, explain_missing_sidecar_tasks(snapshot, service))


def _has_pending_work(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service has tasks to start or update."""
    if is_updating(service):
        return True
    desired = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired]
    if not desired or any(task.desired_state is TaskState.READY for task in desired):
        return True
    # While a dependency is unschedulable, vacant slots get no prepared task.
    counts = assess_replicas(snapshot, service)
    is_vacant = sum(replica.is_desired for replica in counts.replicas) < counts.desired
    return is_vacant and should_release_resources(snapshot, service)


def _get_wait_start(service: Service) -> int:
    if is_updating(service) and service.update_status is not None:
        return service.update_status.started_at
    # A scheduled job is updated at every due time, even if the run is skipped.
    run = get_active_run(service)
    return service.updated_at if run is None else run.started


def _describe_held(services: Sequence[Service]) -> str:
    names = format_name_list([service.spec.name for service in services], overflow_label="more services")
    return f"{names} can't run the new version until the pre-start hook succeeds"


def _describe_waiting(services: Sequence[Service], *, article: str = "the") -> str:
    """Return `web is waiting`, `web and api are waiting`, or `the update of web is waiting`."""
    names = format_name_list([service.spec.name for service in services], overflow_label="more services")
    are_updating = all(map(is_updating, services))
    if len(services) == 1:
        if are_updating:
            return f"{article} update of {names} is waiting"
        return f"{names} is waiting"
    return f"{article} updates of {names} are waiting" if are_updating else f"{names} are waiting"
