"""Decides whether a new version has failed after it was ready. Pure.

A failure counts once it has lasted for `CONFIRMATION_PERIOD`. `judge` decides what follows from it.
"""

from collections.abc import Callable, Mapping, Sequence
from math import inf

from msgspec import Struct
from msgspec.structs import replace

from manager.orchestrator.volatile_state import ClockReading
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.drift import (
    has_equivalent_template,
    is_task_unreachable,
    make_up_to_date_predicate,
)
from manager.queries.lifecycle.working_version import (
    PROBATION_PERIOD,
    describe_exit,
    has_crashed,
    is_recovering,
    is_rolled_out,
    is_routine_exit,
    serves_visitors,
)
from manager.queries.nodes.messages import Message
from manager.releases.facts import CONFIRMATION_PERIOD
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from manager.web.traffic import PROPAGATION_DELAY
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.services.verdicts import Failure, Severity
from shoal_common.api.specs import SECOND
from shoal_common.api.states import TaskState
from shoal_common.api.update_codes import UpdateCode

MAX_PROBATION = 300.0
"""Seconds up to which incidents extend a probation."""

RECHECK_INTERVAL = 1.0
"""Seconds between observations of a service that is in trouble."""
MAX_CAUSE_LENGTH = 500
MAX_SCANNED_TASKS = 32
SLOTS_PER_SCAN, SCAN_INTERVAL = 500, 0.05
"""The size of each step of a scan, and the seconds between steps."""


class Release(Struct, frozen=True, kw_only=True):
    """The rollout of the version that is on probation."""

    finished_at: int
    """Wall-clock time at which the rollout completed or first failed, or 0 while it is in progress."""
    max_failure_ratio: float = 0.0
    patience: float = CONFIRMATION_PERIOD
    """Seconds for which tasks must stay unready."""
    is_excused: Callable[[], bool] = bool
    """Returns True while something other than the release may explain its failures."""


class Probation(Struct, kw_only=True):
    """What this leader has observed of one service's new version. Times are monotonic."""

    started_at: float
    last_incident_at: float
    update: tuple[int, int] = (0, 0)
    """The template version, and the time at which its update began."""
    revision_version: int = 0
    """The last revision that was successful subject to this probation."""
    is_over: bool = False
    """True once a failure can no longer fail the release. The version is still watched until it is proven."""
    is_watched: bool = True
    is_unknown: bool = False
    """True while reports that would show whether the version works are missing."""
    running_since: float | None = None
    """Since when the version has been rolled out, and without an incident."""
    took_over_at: float = inf
    """Unix time from which only this version has had the service's requests."""
    may_have_answered: bool = False
    """True once the version has answered a request, or if it may have done so unobserved."""
    incident: Failure | None = None
    """What was wrong at the last observation, even if it is excused."""
    incident_since: float = 0.0
    """When that incident began, or the last one ended."""
    first_incident: ClockReading | None = None
    """The start of the current series of incidents, which ends with a minute without one."""
    restarts: dict[Slot, int] = {}
    """The restart count of each slot that has a task of the release."""
    crashes: dict[Slot, list[float]] = {}
    was_ready: set[Id] = set()
    unready_since: float | None = None
    excused_tasks: set[Id] = set()
    """Tasks that crashed while the release was excused, and may never be restarted."""
    seen: Snapshot | None = None
    """The snapshot of the last observation. The next one visits only the slots that have changed since."""
    unobserved: list[Slot] = []
    """The slots of a large service that a scan has yet to reach."""
    is_partial: bool = True
    """True until the first scan is complete. The totals allow no verdict until then."""
    serving: dict[Slot, float] = {}
    """Since when each slot has served without an interruption, earliest first."""
    suspects: dict[Slot, list[Task]] = {}
    """The current tasks of the slots that are neither working nor starting for the first time."""

    @property
    def is_down(self) -> bool:
        """True if no task is ready, and restarts don't change that for more than a few seconds."""
        is_restarting = any(tasks[-1].is_desired for tasks in self.suspects.values())
        is_single_crash = self.incident is not None and self.incident.code == UpdateCode.TASK_FAILED
        return not self.serving and not (is_single_crash and is_restarting)

    @property
    def ends_at(self) -> float:
        return min(self.last_incident_at + PROBATION_PERIOD, self.started_at + MAX_PROBATION)

    @property
    def passes_at(self) -> float:
        """When the version will have run for a minute without a failure.

        After five minutes, one such replica is enough, or a single bad node would discredit every version.
        """
        first = next(iter(self.serving.values()), inf)
        by_replica = max(first + PROBATION_PERIOD, self.started_at + MAX_PROBATION)
        return by_replica if self.running_since is None else self.running_since + PROBATION_PERIOD

    def get_wake_time(self, now: float) -> float:
        """Return when to observe the service again, even if none of its tasks changes."""
        if self.unobserved:
            return now + SCAN_INTERVAL
        if not self.is_over and self.incident is not None:
            return now + RECHECK_INTERVAL
        return min((time for time in (self.ends_at, self.passes_at) if time > now), default=inf)


