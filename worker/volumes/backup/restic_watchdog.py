"""Ends a restic process that can no longer succeed, and reports what a delayed one is waiting for.

restic retries a failed request for a minute (0.14) or for 15 minutes (0.17 and later), and old versions wait
forever for a server that accepts connections but doesn't respond. The watchdog follows restic's own reports
of failed requests, and the kernel's counters of its activity.
"""

import asyncio
import os
import re
import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.storage.volume_backups import BackupStore
from worker.interfaces import EngineError
from worker.volumes.backup.restic_errors import (
    FAILED_REQUEST,
    RepositoryLocked,
    match_permanent_error,
    parse_restic_error,
)

STOP_GRACE_PERIOD = 5.0
"""Seconds that an interrupted restic has to release its repository lock."""
CONNECT_TIMEOUT = 45.0
"""Seconds without activity after which a server counts as unreachable, if little was transferred yet."""
STALL_TIMEOUT = 600.0
"""The same for a transfer that is under way, which is expensive to repeat, and for a local disk."""
_UNREACHABLE = "repository_unreachable"
_SAMPLE_INTERVAL = 5.0
_REPORT_DELAY = 10.0
_TRANSFER_THRESHOLD = 4 << 20
"""restic reads fewer bytes than this before it has opened the repository."""
_MIN_ACTIVE_BYTES, _MIN_ACTIVE_TICKS = 1024, 5
"""Per sample. The timers of an idle process stay below both."""
_MAX_QUICK_RETRIES = 3
"""Attempts for the requests of an interactive query, and for those that open and lock the repository."""
_LOCK_REFRESH_INTERVAL = 300.0
"""After this many seconds, a request for a lock belongs to a long transfer, which is worth more attempts."""
_OPENING_REQUEST = re.compile(r"\w+\(<(?:config|key|lock)/")


class _Activity(NamedTuple):
    bytes_read: int
    cpu_ticks: int
    is_runnable: bool

    def has_advanced(self, previous: _Activity) -> bool:
        return (
            self.bytes_read - previous.bytes_read >= _MIN_ACTIVE_BYTES
            or self.cpu_ticks - previous.cpu_ticks >= _MIN_ACTIVE_TICKS
        )


class ResticWatchdog:
    def __init__(self, store: BackupStore, clock: Clock, on_wait: Callable[[str], None] | None) -> None:
        """`on_wait` gets the reason for a delay, or "" when it ends. It is None for an interactive query."""
        self.error: EngineError | None = None
        """The reason for which restic was ended."""
        self.outage: EngineError | None = None
        """Set if a request has not reached the server. Whatever restic could not read may then be intact."""
        self.last_failure = ""
        """The last request that failed, with its cause."""
        self._store, self._clock, self._on_wait = store, clock, on_wait
        self._quick_retries, self._opened_by = 0, clock.monotonic() + _LOCK_REFRESH_INTERVAL
        self._is_doomed = asyncio.Event()

    def handle_stderr(self, line: str) -> bool:
        """Return True if the line is restic's report of a failed request."""
        if (match := FAILED_REQUEST.fullmatch(line)) is None:
            return False
        request, is_retried = match["request"], match["delay"] is not None
        # A lock that stays behind doesn't undo the work, and expires.
        if request.startswith("Remove(<lock/"):
            return True
        self.last_failure = f"{request}: {match['cause']}"
        error = parse_restic_error([self.last_failure], 1, self._store)
        if error.code == _UNREACHABLE or "ssh command exited" in match["cause"]:
            self.outage = EngineError(str(error), code=_UNREACHABLE)
        elif request.startswith("Load(<lock/"):
            # It was released after the listing. restic 0.14 would look for it for a minute.
            if is_retried:
                self._end(RepositoryLocked("another process"))
            return True
        is_opening = self._clock.monotonic() < self._opened_by and _OPENING_REQUEST.match(request) is not None
        self._quick_retries += self._on_wait is None or is_opening
        if (
            self._quick_retries >= _MAX_QUICK_RETRIES
            or (request.startswith("Save(") and not is_retried)  # restic 0.18 can deadlock after this
            or match_permanent_error(self.last_failure, self._store) is not None
        ):
            self._end(error)
        elif is_retried and self._on_wait is not None:
            self._on_wait(f"retrying a request to the repository: {error}")
        return True

    def _end(self, error: EngineError) -> None:
        self.error = self.error or error
        self._is_doomed.set()

    async def run(self, process: asyncio.subprocess.Process, is_awaited: Callable[[], bool]) -> None:
        """Watch the process. `is_awaited` returns False while restic waits for its input or its reader."""
        await wait_first(self._is_doomed.wait, lambda: self._wait_stalled(process.pid, is_awaited))
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGINT)
            await self._clock.sleep(STOP_GRACE_PERIOD)
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)

    async def _wait_stalled(self, pid: int, is_awaited: Callable[[], bool]) -> None:
        previous, failure, idle_time = _Activity(0, 0, is_runnable=False), "", 0.0
        while True:
            await self._clock.sleep(_SAMPLE_INTERVAL)
            if (current := _read_activity(pid)) is None:
                continue
            is_retrying, failure = failure != self.last_failure, self.last_failure
            is_active = is_retrying or current.has_advanced(previous) or not is_awaited()
            if is_active and idle_time >= _REPORT_DELAY and not failure and self._on_wait is not None:
                self._on_wait("")
            # On an overloaded host, restic can wait for a CPU for minutes, which is not the server's fault.
            if current.is_runnable and not is_active:
                continue
            previous, idle_time = current, 0.0 if is_active else idle_time + _SAMPLE_INTERVAL
            is_patient = current.bytes_read > _TRANSFER_THRESHOLD or failure or self._store.url[:1] == "/"
            if idle_time >= (STALL_TIMEOUT if is_patient else CONNECT_TIMEOUT):
                message = f"cannot reach the repository server: no response for {idle_time:.0f} seconds"
                self._end(EngineError(message, code=_UNREACHABLE))
                return
            if idle_time == _REPORT_DELAY and not failure and self._on_wait is not None:
                self._on_wait("the repository server is not responding")


def read_io_counters(pid: int) -> dict[str, int]:
    """Return a process's counters from `/proc/PID/io`, or none if they are unavailable."""
    try:
        lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    except OSError:
        return {}
    return {name: int(value) for name, _, value in (line.partition(": ") for line in lines)}


def _read_activity(pid: int) -> _Activity | None:
    def read_status(directory: Path) -> list[str]:
        return (directory / "stat").read_text().rpartition(")")[2].split()

    process, counters = Path(f"/proc/{pid}"), read_io_counters(pid)
    try:
        user_ticks, system_ticks = map(int, read_status(process)[11:13])
        is_runnable = any(read_status(thread)[0] == "R" for thread in (process / "task").iterdir())
        # The first counts files and sockets. The second also counts a disk's metadata.
        return _Activity(counters["rchar"] + counters["read_bytes"], user_ticks + system_ticks, is_runnable)
    except OSError, KeyError:
        return None
