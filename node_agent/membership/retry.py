"""Retry state for starting the node: the last error and the backoff delay.

Host errors, such as a port conflict, a corrupt log or a full disk, may be transient, so attempts are retried
indefinitely with exponential backoff.
"""

from random import Random

from node_agent.process.log_setup import flatten_exceptions
from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock

INITIAL_BACKOFF, MAX_BACKOFF = 1.0, 30.0
"""Bounds of the delay between attempts, in seconds."""
STABLE_UPTIME = 10.0
"""Minimum uptime, in seconds, before an attempt clears the previous error."""


class RetryTracker:
    """Tracks start attempts. Call `record_start` before each, and `record_failure` or `reset` after it."""

    def __init__(self, clock: Clock, rng: Random) -> None:
        self._clock = clock
        self._backoff = Backoff(first=INITIAL_BACKOFF, cap=MAX_BACKOFF, rng=rng)
        self._last_error = ""
        self._started_at: float | None = None
        """Monotonic start time of the current attempt, or None between attempts."""

    @property
    def last_error(self) -> str:
        """Error from the last failed attempt, kept until a new attempt has run for STABLE_UPTIME.

        A retry often fails for the same reason after a few seconds, during which it could only report that no
        manager responds.
        """
        is_stable = (
            self._started_at is not None and self._clock.monotonic() - self._started_at >= STABLE_UPTIME
        )
        return "" if is_stable else self._last_error

    def record_start(self) -> None:
        self._started_at = self._clock.monotonic()

    def record_failure(self, error: BaseException) -> float:
        """Record a failed attempt and return the seconds to wait before the next one."""
        # Deduplicate: several components often fail with the same error.
        self._last_error = "; ".join(dict.fromkeys(map(str, flatten_exceptions(error))))
        self._started_at = None
        return self._backoff.next()

    def reset(self) -> None:
        """Reset the error and backoff after a successful run, such as one that ends in a role change."""
        self._last_error = ""
        self._started_at = None
        self._backoff.reset()
