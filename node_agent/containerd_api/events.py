"""`docker events` for task containers on containerd, in dockerd's format.

Monitoring tools and reverse proxies such as Traefik use these events to detect container starts and exits.
"""

from collections.abc import AsyncGenerator
from contextlib import aclosing

import msgspec

from node_agent.containerd_api.image_views import repository_name
from node_agent.docker_api.resources.events.event_merge import Actor, Event
from node_agent.docker_api.resources.events.events import EventQuery
from shoal_common.api.specs import SECOND
from worker.engines.containerd.events import EventLog, LoggedEvent

_ACTIONS_WITH_VALUE = ("health_status", "exec_create", "exec_start")
"""Actions of the form `action: value`. Filters may omit the value."""


class ContainerEvent(Event, frozen=True, kw_only=True):
    """An event with the legacy fields that clients before API 1.22 read."""

    status: str = ""
    id: str = ""
    image: str = msgspec.field(default="", name="from")


class ContainerEvents:
    """Event source for task containers. Implements the event stream interface of `events`."""

    def __init__(self, event_log: EventLog) -> None:
        self._event_log = event_log

    async def stream_since(self, time_nano: int) -> AsyncGenerator[Event]:
        """Yield the logged events after `time_nano`, then follow new events."""
        async with aclosing(self._event_log.stream_since(time_nano)) as event_log:
            async for event in event_log:
                yield to_container_event(event)


def to_container_event(event: LoggedEvent) -> ContainerEvent:
    """Convert a logged event to Docker's format."""
    return ContainerEvent(
        type="container",
        action=event.action,
        actor=Actor(id=event.container_id, attributes=event.attributes),
        scope="local",
        time=event.time_nano // SECOND,
        time_nano=event.time_nano,
        status=event.action,
        id=event.container_id,
        image=event.attributes.get("image", ""),
    )


def includes_container_events(query: EventQuery) -> bool:
    """True if the query can match container events."""
    return query.includes_engine and query.filters.matches_exact("type", "container")


def matches_container_event(query: EventQuery, event: Event) -> bool:
    """Return True if the event matches all applicable filters, following dockerd's rules. Has no side
    effects.
    """
    filters, attributes = query.filters, event.actor.attributes
    image = attributes.get("image", "")
    return (
        (
            filters.matches_exact("event", event.action)
            or (
                event.action.startswith(_ACTIONS_WITH_VALUE) and filters.matches_prefix("event", event.action)
            )
        )
        and filters.matches_labels(attributes)
        and (
            filters.matches_prefix("container", event.actor.id)
            or filters.matches_prefix("container", attributes.get("name", ""))
        )
        and any(
            filters.matches_exact("image", name) for name in (event.actor.id, image, repository_name(image))
        )
        # A filter on another object type excludes all containers.
        and not {"daemon", "network", "node", "plugin", "secret", "config", "service", "volume"}.intersection(
            filters.names
        )
    )
