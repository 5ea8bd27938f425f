"""Per-team CPU and memory quotas. Pure.

Quotas are enforced on worst-case usage when a service is created or updated, so the request fails immediately
instead of leaving tasks pending. A team can also have default limits for services that set none.
"""

from collections.abc import Iterable, Iterator
from math import inf

from msgspec.structs import replace

from manager.access.teams.scope import (
    find_competing_patterns,
    get_stack_patterns,
    get_teams,
    is_stack_owner,
    match_object_stack,
    resolve_stack,
)
from manager.jobs import cronjob
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import Team
from shoal_common.api.changes import Change, Put, Remove
from shoal_common.api.errors import Forbidden
from shoal_common.api.objects import Service, Template
from shoal_common.api.services.autoscale import resolve_autoscale
from shoal_common.api.services.canaries import count_canaries
from shoal_common.api.specs import (
    Limits,
    Mode,
    Reservations,
    Resources,
    ServiceSpec,
    TaskSpec,
    replica_count,
    service_mode,
)
from shoal_common.api.states import Kind, UpdateState

ResourceUsage = tuple[int, int]
"""(nano CPUs, memory in bytes)."""
_PAUSED_STATES = (UpdateState.PAUSED, UpdateState.ROLLBACK_PAUSED)


def check_quota(snapshot: Snapshot, team: Team, changes: Iterable[Change]) -> None:
    """Raise Forbidden if the changes increase the team's usage and the result exceeds its quota.

    Reductions are always allowed, because the quota may have been set after the services were created.
    """
    # Fast path: most teams have no quota, and computing usage scans all of their services.
    if not (team.limit_cpu or team.limit_memory):
        return
    patterns = get_stack_patterns(snapshot.cluster)
    competing_patterns = find_competing_patterns([team], patterns)
    before = {service.id: service for service in _list_team_services(snapshot, team)}
    # Evaluate the changes together, because a deploy may grow one service and shrink another.
    after = dict(before)
    may_increase = False
    for change in changes:
        match change:
            case Put(object=Service() as service) if is_stack_owner(
                team, competing_patterns, match_object_stack(patterns, service)
            ):
                after[service.id] = service
                # A service moved from another team's stack counts as new.
                if not _is_usage_reduction(snapshot, before.get(service.id), service):
                    may_increase = True
                    _require_limits(team, service)
            case Remove(kind=Kind.SERVICE, id=service_id):
                after.pop(service_id, None)
            case _:
                pass
    if not may_increase:
        return
    cpu_before, memory_before = _compute_total_usage(snapshot, before.values())
    cpu, memory = _compute_total_usage(snapshot, after.values())
    for resource, unit_name, limit, used_before, used, unit in (
        ("cpu", "CPUs", team.limit_cpu, cpu_before, cpu, 1_000_000_000),
        ("memory", "MiB of memory", team.limit_memory, memory_before, memory, 1 << 20),
    ):
        # A team that is already over a lowered quota may keep or reduce its usage.
        if limit and used > limit and used > used_before:
            raise Forbidden(
                f"quota exceeded: team {team.name} is limited to {limit / unit:g} {unit_name}, but its "
                f"services would use {used / unit:g}. Remove or scale down a service, or ask an "
                "administrator to raise the quota",
                code="quota_exceeded",
                team=team.name,
                resource=resource,
                limit=limit,
                requested=used,
            )


def _list_team_services(snapshot: Snapshot, team: Team) -> list[Service]:
    patterns = get_stack_patterns(snapshot.cluster)
    competing_patterns = find_competing_patterns([team], patterns)
    return [
        service
        for service in snapshot.services.values()
        if is_stack_owner(team, competing_patterns, match_object_stack(patterns, service))
    ]


