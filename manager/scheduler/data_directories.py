"""Keeps two replicas of a database off one data directory. No I/O.

Their lock files do not work across containers, so both servers would start, and lose committed data. The
second replica goes to a node with another copy of the directory, or waits. Placement is the one step that
every way to a second replica passes: scaling by any client, autoscaling, a rollback, and a node's removal.
The service's label `io.shoal.sticky=false` is no way around it, because diagnostics advise that label.
"""

from collections.abc import Mapping

from manager.data.external_volumes import is_on_shared_storage
from manager.data.pins import resolve_source
from manager.data.replicas import has_replica_volumes
from manager.scheduler.explain import find_data_node_id
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.specs import Mount
from shoal_common.api.storage.databases import Protection, recognize_database
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volume_options import is_local_volume


class DataDirectories:
    """The directories of database replicas during one scheduling pass."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._directories: dict[Id, Mapping[str, Mount]] = {}
        self._nodes: dict[Id, Id] = {}
        """By unassigned task, the node that has its data."""
        self.assigned: dict[Id, Id] = {}
        """By task, the node that this pass has given it."""

    def find_occupied(self, task: Task) -> dict[Id, str]:
        """Return the nodes on which the task would open another replica's directory, each with the reason."""
        occupied: dict[Id, str] = {}
        own = self._list_directories(task)
        for other in self._snapshot.tasks_of(task.service_id).values() if own else ():
            if other.slot == task.slot or other.state.is_terminal:
                continue
            theirs = self._list_directories(other)
            if own.keys().isdisjoint(theirs) or not (node_id := self._locate(other, task)):
                continue
            for mount in (theirs[location] for location in own if location in theirs):
                is_shared = is_on_shared_storage(self._snapshot, other, node_id, mount)
                reason = (
                    f"replica {other.slot} has its database in {describe_volume(mount.source)}, and a second "
                    "server would corrupt it. Run fewer replicas, or give each its own data"
                )
                occupied |= dict.fromkeys(self._snapshot.nodes if is_shared else (node_id,), reason)
        return occupied

    def _locate(self, other: Task, task: Task) -> Id:
        """Return the node of the other replica. If both wait for one directory, the lower slot gets it."""
        if (node_id := other.node_id or self.assigned.get(other.id, "")) or not other.is_desired:
            return node_id
        node_id = self._find_data_node(other)
        return "" if other.slot > task.slot and node_id == self._find_data_node(task) else node_id

    def _find_data_node(self, task: Task) -> Id:
        if task.id not in self._nodes:
            self._nodes[task.id] = find_data_node_id(self._snapshot, task)
        return self._nodes[task.id]

    def _list_directories(self, task: Task) -> Mapping[str, Mount]:
        """Return the mounts of the task's database by location, except for a stateful replica's volumes."""
        template = self._snapshot.template_of(task)
        # A job's slots are its runs, which may follow each other.
        is_server = task.slot and self._snapshot.services[task.service_id].job_status is None
        if not is_server or not template.spec.container.mounts:
            return {}
        if task.id not in self._directories:
            database = recognize_database(template.spec.container)
            self._directories[task.id] = {
                resolve_source(directory.location, template, task.service_id, task.slot)
                or directory.location: directory.mount
                for directory in database.list_directories(Protection.EXCLUSIVE_DIRECTORY)
                if directory.is_exclusive and not directory.opts_out
                if not (is_local_volume(directory.mount) and has_replica_volumes(self._snapshot, template))
            }
        return self._directories[task.id]
