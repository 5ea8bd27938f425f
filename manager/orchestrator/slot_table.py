"""The slot table: what the leader remembers about a service's slots, so that a pass need not visit them all.

Slots that the planners would treat alike share a `SlotClass`. A table keeps each slot's class, and knows
which classes may be out of date. `slot_selection` classifies those slots again.

A table is a cache of the store. It follows the snapshots' change history, never a pass's proposal, so a
rejected proposal leaves nothing to undo.
"""

import heapq
from bisect import bisect_left, insort
from collections.abc import Hashable, Iterable, Iterator
from itertools import islice
from math import inf
from typing import NamedTuple

from manager.queries.availability.serving import Serving
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import EMPTY_SNAPSHOT, Changes, Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task

MIN_TABLE_TASKS = 32
"""For a service with fewer tasks, keeping a table costs more than visiting every slot."""
MAX_RESYNCED_SLOTS = 250


class SlotClass(NamedTuple):
    """Everything that decisions about a whole service read from one of its slots."""

    has_work: bool
    """The per-slot rules have a change to make."""
    is_contended: bool
    """The slot may use or wait for the disruption budget, so every pass visits it."""
    is_steady: bool
    """The slot has one ready task on an active node, or only history. Other nodes don't affect it."""
    is_occupied: bool
    is_active: bool
    """The slot is occupied and takes part in updates."""
    is_vacant: bool
    """The slot is unoccupied, but has tasks that aren't marked for removal."""
    is_outdated: bool
    is_moving: bool
    has_canary: bool
    serving: Serving
    details: Hashable


class SlotTable:
    def __init__(self, tasks: Iterable[Task]) -> None:
        self.unlisted: Iterator[Task] = iter(tasks)
        """The tasks that existed before the table, and whose slots have yet to be added to `dirty`."""
        self.classes: dict[Slot, SlotClass] = {}
        self.members: dict[SlotClass, list[Slot]] = {}
        """The sorted slots of each class."""
        self.occupied: dict[Slot, Id] = {}
        """The node of each occupied slot's running task, or an empty string."""
        self.first_free = 1
        """All lower slot numbers are occupied."""
        self.failed: set[Slot] = set()
        """The slots that were classified as failures of the update."""
        self.dirty: dict[Slot, None] = {}
        """Slots whose class is unknown. Decisions wait for them."""
        self.unverified: dict[Slot, None] = {}
        """Slots whose class is probably right. Decisions don't wait for them."""
        self.partners: tuple[Id, ...] = ()
        """The main service and sidecars that share the slots. A class depends on their tasks in its slot."""
        self.rules: object = None
        """The inputs that all classes depend on."""
        self.settings: object = None
        """The inputs that can give any slot work, but rarely do."""
        self.surroundings: object = None
        """The further inputs that the classes of unsteady slots depend on."""
        self.is_awaiting_release = False
        self.fallback: Service | None = None
        self.backlog = inf
        """The number of dirty slots that the last pass left, if any."""
        self.effort = 1
        """The multiple of a pass's usual work that is needed to shrink the backlog."""
        self._expiries: dict[Slot, float] = {}
        self._timers: list[tuple[float, Slot]] = []

    def put(self, slot: Slot, slot_class: SlotClass, node_id: Id, expires_at: float) -> None:
        """Record a slot's class, which holds until a monotonic time unless the slot changes."""
        if self.classes.get(slot) != slot_class:
            self._leave_class(slot)
            members = self.members.setdefault(slot_class, [])
            # Equal classes share one object, to save memory.
            self.classes[slot] = self.classes[members[0]] if members else slot_class
            insort(members, slot)
        if slot_class.is_occupied:
            self.occupied[slot] = node_id
            while (slot[0], self.first_free, "") in self.occupied:
                self.first_free += 1
        else:
            self._vacate(slot)
        if expires_at == inf:
            self._expiries.pop(slot, None)
        elif self._expiries.get(slot) != expires_at:
            self._expiries[slot] = expires_at
            heapq.heappush(self._timers, (expires_at, slot))

    def remove(self, slot: Slot) -> None:
        self._leave_class(slot)
        self._vacate(slot)
        self._expiries.pop(slot, None)

    def _leave_class(self, slot: Slot) -> None:
        if (slot_class := self.classes.pop(slot, None)) is not None:
            members = self.members[slot_class]
            del members[bisect_left(members, slot)]
            if not members:
                del self.members[slot_class]

    def _vacate(self, slot: Slot) -> None:
        if self.occupied.pop(slot, None) is not None and slot[1]:
            self.first_free = min(self.first_free, slot[1])

    def mark_dirty(self, slots: Iterable[Slot]) -> None:
        self.dirty.update(dict.fromkeys(slots))

    def mark_unverified(self, slots: Iterable[Slot]) -> None:
        self.unverified.update(dict.fromkeys(slots))

    def expire(self, now: float) -> float:
        """Mark the slots whose class has expired, and return the time of the next expiry."""
        while self._timers:
            expires_at, slot = self._timers[0]
            if self._expiries.get(slot) == expires_at:
                if expires_at > now:
                    return expires_at
                del self._expiries[slot]
                self.dirty[slot] = None
            heapq.heappop(self._timers)
        return inf


class SlotTables:
    """The tables of all services."""

    def __init__(self) -> None:
        self.min_tasks: float = MIN_TABLE_TASKS
        self.by_service: dict[Id, SlotTable] = {}
        self._snapshot = EMPTY_SNAPSHOT

    def advance(self, snapshot: Snapshot) -> None:
        """Mark the slots that have changed since the last call."""
        before, self._snapshot = self._snapshot, snapshot
        if not self.by_service or snapshot is before:
            return
        changes = snapshot.changes_since(before)
        if changes is None:
            self.by_service.clear()
            return
        for service_id in changes.services:
            if service_id not in snapshot.services:
                self.by_service.pop(service_id, None)
        readers: dict[Id, list[Id]] = {}
        for service_id, table in self.by_service.items():
            for source in (service_id, *table.partners):
                readers.setdefault(source, []).append(service_id)
        tasks = _iter_affected_tasks(snapshot, before, changes)
        for source, number, node_id in sorted(
            {slot_of(task) for task in tasks if task.service_id in readers}
        ):
            for service_id in readers[source]:
                self.by_service[service_id].dirty[service_id, number, node_id] = None

    def resync(self, services: Iterable[Id]) -> None:
        """Verify the unsteady slots of the services, and the next batch of the others."""
        for table in filter(None, map(self.by_service.get, services)):
            table.surroundings = None
            batch = [*islice(table.classes, MAX_RESYNCED_SLOTS)]
            table.mark_unverified(batch)
            for slot in batch:
                table.classes[slot] = table.classes.pop(slot)  # moves it to the end


def _iter_affected_tasks(snapshot: Snapshot, before: Snapshot, changes: Changes) -> Iterator[Task]:
    nodes = set(changes.nodes)
    for task_id in changes.tasks:
        if task := snapshot.tasks.get(task_id) or before.tasks.get(task_id):
            yield task
            service = snapshot.services.get(task.service_id)
            placement = None if service is None else service.spec.task_template.placement
            if placement is not None and placement.max_replicas:
                nodes.add(task.node_id)  # another task on the node may now be within the limit
    for node_id in nodes:
        yield from snapshot.tasks_on(node_id).values()
