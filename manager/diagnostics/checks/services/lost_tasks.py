"""Health check for services that wait for a down node, because a task may still be running there. No I/O."""

from collections.abc import Iterator, Sequence

from manager.diagnostics.explain_lost_tasks import find_node_waits
from manager.diagnostics.problem import Problem
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind, NodeState


def check_lost_tasks(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    if not any(node.status.state is NodeState.DOWN for node in snapshot.nodes.values()):
        return
    for service in services:
        for wait in find_node_waits(snapshot, service):
            yield Problem(
                type_key=f"task-lost {wait.node.id}",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"{service.spec.name} is waiting for {wait.node.called}",
                reason=wait.reason,
                context=wait.outlook,
                remediation=wait.remediation,
                details={"service": service.spec.name, "node": wait.node.called},
            )
