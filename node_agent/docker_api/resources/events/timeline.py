"""The timeline of `shoal status --since`: events and the audit log in one list. Pure.

Entries with the same subject and cause are folded into the first one of their incident, which counts them.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from itertools import pairwise

from msgspec import Struct
from msgspec.structs import replace

from manager.store.audit_log import OUTCOME_VERBS
from manager.store.snapshot import AuditRecord, Snapshot
from node_agent.docker_api.resources.events.event_merge import Event
from node_agent.docker_api.resources.events.incidents import EntryKind, classify, get_object_name
from node_agent.docker_api.resources.views.audit_records import describe_deployment, list_records
from shoal_common.api.commands import UNCHANGED, VARIABLES_READ
from shoal_common.api.services.schedules import RunState
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.api.stacks.deployments import (
    DeploymentRecord,
    DeploymentState,
)
from shoal_common.api.states import Availability, NodeState, TaskState, UpdateState

_NOT_CHANGES = (
    *("sign in ", "sign out ", "record session activity", "confirm SSO account", VARIABLES_READ),
    *("network connect ", "network disconnect "),
)
"""The beginnings of audit entries that record the use of the cluster."""
_HAVE_OWN_ENTRIES = ("node_down", "job_failed", "job_missed", "update_rolled_back", "deployment_failed")
"""Codes of the problems that would repeat an entry from a more exact record."""
_UPDATE_TEXTS: Mapping[str, str] = {
    UpdateState.PAUSED: "The update of {} was paused",
    UpdateState.ROLLBACK_STARTED: "The update of {} was undone",
    UpdateState.ROLLBACK_PAUSED: "The rollback of {} was paused",
}
_INCIDENT_PAUSE = 300 * SECOND
"""An occurrence after such a pause starts another incident."""
_MAX_INCIDENTS = 5
"""For one subject and cause. Beyond it, only longer pauses count, so that an hourly failure stays short."""


class Entry(Struct, frozen=True, kw_only=True):
    """Times and durations are in nanoseconds."""

    at: int
    kind: EntryKind
    text: str
    reason: str = ""
    author: str = ""
    names: Sequence[str] = ()
    """The objects that it concerns."""
    stacks: Sequence[str] = ()
    is_failure: bool = True
    duration: int | None = None
    """For a problem or a lost node. It is the total if the entry is folded."""
    is_ongoing: bool = False
    count: int = 1
    last_at: int = 0
    reading: float = 0.0
    """How bad a problem became, compared with its other occurrences."""
    fold_key: tuple[str | None, ...] = ()


def build_timeline(
    snapshot: Snapshot,
    events: Sequence[Event],
    outages: Iterable[Entry],
    *,
    since: int,
    now: int,
    stack: str = "",
    service: str = "",
    redact: Callable[[str], str] = str,
) -> list[Entry]:
    """Return the entries that ended after `since`, oldest first. `events` must be in order.

    The entries about nodes pass both filters, because they may be the cause of any other.
    """
    records = list_records(snapshot)
    deployments = [(record, record.deployment) for record in records if record.deployment]
    changes = [
        record
        for record in records
        if record.at >= since
        and record.deployment is None
        and not record.action.startswith(_NOT_CHANGES)
        and record.action.split()[3:] != [UNCHANGED]  # not at the end of a value that a user chose
    ]
    by_kind: dict[EntryKind | None, list[Event]] = {}
    for event in events:
        by_kind.setdefault(classify(event), []).append(event)
    requested = {str(record.version) for record in records if record.is_request}
    failures: dict[str, list[tuple[int, int]]] = {}
    for record, deployment in deployments:
        if deployment.state is DeploymentState.FAILED:
            failures.setdefault(record.stack, []).append((deployment.started_at, record.at))
    by_kind[EntryKind.UPDATE] = [
        event
        for event in by_kind.get(EntryKind.UPDATE, ())
        if event.actor.attributes.get("index") not in requested
        and not _is_during(event, failures.get(event.actor.attributes.get(STACK_LABEL, ""), ()))
    ]
    node_names = {event.actor.id: get_object_name(event) for event in by_kind.get(EntryKind.NODE, ())}
    entries = [
        *outages,
        *(_describe_deployment(*pair, redact) for pair in deployments if pair[0].at >= since),
        *_describe_nodes(by_kind.pop(EntryKind.NODE, ()), {item.version: item for item in changes}, now),
        *map(_describe_change, changes),
        *map(_describe_autoscaling, by_kind.pop(EntryKind.CHANGE, ())),
        *_describe_problems(by_kind.pop(EntryKind.PROBLEM, ()), now),
        *(_describe_task(event, node_names) for event in by_kind.pop(EntryKind.TASK, ())),
        *(_describe_failure(kind, event) for kind, found in by_kind.items() if kind for event in found),
    ]
    drains = {entry.at for entry in entries if entry.kind is EntryKind.NODE and entry.author}

    def is_selected(entry: Entry) -> bool:
        if entry.at + (entry.duration or 0) < since or (
            entry.kind is EntryKind.CHANGE and entry.at in drains
        ):
            return False
        is_named = (not stack or stack in entry.stacks) and (not service or service in entry.names)
        return is_named or entry.kind is EntryKind.NODE

    return sorted(_fold(sorted(filter(is_selected, entries), key=_get_order)), key=_get_order)


def describe_outages(manager: str, outages: Iterable[tuple[int, int]]) -> Iterator[Entry]:
    """A manager's own outages have no events, unless other managers kept a quorum and noticed them."""
    text, reason = f"Manager {manager} was down", "problems during that time are not listed"
    for start, end in outages:
        yield Entry(at=start, kind=EntryKind.NODE, text=text, reason=reason, duration=end - start)


