"""Health check for two database servers that run on one data directory. No I/O."""

from collections.abc import Iterator

from manager.controlapi.storage.second_servers import is_declared, iter_server_pairs
from manager.diagnostics.problem import Problem, Remediation
from manager.store.snapshot import Snapshot
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.states import Kind
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.text.suggestion import Suggestion


def check_second_servers(snapshot: Snapshot) -> Iterator[Problem]:
    shared = {key for users in snapshot.indexes.mount_users.values() if len(users) > 1 for key in users}
    for pair in iter_server_pairs(snapshot, (snapshot.services[key] for key in shared)):
        older, newer = sorted((pair.first, pair.second), key=lambda service: service.created_at)
        if not pair.is_certain or is_declared(snapshot, older.spec.labels.get(STACK_LABEL, ""), pair):
            continue
        first, second = (
            {task.node_id for task in snapshot.tasks_of(item.id).values() if task.is_desired and task.node_id}
            for item in (older, newer)
        )
        if not (first and second) or (pair.directory.is_local and first.isdisjoint(second)):
            continue
        # In one stack, the older service is the orphan. Otherwise, it is production.
        stack = older.spec.labels.get(STACK_LABEL)
        surplus = older if stack and stack == newer.spec.labels.get(STACK_LABEL) else newer
        names = older.spec.name, newer.spec.name
        yield Problem(
            type_key="second-server",
            kind=Kind.SERVICE,
            ids=(older.id, newer.id),
            title=f"{' and '.join(names)} both run a database on {describe_volume(pair.directory.source)}",
            reason="each server overwrites the other's committed data, also when it shuts down",
            remediation=Remediation(
                code="stop_second_server",
                text="Dump the data from both servers first. Then stop one, and restore what is missing",
                command=Suggestion("service scale", f"{surplus.spec.name}=0")
                if surplus.spec.mode.replicated
                else "",
                details={"service": surplus.spec.name},
            ),
            details={"services": [*names], "volume": pair.directory.source},
        )
