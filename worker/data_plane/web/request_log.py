"""Reads HAProxy's request log, and turns it into a bounded number of lines for each service.

HAProxy writes to a named pipe without blocking, and drops lines if the pipe is full, so the daemon can never
delay a request. Unlike a datagram socket, which may hold only ten lines, the pipe absorbs bursts and keeps
its contents while the daemon restarts.

Visitors control the method, host and path. They are reduced to printable ASCII without spaces.
"""

import asyncio
import fcntl
import os
import re
from collections import Counter, defaultdict, deque
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

from shoal_common.api.ids import Id
from worker.interfaces import RequestBatch

SLOW_REQUEST_MS = 1000
MAX_LINE_BYTES = 512
LOG_FORMAT = (
    "%[var(txn.port)] %ST %[date(0,us)] %[var(txn.took)] %Ta %ts %[var(txn.cause)] %ci "
    "%[capture.req.method,bytes(0,20)] %[var(txn.host),bytes(0,100),url_enc] %HPO"
)
"""The path comes last, because HAProxy truncates long lines."""
UPLOAD_CAUSE = "upload"
"""Marks a request whose body may have been incomplete when HAProxy passed it on."""
SAMPLE_CAUSE = "sample"
"""Marks a success that is logged only for `known_paths`, and never stored."""
VISITOR_ADDRESS = "127.0.0.83"
"""The source of Shoal's own visits, which are no evidence that a site has visitors."""
LINES_PER_SECOND, MAX_BURST_LINES = 100, 1000
"""Limits for each service on a node."""
MAX_BATCH_LINES = 1000
"""Limit for all services together, which bounds the daemon's CPU time."""
READ_INTERVAL = 0.25
_PIPE_BYTES = 1 << 20
_LINE = re.compile(rb"\d+ (-?\d+) (\d+) (-?\d*) \+?(-?\d+) (\S+) (\S+) (\S+) (\S+) (\S+) (.*)")
_ABANDONED = re.compile(rb"^(\d+) \S+ (\d+) - \+?(\d+) C[CHD] - ", re.MULTILINE)
"""Matches if the client left while HAProxy had the whole request, and was waiting for a task."""
_SAMPLE = re.compile(rb"^\d+ [23](?:\S+ ){5}%b .*\n?" % SAMPLE_CAUSE.encode(), re.MULTILINE)
_OWN_VISIT = re.compile(rb"^(?:\S* ){7}%b .*\n?" % re.escape(VISITOR_ADDRESS).encode(), re.MULTILINE)
_PATH_SUFFIX = re.compile(rb"([?;]|#23).*")
"""Queries, fragments and path parameters such as `;jsessionid=` can hold credentials."""
_UNESCAPED = "/%:@!$&()*+,"
"""Excludes `=`, so that a path cannot imitate a field such as `status=500`."""
_CAUSES = {502: "closed", 503: "unavailable", 504: "timeout"}
_CLIENT_CLOSED = 499
"""The status that nginx and Traefik log if the client leaves before the response."""
_FAILING_PATH_SECONDS, _FAILING_PATH_SAMPLES, _FAILING_PATH_COUNT, _FAILING_PATH_LENGTH = 60, 200, 5, 100


class LoggedRequest(NamedTuple):
    timestamp: int
    started_at: int
    status: int
    milliseconds: int
    path: str
    text: str


def parse_request_line(line: bytes) -> LoggedRequest | None:
    """Parse a line in `LOG_FORMAT`. Returns None if it is malformed."""
    match = _LINE.fullmatch(line)
    if match is None:
        return None
    code, microseconds, took, total, state, origin, client, method, host, target = match.groups()
    # Only responses from tasks and from the Lua script have a time to the first byte.
    has_response = took.isdigit()
    status, milliseconds, cause = int(code), max(0, int(took if has_response else total)), ""
    if status <= 0 or (not has_response and state.startswith(b"C")):
        status, cause = _CLIENT_CLOSED, "canceled"
    elif status >= 500 and origin == b"auth":
        cause = "auth"
    elif status >= 500 and (origin == b"proxy" or not has_response):
        cause = _CAUSES.get(status, "proxy")
    # HAProxy escapes bytes as #XX.
    path = quote(_PATH_SUFFIX.sub(b"", target).replace(b"#", b"%"), _UNESCAPED)
    hostname = quote(unquote_to_bytes(host).rpartition(b"@")[2])
    text = f"{quote(client, ':')} {quote(method)} {hostname}{path} status={status} time={milliseconds}ms"
    if cause:
        text += f" cause={cause}"
    timestamp = int(microseconds) * 1000
    return LoggedRequest(timestamp, timestamp - int(total) * 1_000_000, status, milliseconds, path, text)


def drop_own_visits(content: bytes) -> bytes:
    return _OWN_VISIT.sub(b"", content) if VISITOR_ADDRESS.encode() in content else content


