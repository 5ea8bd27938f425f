"""Spreads a broadcast over iterations of the event loop, so that Raft's heartbeats get through.

Work is estimated from the messages instead of measured, which keeps simulations deterministic. The unit is
the cost of one task's assignment, about 50 microseconds.
"""

import asyncio
from collections import deque
from collections.abc import Iterable

from shoal_common.api.assignment import Assignments, Endpoints, ToNode

COST_PER_ITERATION = 400
MESSAGE_COST = 4
ENTRIES_PER_UNIT = 20
"""Backends or peers, about 5 kB. They are encoded once, but encrypted for each node."""


def estimate_cost(messages: Iterable[ToNode], changed_tasks: int) -> int:
    """Return the cost of building and sending messages. A changed task costs time even if it isn't sent."""
    cost = sent_tasks = entries = 0
    for message in messages:
        cost += MESSAGE_COST
        if isinstance(message, Assignments):
            sent_tasks += len(message.tasks)
        elif isinstance(message, Endpoints):
            update = message.update
            entries += len(update.peers or ())
            entries += sum(1 + len(service.backends) for service in update.services)
            entries += sum(len(changes.backends) for changes in update.backend_changes)
    return cost + max(sent_tasks, changed_tasks) + entries // ENTRIES_PER_UNIT


class SendTurns:
    """Admits sessions in the order of their arrival, until an iteration's budget is spent."""

    def __init__(self) -> None:
        self._spent = 0
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._unserved: list[asyncio.Future[None]] = []
        """Sessions that were woken, but found the budget spent. They keep their place."""
        self._is_scheduled = False

    async def wait(self) -> None:
        if self._waiting or self._unserved or self._spent >= COST_PER_ITERATION:
            self._waiting.append(turn := asyncio.get_running_loop().create_future())
            await turn
        while self._spent >= COST_PER_ITERATION:
            self._unserved.append(turn := asyncio.get_running_loop().create_future())
            await turn

    def charge(self, cost: int) -> None:
        self._spent += cost
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled and (self._spent or self._waiting):
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._begin_iteration)

    def _begin_iteration(self) -> None:
        self._spent, self._is_scheduled = 0, False
        self._waiting.extendleft(reversed(self._unserved))
        self._unserved.clear()
        for _ in range(min(len(self._waiting), COST_PER_ITERATION // MESSAGE_COST)):
            if not (turn := self._waiting.popleft()).done():
                turn.set_result(None)
        self._schedule()
