"""The orchestrator's periodic check that no change has gone unnoticed.

Each resync checks a part of a large cluster, after all other work. Its keys have a queue of their own, so
that `manager.loops.leader_loop` can report what it finds even while the cluster is busy.
"""

from bisect import bisect_right

from manager.loops.leader_loop import WorkQueue
from manager.orchestrator.context import ReconcileKey
from manager.orchestrator.slot_table import MAX_RESYNCED_SLOTS
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id

RESYNCS_PER_ROUND = 10
MIN_TASKS_PER_RESYNC = 500


class Resync:
    def __init__(self) -> None:
        self.queue = WorkQueue[ReconcileKey]()
        self._last_checked: Id = ""

    def select_services(self, snapshot: Snapshot) -> list[Id]:
        """Return the next services to check, which include removed ones that still have tasks."""
        tasks = snapshot.indexes.by_service
        services = sorted({*snapshot.services, *tasks})
        start = bisect_right(services, self._last_checked)
        room = max(MIN_TASKS_PER_RESYNC, (len(services) + len(snapshot.tasks)) / RESYNCS_PER_ROUND)
        selected = []
        for service_id in (*services[start:], *services[:start]):
            if room <= 0:
                break
            room -= 1 + min(len(tasks.get(service_id, ())), MAX_RESYNCED_SLOTS)
            selected.append(service_id)
            self._last_checked = service_id
        return selected
