"""Client workload for fault injection tests.

Each client sends requests to random managers, retries on failure, and records the responses.

Half of the operations create uniquely named configs and are retried until acknowledged. These writes must
never be lost. The rest create, read, update and remove a few shared names, producing a history for
`linearizability` to check. An update sends the version that its client last read, which is often outdated.
"""

import http.client
import threading
import time
from collections.abc import Hashable, Sequence
from itertools import pairwise
from math import inf
from random import Random
from secrets import token_hex
from types import TracebackType

from testkit.api_client import ClientResponse, get, send_request
from testkit.cluster_rig import Daemon
from testkit.consensus.histories import CREATED, EXISTED, NOT_FOUND, OUT_OF_SEQUENCE, REMOVED, UPDATED
from testkit.consensus.linearizability import Operation

SHARED_NAME_COUNT = 6
"""Number of names shared by all clients. Each round uses new names."""
PAUSE = 0.1
"""Seconds between a client's requests. Shorter pauses saturate a CPU."""
TIMEOUT = 1.5
"""Request timeout in seconds, after which the client tries another manager."""
_VERBS = ("create", "create", "read", "read", "update", "update", "remove")
_OUTCOME_BY_STATUS = {200: UPDATED, 201: CREATED, 409: EXISTED, 204: REMOVED, 404: NOT_FOUND}


class Clients:
    """Context manager that runs the client threads. `seed` determines their requests, but not the
    interleaving.
    """

    def __init__(
        self, managers: Sequence[Daemon], *, seed: int, count: int = 8, pause: float = PAUSE
    ) -> None:
        self._managers = managers
        self._pause = pause
        self._stop = threading.Event()
        self._run_id = token_hex(4)
        """Included in every name to avoid collisions with earlier clients of the same cluster."""
        self._threads = [
            threading.Thread(target=self._run_client, args=(number, Random(f"{seed}/{number}")))
            for number in range(count)
        ]
        self._last_reads: dict[tuple[str, str], tuple[str, int]] = {}
        """The value and its version, by client and name."""
        self.round = 0
        self.acknowledged: list[str] = []
        self.history: list[Operation] = []
        self.refusals: list[str] = []
        self.slowest = 0.0
        """Highest write latency in seconds, from first attempt to acknowledgment."""
        self.response_times: list[float] = []
        """Monotonic timestamps of all successful responses."""

    def __enter__(self) -> Clients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def missing(self, daemon: Daemon) -> set[str]:
        """Return the acknowledged writes that are missing from the cluster."""
        return set(self.acknowledged) - {row["Spec"]["Name"] for row in get(daemon, "/configs")}

    def longest_gap(self, since: float) -> float:
        """Return the longest interval without a successful response after `since`, in seconds."""
        timestamps = sorted(
            [
                since,
                *(timestamp for timestamp in list(self.response_times) if timestamp > since),
                time.monotonic(),
            ]
        )
        return max(after - before for before, after in pairwise(timestamps))

    def _run_client(self, number: int, rng: Random) -> None:
        count = 0
        while not self._stop.is_set():
            if rng.random() < 0.5:
                self._create_unique(f"kept-{self._run_id}-{number}-{count}", rng)
                count += 1
            else:
                self._access_shared(
                    str(number),
                    f"shared-{self._run_id}-{self.round}-{rng.randrange(SHARED_NAME_COUNT)}",
                    f"{number}-{rng.random()}",
                    rng,
                )
            self._stop.wait(self._pause)

    def _create_unique(self, name: str, rng: Random) -> None:
        """Create a config, retrying until the write is acknowledged.

        A conflict on retry counts as success, because an earlier attempt was applied.
        """
        attempts, started_at = 0, time.monotonic()
        while not self._stop.is_set():
            response = self._request(
                rng.choice(self._managers), "POST", "/configs/create", {"Name": name, "Data": "eA=="}
            )
            if response is not None and (response.status == 201 or (attempts and response.status == 409)):
                self.acknowledged.append(name)
                self.slowest = max(self.slowest, time.monotonic() - started_at)
                return
            attempts += 1
            self._stop.wait(self._pause)

    def _access_shared(self, client: str, name: str, value: str, rng: Random) -> None:
        verb = rng.choice(_VERBS)
        if verb == "update" and ((client, name) not in self._last_reads or rng.random() < 0.5):
            self._call(client, name, "read", value, rng.choice(self._managers))
        if verb != "update" or (client, name) in self._last_reads:
            self._call(client, name, verb, value, rng.choice(self._managers))

    def _call(self, client: str, name: str, verb: str, value: str, manager: Daemon) -> None:
        """Send one request for a shared name, and record it. The value is a label, which can be updated."""
        spec = {"Name": name, "Data": "eA==", "Labels": {"value": value}}
        content: Hashable = ""
        started_at = time.monotonic()
        match verb:
            case "create":
                content, response = value, self._request(manager, "POST", "/configs/create", spec)
            case "read":
                response = self._request(manager, "GET", f"/configs/{name}")
            case "update":
                old, version = self._last_reads[client, name]
                content = old, value
                response = self._request(manager, "POST", f"/configs/{name}/update?version={version}", spec)
            case _:
                response = self._request(manager, "DELETE", f"/configs/{name}")
        is_known, outcome = _parse_outcome(response)
        if verb == "read" and response is not None and response.status == 200:
            self._last_reads[client, name] = str(outcome), response.body["Version"]["Index"]
        if is_known or verb != "read":
            finished_at = time.monotonic() if is_known else inf
            self.history.append(
                Operation(
                    client=client,
                    key=name,
                    call=(verb, content),
                    answer=outcome,
                    began=started_at,
                    ended=finished_at,
                )
            )

    def _request(self, manager: Daemon, method: str, path: str, body: object = None) -> ClientResponse | None:
        """Send a request. Returns None if the outcome is indeterminate."""
        try:
            response = send_request(manager, method, path, body, timeout=TIMEOUT)
        except OSError, http.client.HTTPException:
            return None
        if response.status >= 500 and response.code != "out_of_sequence":
            self.refusals.append(f"{manager.name}: {response.status} {response.message}")
            return None
        self.response_times.append(time.monotonic())
        return response


def _parse_outcome(response: ClientResponse | None) -> tuple[bool, str | None]:
    """Return (is the outcome known, outcome) for an operation on a shared name."""
    match response:
        case ClientResponse(status=200, body={"Spec": spec}):
            return True, spec["Labels"]["value"]
        case ClientResponse(code="out_of_sequence"):
            return True, OUT_OF_SEQUENCE
        case ClientResponse(status=status) if status in _OUTCOME_BY_STATUS:
            return True, _OUTCOME_BY_STATUS[status]
        case _:
            return False, None