def compute_quota_usage(snapshot: Snapshot, team: Team) -> tuple[int | None, int | None]:
    """Return the team's worst-case usage as (nano CPUs, memory in bytes).

    A value is None if any service has no limit for that resource.
    """
    # Services with no tasks use nothing, even without limits.
    services = [
        service for service in _list_team_services(snapshot, team) if _count_max_tasks(snapshot, service)
    ]
    cpu, memory = _compute_total_usage(snapshot, services)
    limits = [_get_limits(service) for service in services]
    limited_cpu = cpu if all(limit.nano_cpus for limit in limits) else None
    limited_memory = memory if all(limit.memory_bytes for limit in limits) else None
    return limited_cpu, limited_memory


def _get_limits(service: Service) -> Limits:
    resources = service.spec.task_template.resources or Resources()
    return resources.limits or Limits()


# -- default limits ------------------------------------------------------------------------------------------
def apply_default_limits(snapshot: Snapshot, spec: ServiceSpec, before: Service | None) -> ServiceSpec:
    """Return the spec with unset limits filled in from the team's defaults.

    Defaults apply only when the task template changes, so an older service can be scaled or redeployed
    without a restart.
    """
    if before is not None and spec.task_template == before.spec.task_template:
        return spec
    defaults = get_default_limits(snapshot, resolve_stack(snapshot.cluster, spec.name, spec.labels))
    if defaults == Limits():
        return spec
    resources = spec.task_template.resources or Resources()
    explicit, reserved = resources.limits or Limits(), resources.reservations or Reservations()
    # Engines reject a limit that is lower than the reservation.
    limits = replace(
        explicit,
        nano_cpus=explicit.nano_cpus or (defaults.nano_cpus and max(defaults.nano_cpus, reserved.nano_cpus)),
        memory_bytes=explicit.memory_bytes
        or (defaults.memory_bytes and max(defaults.memory_bytes, reserved.memory_bytes)),
    )
    template = replace(spec.task_template, resources=replace(resources, limits=limits))
    return replace(spec, task_template=template)


def get_default_limits(snapshot: Snapshot, stack: str) -> Limits:
    """Return the default task limits for a stack. Zero means unlimited."""
    patterns = get_stack_patterns(snapshot.cluster)
    for team in get_teams(snapshot.cluster).teams:
        if not (team.default_limit_cpu or team.default_limit_memory):
            continue
        if is_stack_owner(team, find_competing_patterns([team], patterns), stack):
            return Limits(nano_cpus=team.default_limit_cpu, memory_bytes=team.default_limit_memory)
    return Limits()


# -- per-service checks --------------------------------------------------------------------------------------
def _is_usage_reduction(snapshot: Snapshot, before: Service | None, service: Service) -> bool:
    """Return True if the service has no tasks, or the update only lowers task count or resources."""
    if _count_max_tasks(snapshot, service) == 0:
        return True
    if before is None:
        return False
    old_bounds, new_bounds = _get_usage_bounds(snapshot, before), _get_usage_bounds(snapshot, service)
    # A template change that lowers nothing goes through the regular check.
    is_candidate = old_bounds != new_bounds or before.spec.task_template == service.spec.task_template
    return is_candidate and all(new <= old for new, old in zip(new_bounds, old_bounds, strict=True))


def _get_usage_bounds(snapshot: Snapshot, service: Service) -> tuple[float, ...]:
    """Return the maximum task count, followed by the per-task limits and reservations."""
    tasks, resources = (
        _count_max_tasks(snapshot, service),
        service.spec.task_template.resources or Resources(),
    )
    limits, reserved = resources.limits or Limits(), resources.reservations or Reservations()
    per_task = (
        limits.nano_cpus or inf,
        limits.memory_bytes or inf,
        reserved.nano_cpus,
        reserved.memory_bytes,
    )
    return tasks + _count_canaries(service, tasks), *per_task


