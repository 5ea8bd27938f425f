"""Wrapper that runs wrk against all nodes in parallel, with and without keep-alive, and counts failures."""

import re
import subprocess
from collections.abc import Sequence
from types import TracebackType
from typing import NamedTuple

from testkit.netlab import Host, terminate_process
from testkit.traffic import HOST_NAME

WRK_TIMEOUT = 5
"""Request timeout in seconds."""
_REQUESTS = re.compile(r"^\s*(\d+) requests in ", re.MULTILINE)
_ERRORS = re.compile(
    r"^\s*Socket errors: connect (\d+), read (\d+), write (\d+), timeout (\d+)", re.MULTILINE
)
_STATUS = re.compile(r"^\s*Non-2xx or 3xx responses: (\d+)", re.MULTILINE)


class RequestCounts(NamedTuple):
    requests: int
    failed: int


def parse_wrk_output(output: str) -> RequestCounts:
    """Parse the output of one wrk run. Raises ValueError if the run did not complete."""
    requests = _REQUESTS.search(output)
    if requests is None:
        raise ValueError(f"wrk said: {output.strip()}")
    errors, status = _ERRORS.search(output), _STATUS.search(output)
    return RequestCounts(
        int(requests[1]), sum(map(int, errors.groups() if errors else ())) + int(status[1] if status else 0)
    )


class Wrk:
    """Context manager that runs wrk for `seconds`. Leaving the block stops it early."""

    def __init__(
        self, host: Host, addresses: Sequence[str], *, port: int, seconds: int, connections: int = 4
    ) -> None:
        command = (
            "wrk",
            "-t1",
            f"-c{connections}",
            f"-d{seconds}s",
            f"--timeout={WRK_TIMEOUT}s",
            "-H",
            f"Host: {HOST_NAME}",
        )
        self._commands = [
            (
                keep_alive,
                host.command(
                    *command,
                    *(() if keep_alive else ("-H", "Connection: close")),
                    f"http://{address}:{port}/",
                ),
            )
            for address in addresses
            for keep_alive in (True, False)
        ]
        self._processes: list[tuple[bool, subprocess.Popen[str]]] = []

    def __enter__(self) -> Wrk:
        for keep_alive, command in self._commands:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            self._processes.append((keep_alive, process))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for _, process in self._processes:
            terminate_process(process)

    @property
    def is_running(self) -> bool:
        return all(process.poll() is None for _, process in self._processes)

    def finish(self) -> dict[bool, RequestCounts]:
        """Wait for all wrk processes to exit, and return the totals keyed by whether keep-alive was used."""
        totals = {True: RequestCounts(0, 0), False: RequestCounts(0, 0)}
        for keep_alive, process in self._processes:
            count = parse_wrk_output(process.communicate()[0])
            totals[keep_alive] = RequestCounts(
                totals[keep_alive].requests + count.requests, totals[keep_alive].failed + count.failed
            )
        return totals
