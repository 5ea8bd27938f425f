"""Stall detection for control loops.

A loop marks the start and end of each pass. A supervisor polls periodically and counts how often it sees the
same pass. Counting polls instead of seconds avoids false alarms after the process is suspended.
"""

from collections.abc import Iterator
from contextlib import contextmanager


class StallDetector:
    """Tracks the in-progress iterations (passes) of one or more concurrent loops.

    Idle time between passes never counts as a stall.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.passes_started = 0
        self._active: dict[int, int] = {}
        """Poll count of each in-progress pass, keyed by pass ID."""

    @contextmanager
    def track_pass(self) -> Iterator[None]:
        """Track the block as one pass, even if it raises."""
        self.passes_started += 1
        pass_id = self.passes_started
        self._active[pass_id] = 0
        try:
            yield
        finally:
            del self._active[pass_id]

    def poll(self) -> int:
        """Record a poll and return how many polls the oldest in-progress pass has spanned, or 0 if idle."""
        # Counts are per pass, so that a busy loop cannot mask a stalled one.
        for pass_id in self._active:
            self._active[pass_id] += 1
        return max(self._active.values(), default=0)
