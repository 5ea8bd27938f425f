"""Records the start, the worsening and the end of each problem in `shoal status` as events.

Every manager polls its own status, so nothing enters the Raft log, and a lost leader is recorded too.
A problem is identified by its code and object. The open problems are derived from the event log, so a restart
neither repeats nor loses one.
"""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from itertools import islice

from msgspec.structs import replace

from manager.data.volume_stacks import get_volume_stacks
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import get_node_name
from node_agent.docker_api.resources.events.event_log import MAX_PROBLEM_EVENTS, EventLog
from node_agent.docker_api.resources.events.event_merge import Actor, Event
from node_agent.docker_api.resources.events.incidents import PROBLEM
from node_agent.docker_api.resources.views.views import Json
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.errors import ShoalError
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.states import Kind

log = logging.getLogger("shoal.api")

POLL_INTERVAL, MAX_POLL_INTERVAL = 10.0, 60.0
MAX_BUSY_FRACTION = 0.02
"""A large cluster is polled less often, so that polling takes at most this share of the time."""
RESOLVE_DELAY = 15 * SECOND
"""How long a problem must stay absent before it has ended."""
MAX_OPEN_PROBLEMS = MAX_PROBLEM_EVENTS // 4
"""Keeps one large outage from evicting the whole history."""
MIN_WORSENING = 5
"""Percentage points by which a problem's reading must grow for another event. This limits their number."""

ProblemKey = tuple[str, str]
"""(code, object ID)."""


class ProblemMonitor:
    def __init__(
        self,
        fetch_status: Callable[[], Awaitable[tuple[Json, Snapshot | None]]],
        get_snapshot: Callable[[], Snapshot | None],
        events: EventLog,
        clock: Clock,
    ) -> None:
        """`get_snapshot` returns None unless this node is a manager."""
        self._fetch_status, self._get_snapshot = fetch_status, get_snapshot
        self._events, self._clock = events, clock
        self._absent_since: Mapping[ProblemKey, int] = {}
        self.counts: Mapping[str, int] | None = None
        """Number of current and forecast problems by code, or None if unknown."""

    async def run(self) -> None:
        interval = POLL_INTERVAL
        while True:
            await self._clock.sleep(align_interval(self._clock.monotonic(), interval))
            started_at = self._clock.monotonic()
            try:
                await self.poll()
            except Exception as error:  # a failed check must not stop the daemon
                self.counts = None
                level = logging.DEBUG if isinstance(error, ShoalError) else logging.ERROR
                log.log(level, "cannot record the cluster's problems", exc_info=error)
            duration = self._clock.monotonic() - started_at
            interval = min(max(POLL_INTERVAL, duration / MAX_BUSY_FRACTION), MAX_POLL_INTERVAL)

    async def poll(self) -> None:
        if self._get_snapshot() is None:
            self.counts, self._absent_since = None, {}
            return
        status, snapshot = await self._fetch_status()
        self.counts = Counter(problem["Code"] for problem in (*status["Troubles"], *status.get("Soon", ())))
        events, self._absent_since = plan_problem_events(
            self._events.list_problem_events(),
            status["Troubles"],
            snapshot,
            self._absent_since,
            now=self._clock.wall(),
        )
        self._events.add_problem_events(events)


def plan_problem_events(
    history: Iterable[Event],
    problems: Iterable[Json],
    snapshot: Snapshot | None,
    absent_since: Mapping[ProblemKey, int],
    *,
    now: int,
) -> tuple[list[Event], dict[ProblemKey, int]]:
    """Return the new events, and since when each open problem has been absent. Pure.

    `snapshot` is None if there is no leader. Other problems are then unknown, so none of them ends.
    """
    # Each open problem has the time of its start, and the attributes of its worst reading.
    started: dict[ProblemKey, Event] = {}
    for event in history:
        key = event.actor.attributes["code"], event.actor.id
        if event.action == "end":
            started.pop(key, None)
        else:
            started[key] = replace(started.get(key, event), actor=event.actor)
    current = {(problem["Code"], id_): problem for problem in problems for id_ in problem["IDs"] or ("",)}
    new_keys = islice(
        (key for key in current if key not in started), max(0, MAX_OPEN_PROBLEMS - len(started))
    )
    events = [
        _build_event("start", key[1], _describe(current[key], key[1], snapshot), now) for key in new_keys
    ]
    still_absent = {}
    for key, start in started.items():
        worst = float(start.actor.attributes.get("reading", 0))
        if key in current and _get_reading(current[key]) > worst + MIN_WORSENING:
            events.append(_build_event("update", key[1], _describe(current[key], key[1], snapshot), now))
        if key in current or snapshot is None:
            continue
        ended_at = absent_since.get(key, now)
        if now - ended_at < RESOLVE_DELAY:
            still_absent[key] = ended_at
        else:
            duration = f"{max(0, round((ended_at - start.time_nano) / SECOND))}s"
            events.append(_build_event("end", key[1], {**start.actor.attributes, "duration": duration}, now))
    return events, still_absent


def _describe(problem: Json, object_id: str, snapshot: Snapshot | None) -> dict[str, str]:
    kind, name, stack = problem["Kind"], object_id, ""
    if snapshot is None or kind == Kind.CLUSTER or not object_id:
        name = "cluster"
    elif kind == Kind.NODE:
        name = get_node_name(snapshot, object_id)
    elif kind == Kind.VOLUME:
        stack = ",".join(get_volume_stacks(snapshot, object_id))
    elif spec := getattr(snapshot.get(Kind(kind), object_id), "spec", None):
        name = getattr(spec, "name", "") or object_id
        stack = getattr(spec, "labels", {}).get(STACK_LABEL, "")
    attributes = {"code": problem["Code"], "kind": kind, "name": name}
    if stack:
        attributes[STACK_LABEL] = stack
    if len(problem["IDs"]) > 1:
        attributes["objects"] = str(len(problem["IDs"]))
    if reading := _get_reading(problem):
        attributes["reading"] = str(reading)
    return {**attributes, "title": problem["Title"], "reason": problem["Reason"]}


def _get_reading(problem: Json) -> int:
    """Return the percentage of the problem's requests that fail, or 0 if it isn't about requests."""
    details = problem.get("Details") or {}
    return int(100 * details.get("Errors", 0) // details["Requests"]) if details.get("Requests") else 0


def _build_event(action: str, object_id: str, attributes: Mapping[str, str], now: int) -> Event:
    actor = Actor(id=object_id, attributes=attributes)
    return Event(type=PROBLEM, action=action, actor=actor, time=now // SECOND, time_nano=now)
