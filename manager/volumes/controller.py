"""Controller that keeps volume records in sync with the tasks that use the volumes.

Runs in the leader's reconcile loop; see manager/loops/leader_loop.py.
"""

from collections.abc import Iterable, Sequence

from manager.data.mounts import is_sticky_by_default
from manager.data.volume_records import has_used_volumes, iter_pinned_task_ids, reconcile_volumes
from manager.loops.leader_loop import Proposal, StoreDelta, TimelessController, WorkQueue
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id


class VolumeController(TimelessController):
    name = "volume controller"
    tables = ("cluster", "nodes", "tasks")

    def __init__(self) -> None:
        self._pending = WorkQueue[Id]()

    def on_change(self, snapshot: Snapshot, delta: StoreDelta | None) -> None:
        if delta is None:
            return
        may_pin = bool(snapshot.volumes or snapshot.stacks) or is_sticky_by_default(snapshot)
        # A cluster setting may have made all volumes sticky.
        if may_pin and (delta.changes.cluster or _has_new_volume_stacks(snapshot, delta)):
            self.resync(snapshot)
        for task_id in sorted(delta.changes.tasks):
            task = snapshot.tasks.get(task_id)
            # The first record of a cluster can also be a stateful service's image volume.
            if task is not None and (may_pin or task.status.anonymous_volumes) and has_used_volumes(task):
                self._pending.add([task_id])

    def resync(self, snapshot: Snapshot) -> None:
        self.enqueue(sorted(iter_pinned_task_ids(snapshot)))

    def enqueue(self, keys: Iterable[Id]) -> None:
        self._pending.add(keys)

    def dequeue(self, limit: int) -> list[Id]:
        return self._pending.pop_batch(limit)

    def plan(self, snapshot: Snapshot, keys: Sequence[Id]) -> Proposal:
        changes, postponed = reconcile_volumes(snapshot, keys)
        self.enqueue(postponed)
        return Proposal(changes)


def _has_new_volume_stacks(snapshot: Snapshot, delta: StoreDelta) -> bool:
    """Return True if a node has changed its report of the stacks in its volumes' labels."""
    pairs = (
        (delta.before.nodes.get(node_id), snapshot.nodes.get(node_id)) for node_id in delta.changes.nodes
    )
    return any(
        new is not None and new.description.volume_stacks != (old.description.volume_stacks if old else {})
        for old, new in pairs
    )
