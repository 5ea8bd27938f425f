"""Container events: the daemon's containerd subscription and the event log for API clients.

All listeners share one subscription. State that containerd will discard is persisted before listeners are
notified. The event log keeps recent events along with container names and labels.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing

import msgspec

from shoal_common.aio.clock import Clock
from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from worker.engines.containerd.client import ContainerdClient
from worker.engines.containerd.codec import decode
from worker.engines.containerd.messages import (
    PUBLISH,
    SUBSCRIBE,
    Any,
    Envelope,
    IdRequest,
    ListRequest,
    PublishRequest,
    TaskExit,
)
from worker.engines.containerd.states import ContainerMetadata
from worker.interfaces import SUBSCRIBED_EVENT, EngineError, EngineEvent

_PROBE_TOPIC = "/shoal/hello"
"""containerd does not acknowledge subscriptions, so this topic is published until it is received back."""
_PROBE_INTERVAL = 0.05
"""In seconds."""
_RESUBSCRIBE_DELAY = 0.5
"""In seconds."""
_EVENT_KINDS = {
    "/tasks/start": "start",
    "/tasks/exit": "die",
    "/tasks/oom": "oom",
    "/tasks/paused": "pause",
    "/tasks/resumed": "unpause",
    "/containers/delete": "destroy",
}
"""Maps containerd topics to EngineEvent kinds."""
_log = logging.getLogger(__name__)


# -- containerd subscription ---------------------------------------------------------------------------------
class EventMonitor:
    """Subscribes to containerd events and fans them out to listeners.

    `on_subscribed` is awaited each time a subscription is established. `on_event` is awaited for each event
    and returns the event to forward, or None.
    """

    def __init__(
        self,
        containerd: ContainerdClient,
        clock: Clock,
        *,
        on_subscribed: Callable[[], Awaitable[None]],
        on_event: Callable[[EngineEvent], Awaitable[EngineEvent | None]],
    ) -> None:
        self._containerd = containerd
        self._clock = clock
        self._on_subscribed = on_subscribed
        self._on_event = on_event
        self._error_throttle = LogThrottle()
        self._subscribed = WatchedValue(False)
        self._listeners: set[asyncio.Queue[EngineEvent | None]] = set()

    async def run(self) -> None:
        """Receive events until canceled, logging failures and resubscribing."""
        while True:
            try:
                await wait_first(self._receive_events, self._publish_probes)
            except (EngineError, OSError) as error:
                # While containerd is down, the same error recurs twice a second.
                if count := self._error_throttle.record(str(error), self._clock.monotonic()):
                    _log.warning(
                        "containerd event subscription failed: %s%s", error, format_repeat_suffix(count)
                    )
            self._subscribed.set(False)
            for listener in self._listeners:
                # Events may be lost from here on, so end each listener's stream to force a resync.
                listener.put_nowait(None)
            await self._clock.sleep(_RESUBSCRIBE_DELAY)

    async def listen(self) -> AsyncGenerator[EngineEvent]:
        """Yield events. Raises EngineUnavailable when the subscription is lost."""
        await self._containerd.fetch_version()  # fail fast if containerd is down
        await self._subscribed.wait_until(bool)
        listener: asyncio.Queue[EngineEvent | None] = asyncio.Queue()
        self._listeners.add(listener)
        try:
            yield EngineEvent(container_id="", kind=SUBSCRIBED_EVENT)
            while (event := await listener.get()) is not None:
                yield event
        finally:
            self._listeners.discard(listener)
        raise self._containerd.make_unavailable_error("the event stream was closed")

    def broadcast(self, event: EngineEvent) -> None:
        """Send an event to all listeners."""
        for listener in self._listeners:
            listener.put_nowait(event)

    async def _publish_probes(self) -> None:
        """Publish probe events until the subscription is confirmed."""
        while True:
            if self._subscribed.value:
                await self._subscribed.wait_change(self._subscribed.revision)
            await self._containerd.call(
                PUBLISH, PublishRequest(topic=_PROBE_TOPIC, event=Any(type_url="shoal"))
            )
            await self._clock.sleep(_PROBE_INTERVAL)

    async def _receive_events(self) -> None:
        """Receive events until the subscription is lost.

        Events that precede the probe are dropped, because `on_subscribed` resyncs all containers.
        """
        topics = "|".join((_PROBE_TOPIC, *_EVENT_KINDS))
        filters = ListRequest(filters=(f'namespace=={self._containerd.namespace},topic~="^({topics})$"',))
        async with aclosing(self._containerd.stream(SUBSCRIBE, filters)) as envelopes:
            async for envelope in envelopes:
                # Events may have been missed until the probe arrives.
                if not self._subscribed.value:
                    if envelope.topic == _PROBE_TOPIC:
                        await self._on_subscribed()
                        self._subscribed.set(True)
                elif (event := parse_event(envelope)) is not None and (
                    forwarded := await self._on_event(event)
                ) is not None:
                    self.broadcast(forwarded)
        raise self._containerd.make_unavailable_error("the event stream was closed")


def parse_event(envelope: Envelope) -> EngineEvent | None:
    """Convert a containerd event. Returns None if it does not change a container, as with an exec exit."""
    kind = _EVENT_KINDS.get(envelope.topic)
    if kind is None or envelope.event is None:
        return None
    if kind != "die":
        return EngineEvent(container_id=decode(IdRequest, envelope.event.value).id, kind=kind)
    task_exit = decode(TaskExit, envelope.event.value)
    return (
        EngineEvent(container_id=task_exit.container_id, kind=kind, exit_code=task_exit.exit_status)
        if task_exit.id == task_exit.container_id
        else None
    )


# -- event log -----------------------------------------------------------------------------------------------
MAX_LOGGED_EVENTS = 1024


class LoggedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An entry in the event log."""

    sequence: int
    """Monotonically increasing, so that a reader can resume after the last event it saw."""
    time_nano: int
    """Unix time in nanoseconds."""
    container_id: str
    action: str
    """Docker event action, such as create, start, die or `health_status: healthy`."""
    attributes: Mapping[str, str]


class EventLog:
    """Ring buffer of recent events, with container names and labels."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._events = deque[LoggedEvent](maxlen=MAX_LOGGED_EVENTS)
        self._count = WatchedValue(0)

    def append(
        self, container_id: str, metadata: ContainerMetadata, action: str, attributes: Mapping[str, str] = {}
    ) -> None:
        sequence = self._count.value + 1
        all_attributes = {**metadata.labels, "image": metadata.image, "name": metadata.name, **attributes}
        self._events.append(
            LoggedEvent(
                sequence=sequence,
                time_nano=self._clock.wall(),
                container_id=container_id,
                action=action,
                attributes=all_attributes,
            )
        )
        self._count.set(sequence)

    async def stream_since(self, time_nano: int) -> AsyncGenerator[LoggedEvent]:
        """Yield the buffered events after `time_nano`, then follow new events indefinitely."""
        last_sequence = next(
            (event.sequence - 1 for event in self._events if event.time_nano > time_nano), self._count.value
        )
        while True:
            # Read the revision first, so that events appended while yielding are not missed.
            revision = self._count.revision
            new_events = [event for event in self._events if event.sequence > last_sequence]
            for event in new_events:
                yield event
            last_sequence = new_events[-1].sequence if new_events else last_sequence
            if self._count.revision == revision:
                await self._count.wait_change(revision)
