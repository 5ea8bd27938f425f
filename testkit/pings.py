"""Continuous pings between lab hosts, for measuring connectivity outages."""

import select
import socket
import threading
import time
from collections.abc import Mapping
from itertools import pairwise
from types import TracebackType

from testkit.netlab import Host
from worker.data_plane.peer_monitor import build_echo_request, is_echo_reply

PING_INTERVAL = 0.05
"""Seconds between pings for each pair."""
Pair = tuple[str, str]


class Pings:
    """Context manager that pings each (source, destination) pair 20 times per second."""

    def __init__(self, hosts: Mapping[str, Host], pairs: Mapping[Pair, str]) -> None:
        """`pairs` maps each pair to the address to ping."""
        self._sockets: dict[Pair, socket.socket] = {}
        self._identifiers = {pair: 0x5000 + number for number, pair in enumerate(pairs)}
        self._pairs = pairs
        for pair in pairs:
            with hosts[pair[0]].inside():
                icmp_socket = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_ICMP)
            icmp_socket.setblocking(False)
            self._sockets[pair] = icmp_socket
        self._reply_times: dict[Pair, list[float]] = {pair: [] for pair in pairs}
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Pings:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop_event.set()
        self._thread.join()
        for icmp_socket in self._sockets.values():
            icmp_socket.close()

    def gaps(self, since: float) -> dict[Pair, float]:
        """Return each pair's longest interval without a reply since the monotonic time `since`."""
        now = time.monotonic()
        longest = {}
        for pair, reply_times in self._reply_times.items():
            times = [since, *(timestamp for timestamp in list(reply_times) if timestamp > since), now]
            longest[pair] = max(after - before for before, after in pairwise(times))
        return longest

    def _run(self) -> None:
        sequence = 0
        by_socket = {icmp_socket: pair for pair, icmp_socket in self._sockets.items()}
        while not self._stop_event.is_set():
            sequence = (sequence + 1) & 0xFFFF
            for pair, icmp_socket in self._sockets.items():
                try:
                    icmp_socket.sendto(
                        build_echo_request(self._identifiers[pair], sequence), (self._pairs[pair], 0)
                    )
                except OSError:  # currently unreachable
                    continue
            deadline = time.monotonic() + PING_INTERVAL
            while (remaining := deadline - time.monotonic()) > 0:
                for icmp_socket in select.select(list(by_socket), [], [], remaining)[0]:
                    pair = by_socket[icmp_socket]
                    if is_echo_reply(icmp_socket.recv(2048), self._identifiers[pair]):
                        self._reply_times[pair].append(time.monotonic())
