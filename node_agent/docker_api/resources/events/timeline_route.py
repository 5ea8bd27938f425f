"""`/shoal/timeline`: what happened in a period, and where this manager's records have gaps."""

from collections.abc import Callable, Iterator, Sequence

from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Json, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.timestamps import parse_timestamp
from node_agent.docker_api.resources.events.event_log import EventLog
from node_agent.docker_api.resources.events.event_merge import Event
from node_agent.docker_api.resources.events.incidents import PROBLEM
from node_agent.docker_api.resources.events.timeline import Entry, build_timeline, describe_outages
from node_agent.docker_api.resources.interfaces import Swarm
from shoal_common.aio.clock import Clock
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.text.timestamps import format_rfc3339

DEFAULT_PERIOD = "24h"


class TimelineHandlers:
    def __init__(
        self,
        swarm: Swarm,
        log: EventLog,
        clock: Clock,
        *,
        unfiltered: Swarm | None = None,
        filter_event: Callable[[Event], Event | None] = lambda event: event,
        redact: Callable[[Snapshot, Sequence[str]], Sequence[str]] = lambda _, texts: texts,
    ) -> None:
        """The keyword arguments limit the timeline to a team member's part."""
        self._swarm, self._unfiltered, self._log, self._clock = swarm, unfiltered or swarm, log, clock
        self._filter_event, self._redact = filter_event, redact

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/shoal/timeline", self.get, role="view"),)

    async def get(self, request: ApiRequest) -> ApiResponse:
        """Read the local state, because the timeline is also needed while there is no leader."""
        now, query = self._clock.wall(), request.query
        since = parse_timestamp(query.get("since") or DEFAULT_PERIOD, now=now, name="since")
        snapshot = self._swarm.local_snapshot() or await self._swarm.read()
        full = self._unfiltered.local_snapshot() or snapshot
        stack, service = query.get("stack"), query.get("service")
        manager = full.hostname_of(self._unfiltered.node_id)
        entries = build_timeline(
            snapshot,
            [*filter(None, map(self._filter_event, self._log.list_incidents()))],
            describe_outages(manager, self._log.outages),
            since=since,
            now=now,
            stack=stack,
            service=service,
            redact=lambda text: self._redact(full, [text])[0],
        )
        missing = [
            {"Records": records, "Before": format_rfc3339(until)}
            for records, until in self._iter_gaps(full, stack, service)
            if until > max(since, 0)
        ]
        return json_response(
            {
                "Since": format_rfc3339(max(since, 0)),
                "Manager": manager,
                "Entries": [*map(_entry_to_json, entries)],
                "Missing": missing,
            }
        )

    def _iter_gaps(self, snapshot: Snapshot, stack: str, service: str) -> Iterator[tuple[str, int]]:
        """Yield each kind of record, and the time up to which some are missing."""
        yield "events", self._log.archive.missing_until
        yield "problems", self._log.get_problems_since()
        if snapshot.audit_log_end > len(snapshot.audit_log):
            yield "changes", min(record.at for record in snapshot.audit_log.values())
        for name, event in sorted(self._log.archive.trimmed.items()):
            is_named = service in ("", name) and stack in ("", event.actor.attributes.get(STACK_LABEL))
            if is_named and self._filter_event(event):
                yield f"{'problems' if event.type == PROBLEM else 'events'} of {name}", event.time_nano


def _entry_to_json(entry: Entry) -> Json:
    view: dict[str, object] = {
        "At": format_rfc3339(entry.at),
        "Kind": entry.kind,
        "Text": entry.text,
        "Reason": entry.reason,
        "By": entry.author,
        "Stacks": entry.stacks,
        "IsFailure": entry.is_failure,
        "Count": entry.count,
    }
    if entry.count > 1:
        view["LastAt"] = format_rfc3339(entry.last_at)
    if entry.duration is not None:
        view |= {"Seconds": max(0, round(entry.duration / SECOND)), "IsOngoing": entry.is_ongoing}
    return view
