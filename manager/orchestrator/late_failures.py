"""Decides whether a new version has failed after it was ready. Pure.

This is the one rule behind the probation of a deployment (`manager.deployments.probation`) and of a service
that rolls back on failure (`late_rollback`). A failure never counts while another service's outage may
explain it, and causes a rollback only once it has lasted for `CONFIRMATION_PERIOD`.

`Probation` is local to the leader. A new leader starts it again, which only delays a verdict.
"""

from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct

from manager.orchestrator.drift import is_task_unreachable
from manager.orchestrator.outages import Outages
from manager.orchestrator.policies import CRASH_LOOP_THRESHOLD, is_paused
from manager.orchestrator.working_version import (
    PROBATION_PERIOD,
    describe_exit,
    group_current_tasks,
    has_crashed,
    is_recovering,
    is_routine_exit,
)
from manager.store.indexes import Slot
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.states import TaskState
from shoal_common.api.update_codes import UpdateCode

MAX_PROBATION = 300.0
"""Seconds up to which incidents extend a probation."""
CONFIRMATION_PERIOD = 20.0
"""Seconds that a failure must last. It outlasts the restart of a database that Shoal doesn't run."""
RECHECK_INTERVAL = 1.0
"""Seconds between observations of a service that is in trouble."""

HeartbeatCheck = Callable[[Id, float], bool]
"""Dispatcher callback that returns True if the node is connected and has responded since a monotonic time."""


class Failure(Struct, frozen=True, gc=False):
    code: str
    message: str
    is_certain: bool = True
    """False after a single crash, from which the service may recover."""


class Release(Struct, frozen=True, kw_only=True, gc=False):
    """The rollout of the version that is on probation. Times are wall-clock nanoseconds."""

    began_at: int
    finished_at: int
    """0 while the rollout is in progress."""
    rolls_back: bool
    max_failure_ratio: float = 0.0


class Probation(Struct, kw_only=True):
    """What this leader has observed of one service's new version. Times are monotonic."""

    started_at: float
    last_incident_at: float
    trouble_since: float | None = None
    restarts: dict[Slot, int] = {}
    crashes: dict[Slot, list[float]] = {}
    was_ready: set[Id] = set()
    unready_since: float | None = None
    excuse: str = ""
    """The service whose outage may explain the trouble."""
    excused_tasks: set[Id] = set()
    """Tasks that crashed during such an outage, and may never be restarted."""
    suspicion: Failure | None = None
    """The crash that the service has not yet recovered from."""

    @property
    def ends_at(self) -> float:
        return min(self.last_incident_at + PROBATION_PERIOD, self.started_at + MAX_PROBATION)

    def get_wake_time(self, now: float) -> float:
        """Return when to observe the service again, even if none of its tasks changes."""
        return self.ends_at if self.trouble_since is None else now + RECHECK_INTERVAL


class Judge:
    """Observes the services on probation in one snapshot."""

    def __init__(
        self,
        snapshot: Snapshot,
        now: float,
        has_heartbeat: HeartbeatCheck,
        removed_at: Mapping[str, int] | None = None,
    ) -> None:
        self._snapshot, self._now, self._has_heartbeat = snapshot, now, has_heartbeat
        self.outages = Outages(snapshot, removed_at)

    def observe(self, service: Service, release: Release, probation: Probation) -> Failure | None:
        """Record the service's state in `probation`, and return its failure once that is certain."""
        snapshot, now = self._snapshot, self._now
        slots = group_current_tasks(snapshot, service)
        crashed = [slot for slot, tasks in slots.items() if _note_restart(snapshot, slot, tasks, probation)]
        unready = _list_unready_tasks(snapshot, slots, release, probation)
        slots = {slot: tasks for slot, tasks in slots.items() if tasks[-1].id not in probation.excused_tasks}
        crash = find_crash(snapshot, slots, release.max_failure_ratio)
        is_in_trouble = bool(crashed or unready or crash)
        if is_in_trouble or probation.trouble_since is not None:
            probation.last_incident_at = now
        if not is_in_trouble:
            probation.trouble_since = probation.unready_since = probation.suspicion = None
            probation.excuse = ""
            return None
        probation.excuse = self.outages.find_excuse(service, release.began_at, probation.excuse)
        if probation.excuse:
            probation.trouble_since, probation.unready_since, probation.suspicion = now, None, None
            probation.crashes.clear()
            probation.excused_tasks |= {
                tasks[-1].id for tasks in slots.values() if tasks[-1].state.is_terminal
            }
            return None

        if probation.trouble_since is None:
            probation.trouble_since = now
        if not unready or probation.unready_since is None:
            probation.unready_since = now if unready else None
        for slot in crashed:
            probation.crashes.setdefault(slot, []).append(now)
        probation.suspicion = crash
        failure, since = self._select_failure(service, slots, unready, release, probation)
        # A lost node is marked as down only after several heartbeats.
        if failure and all(self._has_heartbeat(node, since) for node in self.outages.list_nodes(service)):
            return failure
        return None

    def _select_failure(
        self,
        service: Service,
        slots: Mapping[Slot, Sequence[Task]],
        unready: Sequence[Task],
        release: Release,
        probation: Probation,
    ) -> tuple[Failure | None, float]:
        """Return the failure that has lasted for long enough, if any, and when it began."""
        crash, now = probation.suspicion, self._now
        if crash is not None and crash.code == UpdateCode.TASK_FAILED and crash.is_certain:
            return crash, probation.trouble_since or now
        looping = {
            slot: times[0]
            for slot, times in probation.crashes.items()
            if slot in slots and _is_crash_loop(times, service, release)
        }
        if len(looping) > release.max_failure_ratio * len(slots):
            tasks = slots[min(looping)]
            return Failure(ProgressCode.CRASH_LOOP, _describe(tasks, is_repeated=True)), min(looping.values())
        since = probation.unready_since
        if since is not None and since + CONFIRMATION_PERIOD <= now:
            state = "running, but" if unready[0].is_unhealthy else "no longer ready:"
            return Failure(ProgressCode.TASK_UNHEALTHY, f"{state} {unready[0].status.err}"), since
        return None, now