def _is_during(event: Event, periods: Iterable[tuple[int, int]]) -> bool:
    return any(start <= event.time_nano <= end for start, end in periods)


def _get_order(entry: Entry) -> tuple[int, bool]:
    return entry.at, not entry.is_failure


def _fold(entries: Sequence[Entry]) -> Iterator[Entry]:
    actions = [entry.at for entry in entries if entry.author]
    repeated: dict[Hashable, list[Entry]] = {}
    for entry in entries:
        key = entry.kind, entry.fold_key or (entry.text, entry.reason, entry.author)
        repeated.setdefault(key, []).append(entry)
    for group in repeated.values():
        pauses = [_measure_pause(first, second, actions) for first, second in pairwise(group)]
        limit = _INCIDENT_PAUSE
        while sum(pause >= limit for pause in pauses) >= _MAX_INCIDENTS:
            limit *= 2
        starts = [index for index, pause in enumerate(pauses, 1) if pause >= limit]
        yield from (reduce(_merge, group[start:end]) for start, end in pairwise([0, *starts, len(group)]))


def _measure_pause(first: Entry, second: Entry, actions: Sequence[int]) -> int:
    """Someone's action between two occurrences separates them like a pause, because it may be a cause."""
    pause = second.at - first.at - (first.duration or 0)
    has_action = bisect_right(actions, first.at) < bisect_left(actions, second.at)
    return max(pause, _INCIDENT_PAUSE) if has_action else pause


def _merge(first: Entry, entry: Entry) -> Entry:
    return replace(
        entry if entry.reading > first.reading else first,
        at=first.at,
        last_at=entry.at,
        count=first.count + entry.count,
        duration=None if entry.duration is None else entry.duration + (first.duration or 0),
        is_ongoing=entry.is_ongoing,
    )


# -- records in the store ------------------------------------------------------------------------------------
def _describe_deployment(
    record: AuditRecord, deployment: DeploymentRecord, redact: Callable[[str], str]
) -> Entry:
    action = f"restored revision {deployment.rollback_to}" if deployment.rollback_to else "was deployed"
    is_failure, details = deployment.state is DeploymentState.FAILED, describe_deployment(deployment)
    return Entry(
        at=record.at,
        kind=EntryKind.DEPLOYMENT,
        text=f"Revision {deployment.number} of {record.stack} {OUTCOME_VERBS.get(deployment.state, action)}",
        reason=redact(details) if is_failure else details,
        author="" if deployment.is_outcome else record.actor,
        names=deployment.services,
        stacks=(record.stack,),
        is_failure=is_failure,
        fold_key=(record.stack, str(record.version), deployment.state),
    )


def _describe_change(record: AuditRecord) -> Entry:
    return Entry(
        at=record.at,
        kind=EntryKind.CHANGE,
        text=record.action,
        author=record.actor,
        names=record.action.split(),
        stacks=(record.stack,) if record.stack else (),
        is_failure=False,
    )


# -- events --------------------------------------------------------------------------------------------------
def _start_entry(kind: EntryKind, event: Event, text: str) -> Entry:
    attributes = event.actor.attributes
    return Entry(
        at=event.time_nano,
        kind=kind,
        text=text,
        reason=attributes.get("reason", ""),
        names=(get_object_name(event),),
        stacks=[*filter(None, attributes.get(STACK_LABEL, "").split(","))],
    )


def _describe_autoscaling(event: Event) -> Entry:
    get = event.actor.attributes.get
    text = f"The autoscaler scaled {get('name')} from {get('replicas.old')} to {get('replicas.new')}"
    return replace(_start_entry(EntryKind.CHANGE, event, text), is_failure=False, fold_key=(text,))


