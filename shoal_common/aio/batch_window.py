"""Adaptive batching window for requests.

Clients that receive responses together tend to send their next requests together, and one batch is cheaper
than two.

`make bench-batching` measures the effect on three managers: 1.33x the creates per second through a follower
(median of five runs, 8 connections), and no significant difference through the leader.
"""

MAX_IDLE_POLLS = 2
"""Consecutive polls without a new request before the window closes. Clients may still be reading their
responses.
"""


class BatchWindow:
    """Holds a batch open until it reaches the size predicted by the previous batch.

    Has no timer: the caller polls and calls `record_poll` each time.
    """

    def __init__(self) -> None:
        self._expected = 0
        self._last_pending = 0
        """Number of pending requests at the last poll or batch completion."""
        self._idle_polls = 0

    @property
    def is_open(self) -> bool:
        """True if more than one request is expected."""
        return self._expected > 1

    def is_full(self, pending: int) -> bool:
        """Return True if all expected requests have arrived, or if the window is closed."""
        return pending >= self._expected

    def record_batch(self, count: int, *, pending: int) -> None:
        """Record that a batch of `count` requests completed while `pending` others were queued.

        The next batch is expected to include both groups. A single-request batch does not open the window.
        """
        self._expected = count + pending if count > 1 else 0
        self._last_pending = pending
        self._idle_polls = 0

    def record_poll(self, pending: int) -> None:
        """Record one polling interval, and close the window if requests have stopped arriving."""
        self._idle_polls = 0 if pending > self._last_pending else self._idle_polls + 1
        self._last_pending = pending
        if self._idle_polls >= MAX_IDLE_POLLS:
            self.close()

    def close(self) -> None:
        """Stop waiting for more requests."""
        self._expected = 0
