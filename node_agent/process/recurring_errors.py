"""Reports recurring daemon errors as a node problem, so that they appear in `shoal status`.

Loops that must survive a bug catch the exception, log it with its traceback, and retry. This log handler
counts those records by call site, so the loops need no reporting code.
"""

import asyncio
import logging
import threading
from collections.abc import Callable
from functools import partial

from msgspec import Struct

from shoal_common.aio.clock import Clock
from shoal_common.api.truncate import truncate_message

RECURRENCE_THRESHOLD = 3
"""Occurrences after which an error counts as recurring."""
QUIET_PERIOD = 180.0
"""Seconds without an occurrence after which an error expires. Longer than any retry delay."""
_REPORT_INTERVAL = 2.0
_REPORTED_ELSEWHERE = ("shoal_common.aio.loop_supervisor", "manager.web.certificates")
"""Loggers whose failures have their own entries in `shoal status`."""


class _Occurrences(Struct):
    summary: str
    """Taken from the first occurrence, to keep the problem message stable."""
    last_at: float
    count: int = 0


class RecurringErrorHandler(logging.Handler):
    """Log handler that counts exceptions while `run` is active, and reports recurring ones."""

    def __init__(self, clock: Clock, report: Callable[[str], None]) -> None:
        super().__init__(logging.ERROR)
        self._clock = clock
        self._report = report
        self._errors: dict[tuple[str, int], _Occurrences] = {}
        self._errors_lock = threading.Lock()
        self._on_error: Callable[[], object] = lambda: None

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if error is None or record.name.startswith(_REPORTED_ELSEWHERE):
            return
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        # Leave out the exception message, which may contain sensitive values.
        message = truncate_message(record.getMessage().partition("\n")[0], max_length=300)
        now = self._clock.monotonic()
        with self._errors_lock:
            first = _Occurrences(summary=f"{message} ({type(error).__name__})", last_at=now)
            occurrences = self._errors.setdefault((record.pathname, record.lineno), first)
            occurrences.count += 1
            occurrences.last_at = now
        self._on_error()

    def _prune_and_describe(self) -> str:
        """Drop expired errors, and describe the oldest recurring one."""
        cutoff = self._clock.monotonic() - QUIET_PERIOD
        with self._errors_lock:
            self._errors = {
                site: occurrences
                for site, occurrences in self._errors.items()
                if occurrences.last_at > cutoff
            }
            recurring = [
                occurrences.summary
                for occurrences in self._errors.values()
                if occurrences.count >= RECURRENCE_THRESHOLD
            ]
        if not recurring:
            return ""
        return f"recurring internal error: {recurring[0]}. Run `journalctl -u shoald` on the node for details"

    async def run(self) -> None:
        has_new_error = asyncio.Event()
        # Any thread may log.
        self._on_error = partial(asyncio.get_running_loop().call_soon_threadsafe, has_new_error.set)
        logging.getLogger().addHandler(self)
        try:
            while True:
                await self._clock.sleep(_REPORT_INTERVAL)
                has_new_error.clear()
                self._report(self._prune_and_describe())
                if not self._errors:
                    await has_new_error.wait()
        finally:
            logging.getLogger().removeHandler(self)
