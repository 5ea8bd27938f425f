"""Parser for the engine's JSON event stream."""

import json
from collections.abc import Iterator, Mapping

from worker.interfaces import CLUSTER_LABEL, EngineEvent

EVENT_KINDS = frozenset({"start", "kill", "die", "oom", "destroy", "pause", "unpause", "health_status"})
"""Events that can change a container's state. Excludes the frequent exec and attach events."""
PODMAN_EVENT_KINDS = {"died": "die", "remove": "destroy"}
"""Maps Podman's event names to Docker's. Podman uses them in filters and in some responses.

Docker has no container events with these names.
"""


def build_event_filters(*, is_podman: bool) -> str:
    """Return the `filters` parameter for `GET /events`.

    Podman cannot filter by label key alone, so its events are filtered client-side.
    """
    filters = {"type": ["container"], "event": sorted({*EVENT_KINDS, *PODMAN_EVENT_KINDS})}
    return json.dumps(filters if is_podman else {**filters, "label": [CLUSTER_LABEL]})


class EventParser:
    """Incremental parser for concatenated JSON events, with or without newlines between them."""

    def __init__(self) -> None:
        self._decoder = json.JSONDecoder()
        self._buffer = ""

    def feed(self, data: bytes) -> Iterator[EngineEvent]:
        """Parse `data` and return the events that can change a container's state."""
        return (event for event in self.feed_unfiltered(data) if event.kind in EVENT_KINDS)

    def feed_unfiltered(self, data: bytes) -> Iterator[EngineEvent]:
        """Parse `data` and yield every complete event."""
        self._buffer += data.decode(errors="replace")
        while text := self._buffer.lstrip():
            try:
                message, end = self._decoder.raw_decode(text)
            except json.JSONDecodeError:
                return  # incomplete object; wait for more data
            self._buffer = text[end:]
            yield parse_engine_event(message)


# -- non-task events -----------------------------------------------------------------------------------------
class NonTaskEventDetector:
    """Detects network and standalone container events in a stream that also carries many task events."""

    def __init__(self) -> None:
        self._parser = EventParser()
        self._task_container_ids: set[str] = set()
        """Tracked because network events carry a container's ID but not its labels."""

    def feed(self, data: bytes) -> bool:
        """Parse `data` and return True if it contains a non-task event."""
        return bool([event for event in self._parser.feed_unfiltered(data) if self._is_non_task_event(event)])

    def _is_non_task_event(self, event: EngineEvent) -> bool:
        """Return True unless the event belongs to a task. Also updates `_task_container_ids`."""
        if CLUSTER_LABEL not in event.labels:
            return event.labels.get("container") not in self._task_container_ids
        if event.kind == "destroy":
            self._task_container_ids.discard(event.container_id)
        else:
            self._task_container_ids.add(event.container_id)
        return False


# -- event parsing -------------------------------------------------------------------------------------------
def parse_engine_event(message: Mapping[str, object]) -> EngineEvent:
    """Parse one `GET /events` message. Action suffixes, as in `health_status: healthy`, are dropped."""
    actor = _as_mapping(message.get("Actor"))
    attributes = _as_mapping(actor.get("Attributes"))
    kind = str(message.get("Action") or message.get("status") or "").partition(":")[0]
    exit_code = None
    code = attributes.get("exitCode")
    if isinstance(code, str) and code.lstrip("-").isdigit():
        exit_code = int(code)
    signal = str(attributes.get("signal"))
    return EngineEvent(
        container_id=str(actor.get("ID") or message.get("id") or ""),
        kind=PODMAN_EVENT_KINDS.get(kind, kind),
        labels={str(key): str(value) for key, value in attributes.items()},
        exit_code=exit_code,
        signal=int(signal) if kind == "kill" and signal.isdecimal() else 0,
    )


def _as_mapping(value: object) -> Mapping[str, object]:
    """Return `value` if it is a mapping, otherwise an empty mapping."""
    return value if isinstance(value, Mapping) else {}
