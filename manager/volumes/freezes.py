"""Staggers the backups and replica syncs of a service with a disruption budget.

Both briefly freeze a volume's tasks, and all replicas of a service share one schedule. Without staggering,
they would be frozen at the same time. Neither job waits for an unavailable replica, because that is when the
remaining data most needs a copy.

Jobs of one kind take turns. A job of the other kind waits only for `FREEZE_WINDOW`, so that a backup that
takes hours does not let the other replicas' syncs fall behind. A retry takes a new snapshot, so it waits
for the other kind again, and opens a new window.
"""

from collections.abc import Iterable
from functools import cached_property

from manager.data.volumes import VolumeUsers
from manager.data.written_copies import list_copy_tasks
from manager.queries.availability.disruption import find_budgets, get_main_service
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.volumes.jobs import STEP_RETRY_DELAY, VolumeJobRunner
from shoal_common.aio.clock import Clock
from shoal_common.api.objects import Task

FREEZE_WINDOW = 30.0
"""Seconds after its start within which a job is expected to have taken its snapshot."""


class RecentFreezes:
    """The backups and syncs that have just started. Shared by the two controllers of one leader."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._deadlines: dict[tuple[VolumeJobRunner, str], float] = {}

    def record(self, jobs: VolumeJobRunner, name: str) -> None:
        self._deadlines[jobs, name] = self._clock.monotonic() + FREEZE_WINDOW

    async def wait_turn(self, jobs: VolumeJobRunner, name: str, store: Store) -> None:
        """Wait until a running job may take another snapshot, and restart its window."""
        while not FreezeLimit(store.snapshot).allows(name, self.list_volumes()):
            await self._clock.sleep(STEP_RETRY_DELAY)
        self.record(jobs, name)

    def list_volumes(self) -> list[str]:
        """Return the volumes whose tasks may be frozen, or are about to be."""
        now = self._clock.monotonic()
        self._deadlines = {
            (jobs, name): deadline
            for (jobs, name), deadline in self._deadlines.items()
            if now < deadline and name in jobs.busy_volumes
        }
        return [name for _, name in self._deadlines]


class FreezeLimit:
    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot

    @cached_property
    def _users(self) -> VolumeUsers:
        return VolumeUsers(self._snapshot)

    def allows(self, name: str, running: Iterable[str]) -> bool:
        """Return True if a job may freeze the volume's tasks while such jobs run for the other volumes."""
        others = [other for other in running if other != name]
        if not others:
            return True
        for budget in find_budgets(self._snapshot, self._find_tasks(name)):
            own = self._find_slots(budget.main.id, [name])
            frozen = own | self._find_slots(budget.main.id, others)
            if len(frozen) > max(budget.limit, len(own)):
                return False
        return True

    def _find_tasks(self, name: str) -> Iterable[Task]:
        if (copy := self._snapshot.copies.get(name)) is not None:
            return list_copy_tasks(self._snapshot, copy.source, copy.primary_node)
        return self._users.find_tasks(name)

    def _find_slots(self, main_id: str, names: Iterable[str]) -> set[int | str]:
        services = self._snapshot.services
        return {
            task.slot or task.node_id
            for name in names
            for task in self._find_tasks(name)
            if not task.state.is_terminal
            and task.service_id in services
            and get_main_service(self._snapshot, services[task.service_id]).id == main_id
        }
