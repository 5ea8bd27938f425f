"""Gives each task of a service a unique number for sticky sessions, which is the same on all nodes. No I/O.

The number is based on the task's slot, or on its node number for a global service. Tasks from 1.0, which have
no affinity index, can collide. The last ready one then keeps the number.
"""

from collections.abc import Iterable
from itertools import count

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend

_AFFINITY_INDEXES, _AFFINITY_STRIDE = 4, 500
"""The routing mesh can distinguish about 2,000 sticky slots."""
_Precedence = tuple[bool, bool, Id]


class StickySlots:
    """The numbers of one service's tasks. They don't depend on the order of the changes."""

    def __init__(self) -> None:
        self._wanted: dict[Id, int] = {}
        self._claims: dict[int, dict[Id, _Precedence]] = {}
        self._contested = set[int]()
        self._displaced: dict[Id, int] = {}

    def assign(self, task_id: Id, backend: Backend | None, ordinal: int) -> None:
        """Add, change or remove a task. Call `settle` before `get`."""
        number = self._wanted.pop(task_id, None)
        if number is not None:
            del self._claims[number][task_id]
            if len(self._claims[number]) < 2:
                self._contested.discard(number)
            if not self._claims[number]:
                del self._claims[number]
        if backend is not None:
            number = self._wanted[task_id] = (
                ordinal + backend.affinity_index % _AFFINITY_INDEXES * _AFFINITY_STRIDE
            )
            self._claims.setdefault(number, {})[task_id] = backend.ready, backend.fallback, task_id
            if len(self._claims[number]) > 1:
                self._contested.add(number)

    def settle(self) -> Iterable[Id]:
        """Resolve the collisions, and return the tasks whose number that changes."""
        losers = [claim for number in self._contested for claim in sorted(self._claims[number].values())[:-1]]
        owners: dict[int, Id] = {}
        for *_, task_id in sorted(losers, reverse=True):
            numbers = count(self._wanted[task_id] + _AFFINITY_STRIDE)
            owners[next(free for free in numbers if free not in self._claims and free not in owners)] = (
                task_id
            )
        before, self._displaced = self._displaced, {task_id: number for number, task_id in owners.items()}
        return {task_id for task_id, _ in before.items() ^ self._displaced.items()}

    def get(self, task_id: Id) -> int | None:
        return self._displaced.get(task_id, self._wanted.get(task_id))
