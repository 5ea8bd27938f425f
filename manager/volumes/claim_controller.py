"""Controller that stores the claims (`manager.data.recording`).

Runs in the leader's reconcile loop; see manager/loops/leader_loop.py.
"""

from collections.abc import Iterable, Sequence

from manager.data.mounts import describe_service_data
from manager.data.needs import has_mounts
from manager.data.recording import Subject, iter_slots, list_subjects, plan_claims
from manager.loops.leader_loop import Proposal, StoreDelta, TimelessController, WorkQueue
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Volume
from shoal_common.api.specs import replica_count
from shoal_common.api.states import TaskState


class ClaimController(TimelessController):
    name = "claim controller"
    tables = ("cluster", "nodes", "services", "tasks", "volumes", "claims")

    def __init__(self) -> None:
        self._pending = WorkQueue[Subject]()

    def on_change(self, snapshot: Snapshot, delta: StoreDelta | None) -> None:
        if delta is None:
            return
        before, changes = delta.before, delta.changes
        has_lost_node = any(node_id not in snapshot.nodes for node_id in changes.nodes)
        if has_lost_node or (changes.cluster and before.feature_level != snapshot.feature_level):
            self.resync(snapshot)
        tasks = [*filter(None, map(snapshot.tasks.get, changes.tasks))]
        self._pending.add(sorted({*iter_slots(snapshot, tasks)}))
        # A scale-down makes another slot the only one, and a failed update leaves the old task as the writer.
        services = {task.service_id for task in tasks if not task.is_desired}
        for service_id in sorted(services):
            self._add_only_replica(snapshot, snapshot.services.get(service_id))
        for service_id in sorted(changes.services):
            self._on_service_change(snapshot, before, service_id)
        for name in sorted(changes.volumes):
            if _get_copies(before.volumes.get(name)) != _get_copies(snapshot.volumes.get(name)):
                self._pending.add([name])
        for claim in filter(None, map(snapshot.claims.get, sorted(changes.claims))):
            if (
                claim.node_id
                and claim.name in snapshot.volumes
                and (claim.earlier or snapshot.volumes[claim.name].stale_copies)
            ):
                self._pending.add([claim.name])

    def _on_service_change(self, snapshot: Snapshot, before: Snapshot, service_id: Id) -> None:
        old, new = before.services.get(service_id), snapshot.services.get(service_id)
        if (service := new or old) is None or (old and new and old.state_version == new.state_version):
            return
        self._add_only_replica(snapshot, new)
        claim_ids = snapshot.indexes.service_claims.get(service.spec.name, ())
        self._pending.add(sorted({snapshot.claims[claim_id].name for claim_id in claim_ids}))
        # A record from 2.0.0 has claims that no index lists.
        if new is not None and snapshot.volumes and has_mounts(new.spec.task_template.container):
            self._pending.add(data.name for data in describe_service_data(snapshot, new) if data.volume)

    def _add_only_replica(self, snapshot: Snapshot, service: Service | None) -> None:
        if service is None or not has_mounts(service.spec.task_template.container):
            return
        if replica_count(service.spec) == 1:
            # The writer may be a stopped task, whose successor hasn't started.
            tasks = snapshot.select_tasks(service.id, lambda task: task.desired_state < TaskState.REMOVE)
            self._pending.add(sorted({*iter_slots(snapshot, tasks)}))

    def can_defer(self, service: Service) -> bool:
        return not has_mounts(service.spec.task_template.container)

    def resync(self, snapshot: Snapshot) -> None:
        self.enqueue(list_subjects(snapshot))

    def enqueue(self, keys: Iterable[Subject]) -> None:
        self._pending.add(keys)

    def dequeue(self, limit: int) -> list[Subject]:
        return self._pending.pop_batch(limit)

    def plan(self, snapshot: Snapshot, keys: Sequence[Subject]) -> Proposal:
        changes, unfinished = plan_claims(snapshot, keys)
        return Proposal(changes, lambda: self.enqueue(unfinished))


def _get_copies(volume: Volume | None) -> object:
    """Return what the claims depend on, which leaves out the progress of the volume's jobs."""
    if volume is None:
        return None
    return volume.primary_node, volume.stale_copies, volume.move is None, volume.restore is None
