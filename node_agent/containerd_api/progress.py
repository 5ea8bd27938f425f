"""Pull and push progress in Docker's JSON message format.

The client renders one row per `id` and overwrites it with each new line. Some statuses are special: "Pull
complete", for example, ends a row's progress bar.
"""

from collections.abc import Mapping

import msgspec

from node_agent.docker_api.http.messages import Json
from worker.engines.containerd.messages import Progress

_LAYER_PREFIX = "layer-sha256:"
_SHORT_ID_LENGTH = 12
_PULL_COMPLETE = "Pull complete"
PULL_STATUSES = {
    "waiting": "Pulling fs layer",
    "already exists": "Already exists",
    "downloading": "Downloading",
    "complete": "Download complete",
    "extracting": "Extracting",
    "extracted": _PULL_COMPLETE,
}
PUSH_STATUSES = {
    "waiting": "Preparing",
    "already exists": "Layer already exists",
    "uploading": "Pushing",
    "complete": "Pushed",
}


class LayerProgressFormatter:
    """Converts containerd progress events to deduplicated per-layer status lines."""

    def __init__(self, statuses: Mapping[str, str]) -> None:
        """`statuses` is PULL_STATUSES or PUSH_STATUSES."""
        self._statuses = statuses
        self._last_status: dict[str, str] = {}

    def format_line(self, progress: Progress) -> Json | None:
        """Return the status line for an event, or None if Docker would not show one."""
        status = self._statuses.get(progress.event, "")
        layer = progress.name.removeprefix(_LAYER_PREFIX)[:_SHORT_ID_LENGTH]
        # These events repeat with a growing byte count.
        is_incremental = progress.event.endswith("ing") and progress.event != "waiting"
        if (
            not status
            or not progress.name.startswith(_LAYER_PREFIX)
            or (self._last_status.get(layer) == status and not is_incremental)
        ):
            return None
        self._last_status[layer] = status
        return {
            "status": status,
            "progressDetail": {"current": progress.done, "total": progress.total} if is_incremental else {},
            "id": layer,
        }

    def final_lines(self) -> list[Json]:
        """Return the missing "Pull complete" lines; containerd does not report every unpacked layer."""
        unfinished = [
            layer
            for layer, status in self._last_status.items()
            if status not in (_PULL_COMPLETE, PULL_STATUSES["already exists"])
        ]
        return [{"status": _PULL_COMPLETE, "progressDetail": {}, "id": layer} for layer in unfinished]


def encode_progress_line(line: Json) -> bytes:
    """Encode a line as CRLF-terminated JSON, like dockerd."""
    return msgspec.json.encode(line) + b"\r\n"


def make_error_line(message: str) -> Json:
    """Build the line that reports an error after status 200 has been sent."""
    return {"errorDetail": {"message": message}, "error": message}
