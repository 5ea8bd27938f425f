"""The events that belong on the timeline, and the archive that keeps them after their eviction.

The event log's buffers are first in, first out, because a watch must be able to resume without gaps. One
service's crash loop fills them within hours. The archive limits each object's share instead.
"""

import enum
from collections import OrderedDict, deque
from collections.abc import Iterable

from node_agent.docker_api.resources.events.event_merge import Event
from shoal_common.api.services.exit_reasons import ENDED_OUT_OF_MEMORY, NODE_DISCONNECTED
from shoal_common.api.services.schedules import RunState
from shoal_common.api.services.stop_reasons import REMOVED, REQUESTED_STOPS
from shoal_common.api.states import Availability, Kind, NodeState, UpdateState

PROBLEM = "problem"
"""Type of the events for the start, the worsening and the end of a problem. They have no store index."""
SERVICE_NAME = "com.docker.swarm.service.name"
MAX_ARCHIVED, MAX_ARCHIVED_PER_OBJECT = 4_000, 500
_UPDATE_OUTCOMES = (UpdateState.PAUSED, UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED)


class EntryKind(enum.StrEnum):
    DEPLOYMENT = "deployment"
    CHANGE = "change"
    PROBLEM = "problem"
    NODE = "node"
    UPDATE = "update"
    JOB = "job"
    CRASH = "crash"
    MEMORY = "memory"
    TASK = "task"


def classify(event: Event) -> EntryKind | None:
    """Return the kind of the event's entry on the timeline, or None if the event is routine."""
    get = event.actor.attributes.get
    if event.type == PROBLEM:
        return EntryKind.PROBLEM
    if event.type == Kind.NODE:
        bounds_loss = NodeState.DOWN in (get("state.old"), get("state.new")) or event.action == "remove"
        return EntryKind.NODE if bounds_loss or get("availability.new") == Availability.DRAIN else None
    if event.type == Kind.SERVICE:
        if get("autoscaled.new"):
            return EntryKind.CHANGE
        if get("runstate.new") in (RunState.FAILED, RunState.MISSED):
            return EntryKind.JOB
        return EntryKind.UPDATE if get("updatestate.new") in _UPDATE_OUTCOMES else None
    if event.type != Kind.TASK:
        return None
    if get("failure") == ENDED_OUT_OF_MEMORY or get("oomkills.new"):
        return EntryKind.MEMORY
    if get("failoverfrom") or (get("state.new") and get("reason") == NODE_DISCONNECTED):
        return EntryKind.TASK
    if get("stopreason", REMOVED) not in REQUESTED_STOPS:
        return EntryKind.TASK
    if not get("failure") or get("run"):  # a run has its own event when it has no attempts left
        return None
    return EntryKind.JOB if get("jobiteration") else EntryKind.CRASH


def get_object_name(event: Event) -> str:
    """Return the name of the event's object. For a task, that is its service."""
    attributes = event.actor.attributes
    return attributes.get(SERVICE_NAME if event.type == Kind.TASK else "name", "")


class IncidentArchive:
    def __init__(self) -> None:
        self._events = OrderedDict[int, Event]()
        """By sequence number, in the order of their arrival."""
        self._sequences: dict[str, deque[int]] = {}
        self.trimmed: dict[str, Event] = {}
        """For an object that has exceeded its share, the newest event that was dropped."""
        self.missing_until = 0
        """Time up to which any object's incidents may be missing."""

    def add(self, sequence: int, event: Event) -> None:
        if classify(event) is None:
            return
        name = get_object_name(event)
        self._events[sequence] = event
        own = self._sequences.setdefault(name, deque())
        own.append(sequence)
        if len(own) > MAX_ARCHIVED_PER_OBJECT:
            self.trimmed[name] = self._events.pop(own.popleft())
        elif len(self._events) > MAX_ARCHIVED:
            _, oldest = self._events.popitem(last=False)
            self.missing_until = max(self.missing_until, oldest.time_nano)
            self._sequences[name := get_object_name(oldest)].popleft()
            if not self._sequences[name]:
                del self._sequences[name]
                self.trimmed.pop(name, None)

    def items(self) -> Iterable[tuple[int, Event]]:
        return self._events.items()
