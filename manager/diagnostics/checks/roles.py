"""Health check for services whose primary check is passed by no task, or by several. No I/O."""

from collections.abc import Iterator

from cluster.api.objects import Service
from cluster.api.specs import SECOND
from cluster.api.states import Kind, TaskState
from manager.diagnostics.checks.problem import Problem, Remediation, format_name_list
from manager.store.roles import list_primaries
from manager.store.snapshot import Snapshot

NO_PRIMARY_GRACE_PERIOD = 30 * SECOND
"""How long an election may take before it is reported."""


def check_roles(snapshot: Snapshot, now: int) -> Iterator[Problem]:
    """Yield the conflicts, and the services that have lacked a primary for the grace period."""
    services = [service for service in snapshot.services.values() if service.extensions.primary is not None]
    for service in sorted(services, key=lambda service: service.spec.name):
        problem = find_role_problem(snapshot, service)
        if problem is not None and (
            problem.type_key == "primaries"
            or now - _find_vacancy_start(snapshot, service) > NO_PRIMARY_GRACE_PERIOD
        ):
            yield problem


def find_role_problem(snapshot: Snapshot, service: Service) -> Problem | None:
    """Return the reason why a service with running tasks has no single primary, however recent."""
    if service.extensions.primary is None:
        return None
    name, primaries = service.spec.name, list_primaries(snapshot, service.id)
    running = [
        task
        for _, task in sorted(snapshot.tasks_of(service.id).items())
        if task.state is TaskState.RUNNING and task.is_desired
    ]
    if len(primaries) == 1 or not running:
        return None
    if primaries:
        tasks = [f"{name}.{task.slot or snapshot.hostname_of(task.node_id)}" for task in primaries]
        type_key, title = "primaries", f"{name} has {len(tasks)} primaries"
        reason = f"{format_name_list(tasks)} pass the primary check at the same time"
        advice = "Demote all but one in the application, or correct the check. Check the logs first"
    else:
        tasks, type_key, title = [], "no-primary", f"{name} has no primary"
        reason = "no task passes the primary check"
        if error := next((task.status.primary_error for task in running if task.status.primary_error), ""):
            reason += f": {error}"
        advice = "Check the logs for the reason why the application has not elected a primary"
    return Problem(
        type_key=type_key,
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=title,
        reason=reason,
        context=f"{name}-primary refuses new connections until exactly one task passes",
        remediation=Remediation(
            code="view_logs", text=advice, command=f"shoal service logs {name}", details={"service": name}
        ),
        details={"service": name, "tasks": tasks},
    )


def _find_vacancy_start(snapshot: Snapshot, service: Service) -> int:
    """Return the time at which the service last had a primary, or else could first have had one."""
    tasks = snapshot.tasks_of(service.id).values()
    # Use the oldest running task, so that one crash-looping replica does not hide the problem.
    times = [
        service.updated_at,
        min(task.status.timestamp for task in tasks if task.state is TaskState.RUNNING),
    ]
    for task in tasks:
        times.append(task.status.demoted_at)
        node = snapshot.nodes.get(task.node_id)
        if task.status.primary and node is not None:
            # When the primary's node was marked down.
            times.append(node.updated_at if node.status.outage is None else node.status.outage.at)
    return max(times)
