"""`GET /events?scope=swarm&after=INDEX&alive=1`: list-then-watch with heartbeats. A Shoal extension.

A list response carries its index in the Shoal-Index header. The list and all later events add up to the
current state. A heartbeat every second reports whether there is a leader, because a leaderless swarm would
otherwise be indistinguishable from an idle one.
"""

from collections.abc import AsyncGenerator, Callable, Iterable, Iterator, Mapping
from typing import NamedTuple, Protocol

import msgspec

from node_agent.docker_api.http.messages import ApiRequest, StreamingResponse, parse_int64
from node_agent.docker_api.resources.events.event_log import EventLog, LoggedEvent
from node_agent.docker_api.resources.events.event_merge import Actor, Event
from node_agent.docker_api.resources.events.events import EventQuery, parse_event_query
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ConflictingFields, Expired, InvalidValue
from shoal_common.api.ids import Id
from shoal_common.api.operations.membership import ManagerView
from shoal_common.api.specs import SECOND
lazy from manager.store.snapshot import Snapshot

HEARTBEAT_INTERVAL = 1.0
"""In seconds."""


class LiveQuery(NamedTuple):
    """Parsed parameters of a watch request."""

    events: EventQuery
    after: int | None
    """Store index to resume from, or None to start from the current one."""
    send_heartbeats: bool


def parse_live_query(request: ApiRequest, *, now: int) -> LiveQuery:
    """Parse the parameters of a watch request. Raises InvalidArgument."""
    query, events = request.query, parse_event_query(request, now=now)
    if "since" in query or "until" in query or events.includes_engine:
        raise ConflictingFields(
            "`after` and `alive` require scope=swarm and cannot be combined with `since` or `until`",
            ["after", "alive", "scope", "since", "until"],
        )
    after = parse_int64(query.get("after")) if "after" in query else None
    if "after" in query and (after is None or after < 0):
        raise InvalidValue(
            f"invalid value {query.get('after')!r} for after: expected an event index or the Shoal-Index of "
            "a list response",
            "after",
            query.get("after"),
        )
    return LiveQuery(events, after, query.get_bool("alive"))


class LeaderStatusSource(Protocol):
    """The subset of `interfaces.Swarm` that `LiveEvents` needs."""

    @property
    def no_leader_reason(self) -> str: ...

    def managers(self) -> Mapping[Id, ManagerView]: ...

    def local_snapshot(self) -> Snapshot | None: ...

    async def read(self) -> Snapshot: ...


class LiveEvents:
    """Handler for watch requests."""

    def __init__(
        self,
        log: EventLog,
        swarm: LeaderStatusSource,
        clock: Clock,
        *,
        redact: Callable[[Event], Event | None] = lambda event: event,
    ) -> None:
        """For `redact`, see `EventsResource`."""
        self._log, self._swarm, self._clock, self._redact = log, swarm, clock, redact

    async def stream(self, request: ApiRequest) -> StreamingResponse:
        """Stream the events after the index `after`.

        Raises Expired if any of them were evicted, in which case the client must list again.
        """
        query = parse_live_query(request, now=self._clock.wall())
        snapshot = self._swarm.local_snapshot()
        # The list may have come from a more up-to-date manager. On non-managers, `read` raises.
        if snapshot is None or (query.after is not None and query.after > snapshot.version):
            snapshot = await self._swarm.read()
        after = snapshot.version if query.after is None else query.after
        if after > snapshot.version:
            raise Expired(
                f"index {after} is ahead of the swarm's current index {snapshot.version}. Repeat the list "
                "request",
                code="unknown_event_index",
                index=after,
                current_index=snapshot.version,
            )
        return StreamingResponse(chunks=self._stream_events(query, after, self._log.find_sequence(after)))

    async def _stream_events(self, query: LiveQuery, after: int, sequence: int) -> AsyncGenerator[bytes]:
        """Yield encoded events and heartbeats.

        The stream ends at a gap, and the client's next request with `after` then fails with Expired.
        """
        next_heartbeat, had_leader = self._clock.monotonic(), True
        while (snapshot := self._swarm.local_snapshot()) is not None:
            # Read the revision first, so that events that arrive while yielding are not missed.
            revision, new_entries = self._log.revision, self._log.get_events_after(sequence)
            if new_entries is None:
                return
            if new_entries:
                sequence = new_entries[-1].sequence
            events = list(self._filter_events(query, after, new_entries))
            no_leader_reason = self._swarm.no_leader_reason
            has_leader = not no_leader_reason
            # Report the loss or return of the leader immediately.
            if self._clock.monotonic() >= next_heartbeat or has_leader is not had_leader:
                next_heartbeat, had_leader = self._clock.monotonic() + HEARTBEAT_INTERVAL, has_leader
                if query.send_heartbeats:
                    cluster_id = snapshot.cluster.id if snapshot.cluster else ""
                    events.append(
                        self._make_heartbeat(cluster_id, max(after, self._log.index), no_leader_reason)
                    )
            if events:
                yield b"".join(msgspec.json.encode(event) + b"\n" for event in events)
            if self._log.revision == revision:
                await self._log.wait_change(
                    revision, self._clock.timeout(next_heartbeat - self._clock.monotonic())
                )

    def _filter_events(
        self, query: LiveQuery, after: int, new_entries: Iterable[LoggedEvent]
    ) -> Iterator[Event]:
        """Yield the matching events, redacted for the client."""
        for entry in new_entries:
            if entry.version > after and query.events.matches(entry.event):
                event = self._redact(entry.event)
                if event is not None:
                    yield event

    def _make_heartbeat(self, cluster_id: str, index: int, no_leader_reason: str) -> Event:
        """Return a heartbeat event. Its type, `swarm`, is not used by real events."""
        attributes = {"index": str(index)}
        if no_leader_reason:
            attributes["reason"] = no_leader_reason
        else:
            leaders = [node_id for node_id, manager in self._swarm.managers().items() if manager.leader]
            # Briefly, there may be a leader whose ID this manager does not know yet.
            attributes["leader"] = leaders[0] if leaders else ""
        now = self._clock.wall()
        return Event(
            type="swarm",
            action="leaderless" if no_leader_reason else "alive",
            actor=Actor(id=cluster_id, attributes=attributes),
            time=now // SECOND,
            time_nano=now,
        )
