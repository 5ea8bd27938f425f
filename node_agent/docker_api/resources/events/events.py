"""`/events`: local engine events and swarm events, merged into one stream in timestamp order.

If the engine's stream breaks, it is resumed from the last event seen. An engine restart therefore produces no
duplicates, and loses only the events that the engine itself discards.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import NamedTuple, Protocol

import msgspec

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import ApiRequest, Handler, Response, StreamingResponse
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.scoped_task import scoped_task
from node_agent.docker_api.http.timestamps import parse_timestamp
from node_agent.docker_api.resources.events.event_merge import (
    REORDER_WINDOW,
    REPLAY_REORDER_WINDOW,
    EncodedEvent,
    Event,
    EventMerger,
)
from node_agent.docker_api.resources.events.incidents import PROBLEM
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ConflictingFields, ShoalError
from shoal_common.api.specs import SECOND
from shoal_common.text.timestamps import format_rfc3339, format_unix_timestamp
from worker.engines.docker.client import EngineClient
from worker.engines.docker.versions import DEFAULT_API_VERSION, ApiVersion

log = logging.getLogger("shoal.api")

SWARM_ONLY_TYPES = frozenset({"node", "service", "task", "secret", "config", PROBLEM})
"""Event types that engines never emit."""
SWARM_TYPES = SWARM_ONLY_TYPES | {"network"}
EVENT_TYPES = SWARM_TYPES | {"container", "daemon", "image", "plugin", "volume"}
"""Each type is also a filter that matches object names."""
FILTERS = EVENT_TYPES | {"event", "label", "scope", "type"}
LIVE_PARAMETERS = ("after", "alive")
"""Shoal-specific parameters. Requests that use them are handled by `live_events`."""
COMPLETE_SINCE_HEADER = "Shoal-Complete-Since"
"""Set if some of the requested swarm events may be missing. All those after this time are retained."""
RETRY_INTERVAL = 0.5
"""Seconds between attempts to reconnect to the engine."""
RECONNECT_OVERLAP = SECOND
"""How far to rewind after a reconnect, because engine events are not strictly ordered."""
DEDUP_HISTORY_SIZE = 1024
"""Number of recent lines retained to deduplicate the overlap."""
REPLAY_GRACE_PERIOD = 0.2
"""Seconds allowed after `until` for the swarm source to deliver past events."""
_MAX_PENDING_EVENTS = 10_000
"""Backlog for a slow client, beyond which the sources block."""
_ENGINE, _SWARM = 0, 1


# -- queries -------------------------------------------------------------------------------------------------
class SwarmEvents(Protocol):
    """Source of swarm events, derived from this manager's applied log. Empty on workers."""

    def stream_since(self, time_nano: int) -> AsyncGenerator[Event]:
        """Yield the buffered events after `time_nano`, then new events indefinitely."""
        ...


class EventQuery(NamedTuple):
    """Parsed parameters of an events request."""

    filters: Filters
    since: int
    until: int | None
    client_version: ApiVersion = DEFAULT_API_VERSION
    """Passed to the engine, which omits events that this version does not have."""

    @property
    def includes_engine(self) -> bool:
        """True if engine events can match the filters."""
        types, scopes = self.filters.get("type"), self.filters.get("scope")
        return (not types or not set(types) <= SWARM_ONLY_TYPES) and (not scopes or "local" in scopes)

    @property
    def includes_swarm(self) -> bool:
        """True if swarm events can match the filters."""
        types, scopes = self.filters.get("type"), self.filters.get("scope")
        return (not types or not SWARM_TYPES.isdisjoint(types)) and (not scopes or "swarm" in scopes)

    def matches(self, event: Event) -> bool:
        """Return True if a swarm event passes the filters."""
        filters, actor = self.filters, event.actor
        if not (
            filters.matches_exact("type", event.type)
            and filters.matches_exact("event", event.action)
            and filters.matches_exact("scope", event.scope)
            and filters.matches_labels(actor.attributes)
        ):
            return False
        # A filter such as `service=web` matches the object by ID or name.
        for kind in filters.names & EVENT_TYPES:
            name = actor.attributes.get("name", "")
            if kind != event.type or not (
                filters.matches_prefix(kind, actor.id) or filters.matches_prefix(kind, name)
            ):
                return False
        return True


