"""Rate limiting for repeated log messages: the first is logged, and repeats are counted.

The caller supplies the current time.
"""

from collections.abc import Hashable

from msgspec import Struct

INITIAL_LOG_INTERVAL, MAX_LOG_INTERVAL = 60.0, 3600.0
"""Seconds between log lines with the same key. Starts at a minute and doubles up to an hour."""
MAX_THROTTLE_KEYS = 64
"""Maximum number of tracked keys. Bounds memory use when keys come from untrusted input."""


class _KeyState(Struct):
    logged_at: float
    interval: float = INITIAL_LOG_INTERVAL
    logged: int = 1
    suppressed: int = 0


class LogThrottle:
    """Per-key rate limiter for log messages."""

    def __init__(self, *, burst: int = 1, max_keys: int = MAX_THROTTLE_KEYS) -> None:
        """`burst` is the number of lines logged per interval before suppression starts."""
        self._burst, self._max_keys = burst, max_keys
        self._states: dict[Hashable, _KeyState] = {}

    def record(self, key: Hashable, now: float) -> int:
        """Record an occurrence and return the count since `key` was last logged, including this one.

        Returns 0 if the message should be suppressed.
        """
        self._evict_expired(now)
        if key not in self._states and len(self._states) >= self._max_keys:
            # Keys over the limit share one entry.
            key = None
        state = self._states.get(key)
        if state is None:
            self._states[key] = _KeyState(logged_at=now)
            return 1
        if now - state.logged_at < state.interval:
            if state.logged < self._burst:
                state.logged += 1
                return 1
            state.suppressed += 1
            return 0
        count = state.suppressed + 1
        state.logged_at, state.logged, state.suppressed = now, 1, 0
        state.interval = min(2 * state.interval, MAX_LOG_INTERVAL)
        return count

    def _evict_expired(self, now: float) -> None:
        """Drop keys not logged for twice their interval, so that a recurrence is logged immediately."""
        for key in [key for key, state in self._states.items() if now - state.logged_at > 2 * state.interval]:
            del self._states[key]


def format_repeat_suffix(count: int) -> str:
    """Return a log line suffix with the repeat count, or an empty string for a single occurrence."""
    return f" (repeated {count} times)" if count > 1 else ""