class RequestSampler:
    """Applies the limits on logged lines, remembers failing paths and counts abandoned requests. No I/O."""

    def __init__(self) -> None:
        self._budgets: dict[Id, tuple[float, float]] = {}
        """A token bucket for each service: the lines that it had left, and when."""
        self._not_before: dict[Id, int] = {}
        self._failures = defaultdict[Id, deque[LoggedRequest]](lambda: deque(maxlen=_FAILING_PATH_SAMPLES))
        self.abandoned = Counter[Id]()

    def exclude_earlier_requests(self, service_id: Id, *, now: int) -> None:
        """Record that a service took over a port, whose unfinished requests belong to another service."""
        self._not_before[service_id] = now

    def sample(
        self,
        content: bytes,
        owners: Mapping[int, Id],
        *,
        verbose: frozenset[Id],
        muted: frozenset[Id] = frozenset(),
        at: float,
    ) -> RequestBatch:
        """Select the lines to store. Services in `verbose` log all requests, and those in `muted` none."""
        self._count_abandoned(content, owners)
        by_port = defaultdict[bytes, list[bytes]](list)
        for line in _SAMPLE.sub(b"", content).splitlines():
            by_port[line.partition(b" ")[0]].append(line)
        by_service = defaultdict[Id, list[bytes]](list)
        for port, lines in by_port.items():
            if port.isdigit() and int(port) in owners and owners[int(port)] not in muted:
                by_service[owners[int(port)]] += lines

        selected, skipped, room = dict[Id, list[tuple[int, str]]](), set[Id](), MAX_BATCH_LINES
        # Quiet services come first, so that a flood on one service hides nothing on the others.
        for index, (service_id, lines) in enumerate(
            sorted(by_service.items(), key=lambda item: len(item[1]))
        ):
            count = self._take_budget(service_id, min(len(lines), room // (len(by_service) - index)), at)
            room -= count
            if count < len(lines):
                skipped.add(service_id)
                lines.sort(key=lambda line: not line.partition(b" ")[2].startswith(b"5"))
            for request in sorted(filter(None, map(parse_request_line, lines[:count]))):
                if request.started_at < self._not_before.get(service_id, 0):
                    continue
                if request.status >= 500:
                    self._failures[service_id].append(request)
                # HAProxy cannot filter out canceled and malformed requests.
                if request.status >= 500 or request.milliseconds > SLOW_REQUEST_MS or service_id in verbose:
                    selected.setdefault(service_id, []).append((request.timestamp, request.text))
        for state in (self._budgets, self._not_before, self._failures, self.abandoned):
            for service_id in state.keys() - owners.values():
                del state[service_id]
        return RequestBatch(lines=selected, skipped=frozenset(skipped))

    def _count_abandoned(self, content: bytes, owners: Mapping[int, Id]) -> None:
        """Count slow requests only, because a client can leave before even a healthy task has responded."""
        for match in _ABANDONED.finditer(content):
            port, microseconds, milliseconds = map(int, match.groups())
            if milliseconds > SLOW_REQUEST_MS and (service_id := owners.get(port)):
                started_at = microseconds * 1000 - milliseconds * 1_000_000
                self.abandoned[service_id] += started_at >= self._not_before.get(service_id, 0)

    def _take_budget(self, service_id: Id, wanted: int, at: float) -> int:
        left, since = self._budgets.get(service_id, (MAX_BURST_LINES, at))
        left = min(MAX_BURST_LINES, left + (at - since) * LINES_PER_SECOND)
        count = min(wanted, int(left))
        self._budgets[service_id] = left - count, at
        return count

    def get_failing_paths(self, service_id: Id, *, now: int) -> dict[str, int]:
        """Return the most frequent paths among the service's latest failures."""
        paths = Counter(
            request.path[:_FAILING_PATH_LENGTH]
            for request in self._failures.get(service_id, ())
            if now - request.timestamp < _FAILING_PATH_SECONDS * 1e9
        )
        return dict(paths.most_common(_FAILING_PATH_COUNT))


class RequestPipe:
    """The named pipe, which every HAProxy process of the node shares."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd = -1
        self._readable = asyncio.Event()

    def open(self) -> int:
        """Create and open the pipe if necessary, and return its file descriptor. Raises OSError."""
        if self._fd < 0:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError):
                os.mkfifo(self.path, 0o600)
            # With O_RDWR, HAProxy's copy keeps the pipe usable while no daemon reads it.
            self._fd = os.open(self.path, os.O_RDWR | os.O_NONBLOCK)
            with suppress(OSError):  # the size is limited for users other than root
                fcntl.fcntl(self._fd, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
            self._readable.set()
        return self._fd

    def close(self) -> None:
        if self._fd >= 0:
            asyncio.get_running_loop().remove_reader(self._fd)
            os.close(self._fd)
            self._fd = -1

    async def wait(self) -> None:
        """Wait until there may be lines to read."""
        loop = asyncio.get_running_loop()
        self._readable.clear()
        if self._fd >= 0:
            loop.add_reader(self._fd, self._readable.set)
        try:
            await self._readable.wait()
        finally:
            if self._fd >= 0:
                loop.remove_reader(self._fd)

    def read(self) -> tuple[bytes, bool]:
        """Empty the pipe. Returns whole lines, and True if it may have overflowed."""
        if self._fd < 0:
            return b"", False
        try:
            content = os.read(self._fd, _PIPE_BYTES)
        except BlockingIOError:
            return b"", False
        # Lines do not span pages, so up to an eighth of a full pipe is unused.
        return content, len(content) >= fcntl.fcntl(self._fd, fcntl.F_GETPIPE_SZ) * 7 // 8
