"""Explains why a service with a primary check has no primary, or several. No I/O."""

from manager.diagnostics.problem import Problem, Remediation, format_name_list
from manager.queries.availability.roles import list_primaries
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind, TaskState
from shoal_common.text.suggestion import Suggestion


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
            code="view_logs", text=advice, command=Suggestion("service logs", name), details={"service": name}
        ),
        details={"service": name, "tasks": tasks},
    )
