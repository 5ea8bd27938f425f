"""Mutable object tables and indexes, used to apply a log entry or restore a snapshot. Pure."""

from typing import Any

from manager.store.indexes import IndexDraft
from manager.store.kinds import TABLES
from manager.store.snapshot import Snapshot
from manager.store.tables import TableDraft
from shoal_common.api.ids import Id
from shoal_common.api.objects import Object, Service, Task, Template
from shoal_common.api.states import Kind


class ObjectsDraft:
    """Single write path for store objects, which keeps tables and indexes consistent."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._base = snapshot
        self.cluster = snapshot.cluster
        self.indexes = IndexDraft(snapshot.indexes)
        self.services: TableDraft[Id, Service] = TableDraft(snapshot.services)
        self.tasks: TableDraft[Id, Task] = TableDraft(snapshot.tasks)
        self._tables: dict[str, TableDraft[Id, Any]] = {
            TABLES[Kind.SERVICE]: self.services,
            TABLES[Kind.TASK]: self.tasks,
        }
        """Table drafts, created lazily because most entries touch only one kind."""

    def _table(self, kind: Kind) -> TableDraft[Id, Any]:
        name = TABLES[kind]
        if name not in self._tables:
            self._tables[name] = TableDraft(getattr(self._base, name))
        return self._tables[name]

    def get(self, kind: Kind, object_id: Id) -> Object | None:
        if kind is Kind.CLUSTER:
            return self.cluster
        item: Object | None = self._table(kind).get(object_id)
        return item

    def put(self, kind: Kind, before: Object | None, item: Object) -> None:
        """Store any object other than a task or the cluster."""
        self._table(kind).set(item.id, item)
        self.indexes.update_object(kind, before, item)

    def delete(self, kind: Kind, item: Object) -> None:
        self._table(kind).discard(item.id)
        self.indexes.update_object(kind, item, None)

    def put_task(self, task: Task, template: Template) -> None:
        self.tasks.set(task.id, task)
        self.indexes.add_task(task, template)

    def finish(self) -> dict[str, Any]:
        """Return the `Snapshot` fields that may have changed."""
        tables = {name: table.finish() for name, table in self._tables.items()}
        return {"cluster": self.cluster, "indexes": self.indexes.finish(), **tables}
