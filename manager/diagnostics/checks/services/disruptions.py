"""Health check for operations that are waiting for a disruption budget. No I/O."""

from collections.abc import Iterable, Iterator

from manager.data.volumes import get_pinned_volumes_with_sidecars
from manager.diagnostics.explain_budget import iter_budget_waits
from manager.diagnostics.problem import Problem, Remediation
from manager.queries.availability.disruption import BudgetDecision, find_budget
from manager.queries.availability.volume_stops import find_stop_requests
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.states import Availability, Kind
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion


def check_disruption_budgets(snapshot: Snapshot, selected: Iterable[Service], at: int) -> Iterator[Problem]:
    """Yield an entry for each waiting operation.

    Waiting for a replica to start is routine, so it is only a note. A replica that fails to start is reported
    by another check.
    """
    services = [service for service in selected if find_budget(snapshot, service)]
    requests = find_stop_requests(snapshot) if services else []
    for service in sorted(services, key=lambda service: service.spec.name):
        name = service.spec.name
        for wait in iter_budget_waits(snapshot, service, requests, at):
            is_routine = not wait.decision.is_external
            if is_routine and wait.operation == "update":
                continue
            outlook = "it continues by itself"
            if nodes := _find_inactive_nodes(snapshot, wait.decision):
                subject = f"node {nodes[0]} is" if len(nodes) == 1 else f"nodes {join_names(nodes)} are"
                outlook = f"it waits until {subject} active again"
            elif not is_routine:
                outlook = "it continues when enough replicas are ready"
            yield Problem(
                type_key=f"disruption-budget {wait.subject}",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"The {wait.subject} cannot stop a replica of {name} yet",
                reason=wait.reason,
                context=f"{outlook}; to continue now and risk an outage, run `{wait.override}`",
                remediation=Remediation(
                    code="restore_replicas",
                    text="Bring back the unavailable replicas",
                    command=Suggestion("service why", name),
                    details={"service": name},
                ),
                is_note=is_routine,
                details={"service": name, **wait.details},
            )


def _find_inactive_nodes(snapshot: Snapshot, decision: BudgetDecision) -> list[str]:
    """Return the drained or paused nodes that keep the data of the replicas that an operation waits for."""
    volumes = (
        snapshot.volumes[name]
        for replica in decision.waits_for
        for task in snapshot.tasks_of_slot(decision.budget.main.id, replica.slot)
        if task.is_desired and not task.node_id
        for name in get_pinned_volumes_with_sidecars(snapshot, task)
        if name in snapshot.volumes
    )
    nodes = (snapshot.nodes.get(volume.primary_node) for volume in volumes if volume.move is None)
    return sorted(
        {node.called for node in nodes if node and node.spec.availability is not Availability.ACTIVE}
    )
