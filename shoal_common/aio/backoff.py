"""Capped exponential backoff with jitter."""

from random import Random


class Backoff:
    """Retry delay that doubles from `first` up to `cap` seconds.

    `next()` returns 50% to 100% of the current delay. Call `reset()` after a success.
    """

    def __init__(self, *, first: float, cap: float, rng: Random) -> None:
        self._first = first
        self._cap = cap
        self._rng = rng
        self._delay = first

    def next(self) -> float:
        # Jitter prevents clients that failed together from retrying in lockstep.
        delay = self._delay * (0.5 + self._rng.random() / 2)
        self._delay = min(self._delay * 2, self._cap)
        return delay

    def reset(self) -> None:
        self._delay = self._first