def parse_event_query(request: ApiRequest, *, now: int) -> EventQuery:
    """Parse the parameters of an events request. Raises InvalidArgument."""
    since, until = request.query.get("since"), request.query.get("until")
    filters = request.query.get_filters(*FILTERS)
    # Shoal-specific shorthand for the `scope` filter.
    if scope := request.query.get("scope"):
        filters = filters.with_values("scope", scope)
    end_time = parse_timestamp(until, now=now, name="until") if until else None
    # As in Docker, only new events are sent if `since` is omitted.
    if not since:
        start_time = now if end_time is None else min(now, end_time)
        return EventQuery(filters, start_time, end_time, request.version)
    start_time = parse_timestamp(since, now=now, name="since")
    if end_time is not None and end_time < start_time:
        raise ConflictingFields(
            f"`since` time ({since}) cannot be after `until` time ({until})", ["since", "until"]
        )
    return EventQuery(filters, start_time, end_time, request.version)


# -- streaming -----------------------------------------------------------------------------------------------
class EventsResource:
    """Handler for `GET /events`."""

    def __init__(
        self,
        client: EngineClient | None,
        swarm: SwarmEvents,
        clock: Clock,
        *,
        includes_source: Callable[[EventQuery], bool] = lambda query: query.includes_swarm,
        matches: Callable[[EventQuery, Event], bool] = EventQuery.matches,
        redact: Callable[[Event], Event | None] = lambda event: event,
        live_handler: Handler | None = None,
        translate_line: Callable[[bytes], bytes | None] = lambda line: line,
        find_bridge: Callable[[str], str | None] = lambda _: None,
        get_complete_since: Callable[[Collection[str]], int] = lambda _: 0,
    ) -> None:
        """`swarm` is the non-engine event source, usually the swarm's event log.

        `includes_source` reports whether a query can match that source, and `matches` filters its events.
        `redact` returns an event as the client may see it, or None to hide it. `live_handler` serves requests
        that use `LIVE_PARAMETERS`.

        `translate_line` rewrites an engine event, or returns None to hide it. `find_bridge` maps a cluster
        network to its name in the engine. For `get_complete_since`, see `EventLog`.
        """
        self._client, self._swarm, self._clock = client, swarm, clock
        self._get_complete_since = get_complete_since
        self._live_handler, self._translate_line, self._find_bridge = (
            live_handler,
            translate_line,
            find_bridge,
        )
        self._includes_source, self._matches, self._redact = includes_source, matches, redact

    def routes(self) -> Sequence[Route]:
        return [Route("GET", "/events", self.stream, role="view")]

    async def stream(self, request: ApiRequest) -> Response:
        """Stream the matching events, indefinitely unless `until` is given."""
        # Docker clients never send these parameters.
        if self._live_handler is not None and any(name in request.query for name in LIVE_PARAMETERS):
            return await self._live_handler(request)
        query, headers = parse_event_query(request, now=self._clock.wall()), {}
        complete_since = self._get_complete_since(query.filters.get("type"))
        if request.query.get("since") and query.includes_swarm and max(query.since, 0) < complete_since:
            headers[COMPLETE_SINCE_HEADER] = format_rfc3339(complete_since)
        return StreamingResponse(chunks=self._stream_merged(query), headers=headers)

    async def _stream_merged(self, event_filter: EventQuery) -> AsyncGenerator[bytes]:
        """Yield the events of both sources in timestamp order."""
        is_past = event_filter.until is not None and event_filter.until <= self._clock.wall()
        queue = _MergeQueue(self._clock, REPLAY_REORDER_WINDOW if is_past else REORDER_WINDOW)
        async with (
            scoped_task(self._run_engine_source(event_filter, queue)),
            scoped_task(self._run_swarm_source(event_filter, queue)),
        ):
            while not queue.merger.is_finished:
                if ready := queue.pop_ready():
                    yield b"".join(event.line for event in ready)
                await queue.wait()

    async def _run_swarm_source(self, event_filter: EventQuery, queue: _MergeQueue) -> None:
        try:
            if self._includes_source(event_filter):
                await self._read_swarm_events(event_filter, queue)
        finally:
            queue.close_source(_SWARM)

    async def _read_swarm_events(self, event_filter: EventQuery, queue: _MergeQueue) -> None:
        """Queue swarm events up to the query's `until` time."""
        with suppress(TimeoutError):
            async with (
                asyncio.timeout(self._time_left(event_filter)),
                aclosing(self._swarm.stream_since(event_filter.since)) as events,
            ):
                async for event in events:
                    if event_filter.until is not None and event.time_nano > event_filter.until:
                        return
                    if not self._matches(event_filter, event):
                        continue
                    redacted = self._redact(event)
                    if redacted is not None:
                        line = msgspec.json.encode(redacted) + b"\n"
                        await queue.put(_SWARM, EncodedEvent(event.time_nano, line))

    async def _run_engine_source(self, event_filter: EventQuery, queue: _MergeQueue) -> None:
        try:
            if event_filter.includes_engine and self._client is not None:
                await self._read_engine_events(event_filter, self._client, queue)
        finally:
            queue.close_source(_ENGINE)

    async def _read_engine_events(
        self, event_filter: EventQuery, client: EngineClient, queue: _MergeQueue
    ) -> None:
        """Queue engine events up to the query's `until` time, reconnecting if the stream breaks."""
        last_time, recent = event_filter.since, deque[bytes](maxlen=DEDUP_HISTORY_SIZE)
        since, filters = event_filter.since, event_filter.filters
        # The engine knows cluster networks by their bridge names.
        bridges = [self._find_bridge(network) for network in filters.get("network")]
        if any(bridges):
            filters = filters.with_values("network", *filter(None, bridges))
        while True:
            query = {"since": format_unix_timestamp(since), "filters": filters.encode()}
            if event_filter.until is not None:
                query["until"] = format_unix_timestamp(event_filter.until)
            try:
                async with aclosing(
                    _stream_engine_lines(client, query, event_filter.client_version)
                ) as lines:
                    async for line in lines:
                        if line in recent:
                            # Already sent before the reconnect.
                            continue
                        recent.append(line)
                        last_time = max(last_time, msgspec.json.decode(line, type=_EventTime).time_nano)
                        translated = self._translate_line(line)
                        if translated is not None:
                            # The merger requires ordered input, so a late event is sorted by the latest
                            # timestamp seen.
                            await queue.put(_ENGINE, EncodedEvent(last_time, translated))
            # The node already reports an engine outage, so log only at debug level.
            except (ShoalError, ConnectionError) as error:
                log.debug("engine event stream interrupted: %s", error)
            if event_filter.until is not None and self._clock.wall() >= event_filter.until:
                return
            await self._clock.sleep(RETRY_INTERVAL)
            # Rewind, because engine events are not strictly ordered.
            since = max(event_filter.since, last_time - RECONNECT_OVERLAP)

    def _time_left(self, event_filter: EventQuery) -> float | None:
        """Return the seconds until no more events can match, or None if there is no `until`."""
        if event_filter.until is None:
            return None
        return max((event_filter.until - self._clock.wall()) / SECOND, 0.0) + REPLAY_GRACE_PERIOD