def _list_unready_tasks(
    snapshot: Snapshot, slots: Mapping[Slot, Sequence[Task]], release: Release, probation: Probation
) -> list[Task]:
    """Return the tasks that are unhealthy or, if none is ready, those that have stopped being ready."""
    running = [
        task
        for tasks in slots.values()
        for task in tasks
        if task.is_desired and task.state is TaskState.RUNNING and not is_task_unreachable(snapshot, task)
    ]
    probation.was_ready.update(task.id for task in running if task.is_ready)
    unhealthy = [task for task in running if task.is_unhealthy]
    if len(unhealthy) > release.max_failure_ratio * len(slots):
        return unhealthy
    if any(task.is_ready for task in running):
        return []
    # A task that is started again, for example on another node, may take long to become ready.
    return [
        task for task in running if task.id in probation.was_ready or task.created_at <= release.finished_at
    ]


# -- crashes -------------------------------------------------------------------------------------------------
def _is_crash_loop(times: Sequence[float], service: Service, release: Release) -> bool:
    if times[-1] - times[0] >= CONFIRMATION_PERIOD:
        return True
    # A paused update has been reported as failed, so a second crash is enough to confirm that.
    return not release.rolls_back and len(times) >= (2 if is_paused(service) else CRASH_LOOP_THRESHOLD)


def _note_restart(snapshot: Snapshot, slot: Slot, tasks: Sequence[Task], probation: Probation) -> bool:
    """Return True if the slot has been restarted after a crash since the last call."""
    restarts = tasks[-1].restarts
    seen, probation.restarts[slot] = probation.restarts.get(slot, restarts), restarts
    return restarts > seen and _follows_crash(snapshot, tasks)


def _follows_crash(snapshot: Snapshot, tasks: Sequence[Task]) -> bool:
    """Return True if a crash caused the slot's last restart. A short task history may not show the cause."""
    *earlier, last = tasks
    if not earlier or has_crashed(snapshot, earlier[-1]):
        return True
    has_finished = earlier[-1].state is TaskState.COMPLETE and not earlier[-1].was_stopped_by_operator
    return has_finished and last.quick_failures > 0 and not is_routine_exit(snapshot, earlier[-1])


def find_crash(
    snapshot: Snapshot, slots: Mapping[Slot, Sequence[Task]], max_failure_ratio: float = 0.0
) -> Failure | None:
    """Return the worst crash that the slots have not recovered from."""
    dead = [
        tasks for tasks in slots.values() if has_crashed(snapshot, tasks[-1]) and not tasks[-1].is_desired
    ]
    if (len(dead) > 1 or len(slots) == 1) and len(dead) > max_failure_ratio * len(slots):
        return Failure(UpdateCode.TASK_FAILED, _describe(dead[0], "and will not be restarted"))
    failure = None
    for tasks in slots.values():
        last = tasks[-1]
        if not last.is_desired:
            continue
        is_restarting = is_recovering(snapshot, last) or (last.restarts > 0 and not last.is_ready)
        if has_crashed(snapshot, last) or (is_restarting and _follows_crash(snapshot, tasks)):
            if last.quick_failures > 1 and not last.has_recovered:
                return Failure(ProgressCode.CRASH_LOOP, _describe(tasks, is_repeated=True))
            failure = Failure(UpdateCode.TASK_FAILED, _describe(tasks), is_certain=False)
    return failure


def _describe(tasks: Sequence[Task], consequence: str = "", *, is_repeated: bool = False) -> str:
    last = next((task for task in reversed(tasks) if task.state.is_terminal), None)
    once, repeated = (
        ("exited", "exiting") if last and last.state is TaskState.COMPLETE else ("crashed", "crashing")
    )
    what = " ".join(filter(None, (f"keeps {repeated}" if is_repeated else once, consequence)))
    error = "" if last is None else describe_exit(last)
    return ": ".join(filter(None, (f"after the rollout, a replica {what}", error)))
