"""Rate limit for join attempts: ten per minute per source address."""

from shoal_common.api.errors import Unavailable

MAX_JOIN_ATTEMPTS = 10
WINDOW_SECONDS = 60.0
MAX_SOURCES = 10_000
"""Maximum number of tracked addresses. All counts reset at this limit, which is acceptable because the
secret's length is the primary defense.
"""


class JoinRateLimiter:
    """Sliding-window rate limiter, keyed by source address."""

    def __init__(self) -> None:
        self._attempts: dict[str, list[float]] = {}

    def __len__(self) -> int:
        return len(self._attempts)

    def record_attempt(self, source: str, *, now: float) -> None:
        """Record a join attempt. Raises Unavailable if the source has exceeded the limit."""
        recent = [
            timestamp for timestamp in self._attempts.get(source, ()) if timestamp > now - WINDOW_SECONDS
        ]
        # Rejected attempts are not recorded, so a retrying client eventually gets through.
        if len(recent) >= MAX_JOIN_ATTEMPTS:
            raise Unavailable(
                f"too many join attempts from {source}. Try again in a minute",
                code="too_many_join_attempts",
                address=source,
            )
        if len(self._attempts) >= MAX_SOURCES:
            self._attempts.clear()
        self._attempts[source] = [*recent, now]
