"""Application-level keepalive that detects a hung manager during a long-lived call.

TCP keepalive is not enough: the kernel still acknowledges data for a stopped or hung process.
"""

import asyncio
from collections.abc import Callable

from shoal_common.rpc.framed_transport import FramedStream

_TICK_SECONDS = 0.5
_PINGS_PER_TIMEOUT = 3
"""Number of pings that a manager must miss. Pings piggyback on outgoing messages, or are sent alone one tick
later.
"""


class Keepalive:
    """Pings the manager, and closes the stream if it is unresponsive for too long."""

    def __init__(self, stream: FramedStream, timeout: Callable[[], float]) -> None:
        """`timeout` returns the current keepalive timeout in seconds."""
        self._stream = stream
        self._timeout = timeout
        self.timed_out = False
        # Count ticks rather than elapsed time, so that a local pause does not cause a timeout.
        self._idle_ticks = self._ticks_since_ping = 0
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(_TICK_SECONDS, self._tick)

    def claim_ping(self) -> bool:
        """If a ping is due, mark it as sent and return True. The caller must piggyback the ping."""
        if self._ticks_since_ping < self._ping_interval:
            return False
        self._ticks_since_ping = 0
        return True

    @property
    def _ping_interval(self) -> int:
        """Number of timer ticks between pings."""
        return max(1, int(self._timeout() / _TICK_SECONDS) // _PINGS_PER_TIMEOUT)

    def _tick(self) -> None:
        self._idle_ticks = 0 if self._stream.poll_activity() else self._idle_ticks + 1
        if self._idle_ticks * _TICK_SECONDS >= self._timeout():
            self.timed_out = True
            self._stream.cancel()
            return
        self._ticks_since_ping += 1
        if self._ticks_since_ping > self._ping_interval:
            self._ticks_since_ping = 0
            self._stream.ping()
        self._timer = self._loop.call_later(_TICK_SECONDS, self._tick)

    def stop(self) -> None:
        self._timer.cancel()