def observe(
    snapshot: Snapshot, service: Service, release: Release, probation: Probation, timestamp: ClockReading
) -> Failure | None:
    """Record the service's state in `probation`, and return its failure once that is certain."""
    now, was_failing = timestamp.monotonic, probation.incident is not None
    crashed = _observe_slots(snapshot, service, probation, now)
    unready = _list_unready_tasks(snapshot, probation.suspects, release, probation)
    probation.incident = _find_incident(snapshot, probation, crashed, unready)
    if probation.incident is None:
        probation.unready_since = None
        if was_failing:
            probation.incident_since = probation.last_incident_at = now
        if probation.running_since is None and probation.serving and is_rolled_out(snapshot, service):
            probation.running_since = now
            probation.took_over_at = min(probation.took_over_at, timestamp.wall / SECOND + PROPAGATION_DELAY)
        return None
    if not was_failing:
        if probation.first_incident is None or now - probation.incident_since > PROBATION_PERIOD:
            probation.first_incident = timestamp
        probation.incident_since = now
    probation.running_since, probation.last_incident_at = None, now
    latest = (tasks[-1] for tasks in probation.suspects.values())
    if probation.is_over or release.is_excused():
        probation.unready_since = None
        probation.crashes.clear()
        probation.excused_tasks |= {task.id for task in latest if task.state.is_terminal}
        return None
    if not unready or probation.unready_since is None:
        probation.unready_since = now if unready else None
    for slot in crashed:
        probation.crashes.setdefault(slot, []).append(now)
    return None if probation.is_partial else _select_failure(snapshot, release, probation, now)


def _find_incident(
    snapshot: Snapshot, probation: Probation, crashed: Sequence[Slot], unready: Sequence[Task]
) -> Failure | None:
    """Return what is wrong with the version at the moment, whatever the cause."""
    if unready:
        state = "fails its health check" if unready[0].is_unhealthy else "is no longer ready"
        return _build_failure(ProgressCode.TASK_UNHEALTHY, f"a replica {state}", unready[0].status.err)
    slots = [tasks for tasks in probation.suspects.values() if _is_crashing(snapshot, tasks)]
    if not slots:
        return _describe_crash(()) if crashed else None
    latest = [tasks[-1] for tasks in slots]
    is_repeated = any(task.quick_failures > 1 and not task.has_recovered for task in latest)
    is_starting = all(task.is_desired and task.restarts == task.quick_failures for task in latest)
    failure = _describe_crash(slots[0], is_repeated=is_repeated)
    return replace(failure, severity=Severity.SUSPECTED) if is_starting else failure


def find_shared_failure(probation: Probation, timestamp: ClockReading) -> Failure | None:
    """Return the incident beside an unready reserve, once such incidents have gone on for five minutes."""
    incident, first = probation.incident, probation.first_incident
    if incident is None or first is None or timestamp.monotonic - first.monotonic < MAX_PROBATION:
        return None
    if all(_is_untried_restart(tasks[-1], timestamp.wall) for tasks in probation.suspects.values()):
        return None
    cause = incident.message.removeprefix("after the rollout, ")
    return _build_failure(
        ProgressCode.TASK_UNHEALTHY, "after the rollout, it kept failing for five minutes", cause
    )


def _is_untried_restart(task: Task, now: int) -> bool:
    """Return True if the task may yet show that the cause of the crashes ended during its restart delay."""
    if not task.restarts or task.state.is_terminal or task.was_ready:
        return False
    return task.state < TaskState.RUNNING or abs(now - task.state_since) < CONFIRMATION_PERIOD * SECOND


def _select_failure(snapshot: Snapshot, release: Release, probation: Probation, now: float) -> Failure | None:
    """Return the failure that has lasted for long enough, if any."""
    total = len(probation.restarts)
    dead = [
        tasks
        for tasks in probation.suspects.values()
        if has_crashed(snapshot, tasks[-1]) and not tasks[-1].is_desired
        if tasks[-1].id not in probation.excused_tasks
    ]
    if (len(dead) > 1 or total == 1) and len(dead) > release.max_failure_ratio * total:
        return _describe_crash(dead[0], "and will not be restarted")
    looping = [
        slot
        for slot, times in probation.crashes.items()
        if slot in probation.restarts and times[-1] - times[0] >= CONFIRMATION_PERIOD
    ]
    if len(looping) > release.max_failure_ratio * total:
        tasks = _list_current_tasks(snapshot, min(looping), make_up_to_date_predicate(snapshot))
        return _describe_crash(tasks, is_repeated=True)
    since = probation.unready_since
    return probation.incident if since is not None and since + release.patience <= now else None


