"""Tells a stale claim to be the primary from a real conflict.

A database may promote a replica before the old primary's node is marked down, and the store then holds two
claims. A node resends its claim after every passing check, which costs no write. When one claim is confirmed
and a rival claim is overdue, the leader stores `TaskStatus.primary_stale` on the rival. That fact survives
leader changes, until the rival's node reports again.

Only the leader's monotonic clock is used. A new leader expects each claim to be confirmed as its term starts.
Silence alone never demotes a primary, so a daemon can restart without interrupting connections.
"""

import math
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, TaskChange
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.reports import TaskStatus, get_reported_role
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.roles import (
    PRIMARY,
    get_check_interval,
    get_check_retries,
    get_check_timeout,
)
from shoal_common.api.states import TaskState

CONFIRMATION_SLACK = 0.75
"""Seconds by which a confirmation may be late."""


class Claim(NamedTuple):
    """The times at which this leader first and last received a task's claim."""

    first_at: float
    last_at: float


def is_overdue(rival: Claim, claim: Claim, check: Readiness) -> bool:
    """Return True if `rival` had been silent for too long when `claim` was last confirmed."""
    interval = get_check_interval(check)
    limit = interval + CONFIRMATION_SLACK
    if rival.last_at > claim.first_at:
        # Both have passed at the same time. Wait longer, or slow checks would make them take turns.
        limit += get_check_retries(check) * max(interval, get_check_timeout(check))
    return claim.last_at - rival.last_at > limit


class PrimaryClaims:
    """The confirmations that this leader has received."""

    def __init__(self, *, at: float) -> None:
        self._term_started_at = at
        self._claims: dict[Id, Claim] = {}

    def record(self, snapshot: Snapshot, task_id: Id, status: TaskStatus, *, at: float) -> None:
        """Record a status that the task's node reported."""
        previous = self._claims.pop(task_id, None)
        if not status.primary:
            return
        first_at = at if previous is None else previous.first_at
        if previous is None:
            if get_reported_role(snapshot.tasks[task_id].status) == PRIMARY:
                # The claim predates this term, so any stored rival is a known conflict. Nodes can take
                # seconds to find a new leader, and the first to reconnect must not win.
                first_at = -math.inf
            # A task on a dead node never withdraws its claim.
            self._claims = {key: claim for key, claim in self._claims.items() if key in snapshot.tasks}
        self._claims[task_id] = Claim(first_at, at)

    def find_stale_rivals(self, snapshot: Snapshot, task: Task) -> Iterator[Task]:
        """Yield the tasks whose stored claims must give way to this task's."""
        claim, service = self._claims.get(task.id), snapshot.services.get(task.service_id)
        if claim is None or service is None or service.extensions.primary is None:
            return
        check = service.extensions.primary
        # A live node has queued a confirmation during the election, so one is due as the term starts.
        inherited_at = self._term_started_at - get_check_interval(check)
        for rival in snapshot.tasks_of(service.id).values():
            status = rival.status
            if (
                status.primary
                and not status.primary_stale
                and status.state is TaskState.RUNNING
                and is_overdue(self._claims.get(rival.id, Claim(inherited_at, inherited_at)), claim, check)
            ):
                yield rival

    def plan_stale_claims(
        self, snapshot: Snapshot, reports: Mapping[Id, tuple[Id, TaskStatus]]
    ) -> list[Change]:
        """Return the changes that mark the overdue rivals of the reported claims as stale."""
        stale = {
            rival.id: replace(rival.status, primary_stale=True)
            for task_id, (_, status) in reports.items()
            if status.primary and task_id in snapshot.tasks
            for rival in self.find_stale_rivals(snapshot, snapshot.tasks[task_id])
            if rival.id not in reports
        }
        return [TaskChange(id=task_id, status=status) for task_id, status in stale.items()]
