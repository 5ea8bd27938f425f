"""Health check for services whose primary check is passed by no task, or by several. No I/O."""

from collections.abc import Iterator, Sequence

from manager.diagnostics.explain_roles import find_role_problem
from manager.diagnostics.problem import Problem
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState

NO_PRIMARY_GRACE_PERIOD = 30 * SECOND
"""How long an election may take before it is reported."""


def check_roles(snapshot: Snapshot, services: Sequence[Service], now: int) -> Iterator[Problem]:
    """Yield the conflicts, and the services that have lacked a primary for the grace period."""
    for service in (service for service in services if service.extensions.primary is not None):
        problem = find_role_problem(snapshot, service)
        if problem is not None and (
            problem.type_key == "primaries"
            or now - _find_vacancy_start(snapshot, service) > NO_PRIMARY_GRACE_PERIOD
        ):
            yield problem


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