# -- slots ---------------------------------------------------------------------------------------------------
def _observe_slots(snapshot: Snapshot, service: Service, probation: Probation, now: float) -> list[Slot]:
    """Classify the slots that have changed, and return those that were restarted after a crash."""
    is_current, crashed = make_up_to_date_predicate(snapshot), []
    slots = _find_changed_slots(snapshot, service, probation).union(probation.unobserved[:SLOTS_PER_SCAN])
    del probation.unobserved[:SLOTS_PER_SCAN]
    probation.is_partial &= bool(probation.unobserved)
    for slot in sorted(slots):
        probation.suspects.pop(slot, None)
        if not (tasks := _list_current_tasks(snapshot, slot, is_current)):
            probation.restarts.pop(slot, None)
            probation.serving.pop(slot, None)
            continue
        if _note_restart(snapshot, slot, tasks, probation):
            crashed.append(slot)
        ready = [task.id for task in tasks if _is_serving(snapshot, task)]
        if probation.was_ready.isdisjoint(ready):
            probation.serving.pop(slot, None)
        if ready:
            probation.was_ready.update(ready)
            probation.serving.setdefault(slot, now)
        last = tasks[-1]
        is_new = len(tasks) == 1 and last.state < TaskState.RUNNING and not last.restarts
        if not is_new and (last.id not in ready or is_recovering(last)):
            probation.suspects[slot] = tasks
    probation.seen = snapshot
    return crashed


def _find_changed_slots(snapshot: Snapshot, service: Service, probation: Probation) -> set[Slot]:
    """Return the slots that have changed or, if that is unknown, queue all slots for a scan."""
    before, tasks = probation.seen, snapshot.tasks_of(service.id)
    # A small service is cheaper to scan than the changes of a busy cluster.
    changes = (
        snapshot.changes_since(before) if before is not None and len(tasks) > MAX_SCANNED_TASKS else None
    )
    if before is None or changes is None:
        current = snapshot.select_tasks(
            service.id, lambda task: has_equivalent_template(snapshot, task, service)
        )
        probation.unobserved += sorted(
            {*probation.restarts, *map(slot_of, current)}.difference(probation.unobserved)
        )
        return set()
    changed = [snapshot.tasks.get(task_id) or before.tasks.get(task_id) for task_id in changes.tasks]
    changed += (task for node_id in changes.nodes for task in snapshot.tasks_on(node_id).values())
    return {slot_of(task) for task in changed if task is not None and task.service_id == service.id}


def _list_current_tasks(snapshot: Snapshot, slot: Slot, is_current: Callable[[Task], bool]) -> list[Task]:
    tasks = sorted(snapshot.tasks_of_slot(*slot), key=creation_order)
    return [task for task in tasks if task.desired_state is not TaskState.REMOVE and is_current(task)]


def _is_serving(snapshot: Snapshot, task: Task) -> bool:
    return task.is_desired and serves_visitors(snapshot, task) and not is_task_unreachable(snapshot, task)


def _list_unready_tasks(
    snapshot: Snapshot, slots: Mapping[Slot, Sequence[Task]], release: Release, probation: Probation
) -> list[Task]:
    """Return the tasks that are unhealthy or, if none is ready, those that have stopped being ready."""
    running = [
        task
        for tasks in slots.values()
        for task in tasks
        if task.is_desired
        and task.state is TaskState.RUNNING
        and not is_task_unreachable(snapshot, task)
        # An exit is judged by its cause, which a busy engine may take long to report.
        and not Message.PROCESS_EXITED.match(task.status.err)
    ]
    unhealthy = [task for task in running if task.is_unhealthy]
    if len(unhealthy) > release.max_failure_ratio * len(probation.restarts):
        return unhealthy
    if probation.serving:
        return []
    # A task that is started again, for example on another node, may take long to become ready.
    return [
        task for task in running if task.id in probation.was_ready or task.created_at <= release.finished_at
    ]


# -- crashes -------------------------------------------------------------------------------------------------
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


def _is_crashing(snapshot: Snapshot, tasks: Sequence[Task]) -> bool:
    """Return True if the slot has not recovered from a crash."""
    last = tasks[-1]
    is_restarting = is_recovering(last) or (last.restarts > 0 and not last.is_ready)
    return has_crashed(snapshot, last) or (
        last.is_desired and is_restarting and _follows_crash(snapshot, tasks)
    )


def _describe_crash(tasks: Sequence[Task], consequence: str = "", *, is_repeated: bool = False) -> Failure:
    last = next((task for task in reversed(tasks) if task.state.is_terminal), None)
    once, repeated = (
        ("exited", "exiting") if last and last.state is TaskState.COMPLETE else ("crashed", "crashing")
    )
    what = " ".join(filter(None, (f"keeps {repeated}" if is_repeated else once, consequence)))
    error = "" if last is None else describe_exit(last)
    code = ProgressCode.CRASH_LOOP if is_repeated else UpdateCode.TASK_FAILED
    return _build_failure(code, f"after the rollout, a replica {what}", error)


def _build_failure(code: str, summary: str, error: str) -> Failure:
    # A task's error can hold process output of any length.
    message = " ".join(": ".join(filter(None, (summary, error))).split())
    return Failure(code=str(code), message=message[:MAX_CAUSE_LENGTH], severity=Severity.OBSERVED)
