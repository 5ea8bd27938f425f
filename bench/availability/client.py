"""Background API client that sends continuous requests to one daemon and records their timing."""

import http.client
import itertools
import threading
import time
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from bench.peers import Connection
from testkit.api_client import HasSocket

REQUEST_INTERVAL = 0.005
_service_counter = itertools.count()


class RequestResult(NamedTuple):
    begun: float
    ended: float
    status: int
    body: str


class Client:
    """Context manager that sends requests from a thread for the duration of the block."""

    def __init__(self, daemon: HasSocket, *, writes: bool) -> None:
        self._socket: Path = daemon.socket
        self._writes = writes
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"client of {daemon.socket}", daemon=True)
        self.answers: list[RequestResult] = []

    @classmethod
    def writing(cls, daemon: HasSocket) -> Client:
        """Return a client that creates uniquely named services with zero replicas."""
        return cls(daemon, writes=True)

    @classmethod
    def reading(cls, daemon: HasSocket) -> Client:
        """Return a client that lists nodes."""
        return cls(daemon, writes=False)

    def __enter__(self) -> Client:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        connection = Connection(self._socket)
        while not self._stop.is_set():
            start = time.monotonic()
            try:
                status, body = connection.fetch_text(*self._next_request())
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                status, body = 599, repr(error)
            self.answers.append(RequestResult(start, time.monotonic(), status, body))
            self._stop.wait(REQUEST_INTERVAL)
        connection.close()

    def _next_request(self) -> tuple[str, str, object]:
        if not self._writes:
            return "GET", "/nodes", None
        template = {"ContainerSpec": {"Image": "none", "Args": ["sleep", "1"]}}
        return "POST", "/services/create", {
            "Name": f"written-{next(_service_counter)}", "TaskTemplate": template, "Mode": {"Replicated": {"Replicas": 0}},
        }  # fmt: skip

    def first_success_after(self, timestamp: float) -> float:
        """Return the end time of the first successful request started after `timestamp`, or 0 if none."""
        return next(
            (
                result.ended
                for result in list(self.answers)
                if result.begun >= timestamp and result.status < 400
            ),
            0.0,
        )

    def longest_gap(self) -> float:
        """Return the longest interval between two successful responses, in seconds."""
        success_times = [result.ended for result in self.answers if result.status < 400]
        return max((after - before for before, after in itertools.pairwise(success_times)), default=0.0)
