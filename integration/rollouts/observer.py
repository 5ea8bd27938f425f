"""The outside observer. It knows only the responses to its requests, and never asks Shoal."""

import time
from collections.abc import Iterator, Sequence, Set
from math import inf

from integration.rollouts.releases import TASK_SEPARATOR
from testkit.netlab import Host
from testkit.traffic import REQUEST_TIMEOUT, Sample, Traffic
from testkit.waits import scale_for_load, wait_until

NO_RESPONSE = "no response"
HEADERS = ("User-Agent: observer", "Accept: */*")
"""The proxy can tell that a client has given up only if it sends what browsers and curl do."""
STEADY_SECONDS = 4
"""Longer than the life of a release that crashes after three seconds."""
_MIN_SAMPLES = 16
_CRASH_SECONDS = 1
"""A crashed task loses its traffic within this time, and the requests that it has taken until then."""
_MAX_ABSENCE = 8
"""The proxies alternate between replicas, so one that misses this many requests in a row is out of service."""


def get_propagation_time() -> float:
    """Return the seconds that a change may take to reach every node's proxy, or a browser."""
    return min(scale_for_load(1), 10)


def open_browsers(client: Host, addresses: Sequence[str], hostname: str) -> Traffic:
    """Return an HTTP/2 and a keep-alive visitor of each node, which send one request a second.

    Unlike a new connection's first request, theirs reuse the proxy's connections to tasks.
    """
    return Traffic(
        client,
        addresses,
        port=80,
        host_name=hostname,
        headers=HEADERS,
        keep_alive_clients=1,
        http2_clients=1,
        one_shot_clients=0,
        pause=1,
    )


def _strip_task(sample: Sample) -> Sample:
    return sample._replace(body=sample.body.partition(TASK_SEPARATOR)[0])


def _get_tasks(samples: Sequence[Sample]) -> set[str]:
    return {sample.body.partition(TASK_SEPARATOR)[2] for sample in samples if sample.body}


class Observer:
    """Reads the samples of `traffic` and `browsers`, which name the version and the task. Times are monotonic."""

    def __init__(self, traffic: Traffic, browsers: Traffic | None = None) -> None:
        self._traffic, self._browsers = traffic, browsers

    def _list_samples(self, start: float, end: float = inf) -> list[Sample]:
        return sorted(
            _strip_task(sample) for sample in self._traffic.between(start, end) if not sample.keep_alive
        )

    def _list_browser_samples(self, start: float, end: float = inf) -> list[Sample]:
        return [] if self._browsers is None else self._browsers.between(start, end)

    def get_browser_tasks(self, start: float) -> set[str]:
        return _get_tasks(self._list_browser_samples(start))

    def watch_browsers(self, start: float) -> set[str]:
        """Return the tasks that have answered browsers since `start`, once there are enough responses."""
        wait_until(
            lambda: len(self._list_browser_samples(start)) >= _MIN_SAMPLES,
            what="the browsers have sent enough requests",
            every=0.25,
        )
        return self.get_browser_tasks(start)

    def have_same_tasks(self, start: float) -> bool:
        """Return True if the same tasks have answered browsers and new connections since `start`."""
        return self.get_browser_tasks(start) == _get_tasks(self._traffic.between(start, inf))

    def get_responses(self, start: float, end: float = inf) -> set[str]:
        samples = *self._list_samples(start, end), *map(_strip_task, self._list_browser_samples(start, end))
        return {sample.body or NO_RESPONSE for sample in samples}

    def list_losses(self, start: float, crashing: str) -> list[Sample]:
        """Return the failures since `start`, except those close to a response of the version `crashing`."""
        samples = [*self._list_samples(start), *map(_strip_task, self._list_browser_samples(start))]
        alive = [
            sample.at + sample.seconds
            for sample in self._list_samples(start - _CRASH_SECONDS)
            if sample.body == crashing
        ]
        return [
            sample
            for sample in samples
            if not sample.body and not any(abs(sample.at - at) <= _CRASH_SECONDS for at in alive)
        ]

    def watch(self, start: float) -> set[str]:
        """Return the responses since `start`, once there is a failure or enough of them to be called steady."""

        def has_seen_enough() -> bool:
            samples = self._list_samples(start)
            is_enough = len(samples) >= _MIN_SAMPLES and time.monotonic() > start + STEADY_SECONDS
            return is_enough or any(sample.failed for sample in samples)

        wait_until(has_seen_enough, what="the observer has sent enough requests", every=0.25)
        return self.get_responses(start)

    def find_steady_time(self, responses: Set[str], start: float) -> float:
        """Return the time by which all of `responses` had appeared, and after which nothing else did."""
        samples = self._list_samples(start)
        first = [next((one.at for one in samples if one.body == body), inf) for body in responses]
        return max([*first, *(one.at + one.seconds for one in samples if one.body not in responses)])

    def find_breakdown(self, response: str, start: float) -> float | None:
        """Return when a version that had responded first failed a request, or left them all to another."""
        served_via: set[str] = set()
        missed: list[Sample] = []
        for sample in self._list_samples(start):
            if sample.body == response:
                served_via.add(sample.via)
                missed.clear()
            elif sample.via in served_via:
                missed.append(sample)
                if sample.failed:
                    return sample.at + sample.seconds
                if len(missed) == _MAX_ABSENCE:
                    return missed[0].at
        return None

    def find_timeout(self, start: float) -> float | None:
        """Return when the observer first gave up on a request, at or after `start`."""
        samples = self._list_samples(start - REQUEST_TIMEOUT)
        return next((one.at + one.seconds for one in samples if one.seconds >= REQUEST_TIMEOUT), None)

    def describe(self) -> Iterator[tuple[float, str]]:
        """Yield an entry for each period in which a response kept appearing."""
        periods: dict[str, list[list[float]]] = {}
        for sample in sorted([*self._list_samples(0), *self._list_browser_samples(0)]):
            response = sample.body or sample.failed.splitlines()[0]
            own = periods.setdefault(f"{response} in a browser" if sample.keep_alive else response, [])
            if not own or sample.at - own[-1][1] > STEADY_SECONDS:
                own.append([sample.at, 0])
            own[-1][1] = sample.at + sample.seconds
        for response, own in periods.items():
            yield from ((start, f"observer: {response} for {end - start:.1f} s") for start, end in own)