def _require_limits(team: Team, service: Service) -> None:
    """Raise Forbidden if the service has no limit for a resource that has a quota."""
    service_limits = _get_limits(service)
    limits = (
        ("--limit-cpu", team.limit_cpu, service_limits.nano_cpus),
        ("--limit-memory", team.limit_memory, service_limits.memory_bytes),
    )
    missing = [option for option, quota, service_limit in limits if quota and not service_limit]
    if missing:
        required = f"{' and '.join(missing)} (deploy.resources.limits in a stack file)"
        raise Forbidden(
            f"service {service.spec.name} must set {required} because team {team.name} has a resource quota",
            code="resource_limits_required",
            service=service.spec.name,
            team=team.name,
            options=missing,
        )


# -- usage accounting ----------------------------------------------------------------------------------------
def _compute_task_usage(template: TaskSpec) -> ResourceUsage:
    """Return one task's usage: the greater of its limit and its reservation."""
    resources = template.resources or Resources()
    limits, reserved = resources.limits or Limits(), resources.reservations or Reservations()
    # A reservation holds node capacity even if the task never uses it.
    return max(limits.nano_cpus, reserved.nano_cpus), max(limits.memory_bytes, reserved.memory_bytes)


def _compute_total_usage(snapshot: Snapshot, services: Iterable[Service]) -> ResourceUsage:
    cpu = memory = 0
    for service in services:
        service_cpu, service_memory = _compute_service_usage(snapshot, service)
        cpu, memory = cpu + service_cpu, memory + service_memory
    return cpu, memory


def _compute_service_usage(snapshot: Snapshot, service: Service) -> ResourceUsage:
    """Return the worst-case usage of all of a service's tasks.

    Canaries run alongside the old tasks until promoted, which can take days, so both count. The old tasks of
    a paused update can linger just as long, and may be larger than the new ones.
    """
    tasks = _count_max_tasks(snapshot, service)
    canaries = _count_canaries(service, tasks)
    cpu, memory = _compute_task_usage(service.spec.task_template)
    old_cpu = old_memory = 0
    for template in _iter_lingering_templates(snapshot, service):
        template_cpu, template_memory = _compute_task_usage(template.spec)
        old_cpu, old_memory = max(old_cpu, template_cpu), max(old_memory, template_memory)
    # Either all tasks are updated, or the old tasks still run alongside the canaries.
    max_cpu = max(tasks * cpu, tasks * old_cpu + canaries * cpu)
    max_memory = max(tasks * memory, tasks * old_memory + canaries * memory)
    return max_cpu, max_memory


def _iter_lingering_templates(snapshot: Snapshot, service: Service) -> Iterator[Template]:
    """Yield the templates of the tasks that remain during a canary or paused update."""
    status = service.update_status
    if service.canaries is None and (status is None or status.state not in _PAUSED_STATES):
        return
    desired = (task for task in snapshot.tasks_of(service.id).values() if task.is_desired)
    for version in {task.template_version for task in desired}:
        yield snapshot.templates[service.id, version]


def _count_canaries(service: Service, tasks: int) -> int:
    if service.canaries is None:
        return 0
    return count_canaries(service.extensions.update_canary or "0", tasks)


def _count_max_tasks(snapshot: Snapshot, service: Service) -> int:
    """Return the maximum number of concurrent tasks, excluding surge tasks during an update.

    Autoscaler and cron labels count, because those controllers raise the replica count later.
    """
    match service_mode(service.spec):
        case Mode.REPLICATED:
            # A scheduled service has 0 replicas between runs.
            max_tasks = max(replica_count(service.spec), int(service.runs is not None))
            autoscale = resolve_autoscale(service.spec, service.extensions.autoscale, ())
            if autoscale is not None:
                max_tasks = max(max_tasks, autoscale.max)
            scheduled = cronjob.parse_cronjob_labels(service.spec.labels)
            if scheduled is None:
                return max_tasks
            return max(max_tasks, scheduled.replicas)
        case Mode.REPLICATED_JOB:
            job = service.spec.mode.replicated_job
            if job is None:
                return 1
            return job.max_concurrent or job.total_completions or 1
        case _:
            # Count every node for a global service, including those that are currently ineligible.
            return len(snapshot.nodes)
