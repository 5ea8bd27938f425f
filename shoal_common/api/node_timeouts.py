"""The cluster setting that decides how long a silent node keeps its tasks."""

from shoal_common.api.specs import SECOND, Labels
from shoal_common.text.stored_durations import parse_stored_duration

NODE_DOWN_AFTER_LABEL = "io.shoal.node-down-after"
DEFAULT_DOWN_AFTER = 20.0
"""Seconds. Swarm mode tolerates about 15, and a node needs a few more to reconnect."""
_MAX_DOWN_AFTER = 24 * 3600


def parse_down_after(labels: Labels) -> float:
    """Return the seconds without a heartbeat after which a node is down. Raises ValueError."""
    text = labels.get(NODE_DOWN_AFTER_LABEL)
    if not text:
        return DEFAULT_DOWN_AFTER
    if 1 <= (seconds := parse_stored_duration(text) / SECOND) <= _MAX_DOWN_AFTER:
        return seconds
    raise ValueError(
        f"invalid value {text[:80]!r} for label {NODE_DOWN_AFTER_LABEL}: expected a duration between 1s and "
        "24h, such as 20s or 1m30s"
    )
