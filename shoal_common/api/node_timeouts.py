"""The cluster setting that decides how long a silent node keeps its tasks."""

import re

from shoal_common.api.specs import Labels

NODE_DOWN_AFTER_LABEL = "io.shoal.node-down-after"
DEFAULT_DOWN_AFTER = 20.0
"""Seconds. Swarm mode tolerates about 15, and a node needs a few more to reconnect."""
_MAX_DOWN_AFTER = 24 * 3600
_DURATION = re.compile(r"(?:(\d{1,9})h)?(?:(\d{1,9})m)?(?:(\d{1,9}(?:\.\d+)?)s)?", re.ASCII)


def parse_down_after(labels: Labels) -> float:
    """Return the seconds without a heartbeat after which a node is down. Raises ValueError."""
    text = labels.get(NODE_DOWN_AFTER_LABEL)
    if not text:
        return DEFAULT_DOWN_AFTER
    if match := _DURATION.fullmatch(text):
        hours, minutes, seconds = map(float, match.groups("0"))
        if 1 <= (total := 3600 * hours + 60 * minutes + seconds) <= _MAX_DOWN_AFTER:
            return total
    raise ValueError(
        f"invalid value {text[:80]!r} for label {NODE_DOWN_AFTER_LABEL}: expected a duration between 1s and "
        "24h, such as 20s or 1m30s"
    )