def _describe_task(event: Event, node_names: Mapping[str, str]) -> Entry:
    """`node_names` has the names of the nodes that were lost or removed, by ID."""
    name, get = get_object_name(event), event.actor.attributes.get
    if origin := get("failoverfrom"):
        entry = _start_entry(EntryKind.TASK, event, f"{name} moved to {get('node')}")
        reason = f"the replacement for its task on {node_names.get(origin, origin)} is ready"
        return replace(entry, reason=reason, is_failure=False)
    if get("desiredstate.new") and (reason := get("stopreason", "")):
        entry = _start_entry(EntryKind.TASK, event, f"A task of {name} was stopped")
        return replace(entry, reason=reason, is_failure=False)
    entry = _start_entry(EntryKind.TASK, event, f"A task of {name} was stopped on {get('node')}")
    # The node could report the stop only once it had reconnected.
    return replace(entry, at=min(entry.at, int(get("stoppedat", entry.at))))


def _describe_failure(kind: EntryKind, event: Event) -> Entry:
    name, get = get_object_name(event), event.actor.attributes.get
    if kind is EntryKind.UPDATE:
        return _start_entry(kind, event, _UPDATE_TEXTS[get("updatestate.new", "")].format(name))
    if kind is EntryKind.JOB:
        verb = "was missed" if get("runstate.new") == RunState.MISSED else "failed"
        # The reason can name a task or a time.
        return replace(_start_entry(kind, event, f"A run of job {name} {verb}"), fold_key=(name, verb))
    if kind is EntryKind.MEMORY:
        subject = "A task" if get("failure") else "A process in a running task"
        text = f"{subject} of {name} was killed for lack of memory"
    else:
        has_run = get("state.new") != TaskState.REJECTED.api_name and get("exitCode")
        text = f"A task of {name} {'crashed' if has_run else 'failed to start'}"
    count = max(1, int(get("oomkills.new", 0)) - int(get("oomkills.old", 0)))
    key = text, get("specversion"), get("exitCode")
    return replace(_start_entry(kind, event, text), count=count, last_at=event.time_nano, fold_key=key)


def _describe_nodes(events: Iterable[Event], changes: Mapping[int, AuditRecord], now: int) -> Iterator[Entry]:
    lost: dict[str, Entry] = {}
    for event in events:
        name, get = get_object_name(event), event.actor.attributes.get
        if get("availability.new") == Availability.DRAIN:
            change = changes.get(int(get("index", 0)))
            entry = _start_entry(EntryKind.NODE, event, f"Node {name} was drained")
            entry = replace(entry, author=change.actor, reason=change.action) if change else entry
            yield replace(entry, is_failure=False)
        elif get("state.new") == NodeState.DOWN:
            lost.setdefault(event.actor.id, _start_entry(EntryKind.NODE, event, f"Node {name} was lost"))
        elif start := lost.pop(event.actor.id, None):
            yield replace(start, duration=event.time_nano - start.at)
    yield from (replace(start, duration=now - start.at, is_ongoing=True) for start in lost.values())


def _describe_problems(events: Iterable[Event], now: int) -> Iterable[Entry]:
    """A problem that concerns several objects has events for each, and gets one entry."""
    started: dict[tuple[str, str], int] = {}
    latest: dict[tuple[str, str, int], Event] = {}
    for event in events:
        attributes = event.actor.attributes
        if (key := (attributes["code"], event.actor.id))[0] in _HAVE_OWN_ENTRIES:
            continue
        if event.action == "end":
            # Its start may no longer be retained.
            latest[*key, started.pop(key, event.time_nano - _get_duration(event, 0))] = event
        else:
            latest[*key, started.setdefault(key, event.time_nano)] = event
    entries: dict[tuple[str, str, int], Entry] = {}
    for (code, _, at), event in latest.items():
        attributes = event.actor.attributes
        entry = replace(
            _start_entry(EntryKind.PROBLEM, event, attributes.get("title", code)),
            at=at,
            duration=_get_duration(event, now - at),
            is_ongoing=event.action != "end",
            reading=float(attributes.get("reading", 0)),
            fold_key=(code, event.actor.id),
        )
        if other := entries.get((code, entry.text, at)):
            longest = max(other, entry, key=lambda item: item.duration or 0)
            names, stacks = [*other.names, *entry.names], [*{*other.stacks, *entry.stacks}]
            entry = replace(longest, names=names, stacks=sorted(stacks))
        entries[code, entry.text, at] = entry
    return entries.values()


def _get_duration(event: Event, default: int) -> int:
    text = event.actor.attributes.get("duration")
    return default if text is None else int(text.removesuffix("s")) * SECOND