async def _stream_engine_lines(
    client: EngineClient, query: Mapping[str, str], client_version: ApiVersion
) -> AsyncGenerator[bytes]:
    # Use the client's API version, because newer versions omit fields that older clients need.
    async with client.stream("GET", "/events", query=query, client_version=client_version) as response:
        # An unterminated line was truncated by a disconnect.
        while (line := await response.read_line()).endswith(b"\n"):
            if line.strip():
                yield line


class _EventTime(msgspec.Struct):
    time_nano: int = msgspec.field(default=0, name="timeNano")


# -- merging -------------------------------------------------------------------------------------------------
class _MergeQueue:
    """Async wrapper around `EventMerger`, with backpressure."""

    def __init__(self, clock: Clock, reorder_window: float) -> None:
        self.merger = EventMerger(reorder_window)
        self._clock = clock
        self._has_update, self._has_capacity = asyncio.Event(), asyncio.Event()

    async def put(self, source: int, event: EncodedEvent) -> None:
        """Queue an event, blocking while the queue is full."""
        while self.merger.pending_count >= _MAX_PENDING_EVENTS:
            self._has_capacity.clear()
            await self._has_capacity.wait()
        self.merger.add(source, event, now=self._clock.monotonic())
        self._has_update.set()

    def close_source(self, source: int) -> None:
        self.merger.close_source(source)
        self._has_update.set()

    def pop_ready(self) -> list[EncodedEvent]:
        ready = self.merger.pop_ready(now=self._clock.monotonic())
        self._has_capacity.set()
        return ready

    async def wait(self) -> None:
        """Wait until an event arrives or a queued event becomes ready."""
        if self.merger.is_finished:
            return
        try:
            async with asyncio.timeout(self.merger.time_until_ready(now=self._clock.monotonic())):
                await self._has_update.wait()
        except TimeoutError:
            return
        self._has_update.clear()
