"""Finds the containers that dockerd stopped while its event stream was unavailable.

After a crash, a dockerd without `live-restore` stops the surviving containers before it serves its API. Their
state looks like that of a container that finished by itself, but the event history tells them apart.
"""

import json

from shoal_common.aio.clock import Clock
from shoal_common.api.specs import SECOND
from worker.engines.docker.client import EngineClient
from worker.engines.docker.events import EventParser


class MissedStops:
    """Remembers the last gap in the event stream, and searches it for `stop` events."""

    def __init__(self, client: EngineClient, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._lost_at = self._resumed_at = 0

    def record_stream_lost(self) -> None:
        self._lost_at, self._resumed_at = self._clock.wall(), 0

    def record_stream_resumed(self) -> None:
        self._resumed_at = self._clock.wall()

    async def fetch_was_stopped(self, container_id: str, finished_at: int) -> bool:
        """Return True if dockerd stopped this exited container during the gap."""
        since, until = self._lost_at, self._resumed_at or self._clock.wall()
        if not 0 < since <= finished_at <= until:
            return False
        query = {
            "since": _format_time(since),
            "until": _format_time(until),
            "filters": json.dumps({"container": [container_id], "event": ["stop"]}),
        }
        reply = await self._client.request_checked("GET", "/events", query=query)
        return any(event.kind == "stop" for event in EventParser().feed_unfiltered(reply.body))


def _format_time(nanoseconds: int) -> str:
    return f"{nanoseconds // SECOND}.{nanoseconds % SECOND:09d}"
