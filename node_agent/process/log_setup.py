"""Daemon logging to stderr, as text or JSON. Secrets must never be logged.

Each record is one JSON line, or text with indented continuation lines, so client input cannot forge a record.
"""

import datetime
import json
import logging
import re
import sys
import threading
from types import TracebackType
from typing import TextIO

from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix
from shoal_common.api.truncate import truncate_message

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warn": logging.WARNING, "warning": logging.WARNING}
_LEVELS |= {"error": logging.ERROR, "fatal": logging.CRITICAL}
_CONTROL_CHARS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_MAX_MESSAGE_LENGTH = 20_000
"""In characters. A stack dump of all threads takes a few thousand."""

log = logging.getLogger("shoald")


class RepeatFilter(logging.Filter):
    """Rate-limits repeated messages to a few per minute, and counts the suppressed ones."""

    def __init__(self) -> None:
        super().__init__()
        self._throttle = LogThrottle(burst=5, max_keys=1_000)

    def filter(self, record: logging.LogRecord) -> bool:
        # Never suppress debug messages, or critical ones, which precede the daemon's exit.
        if record.levelno < logging.INFO or record.levelno >= logging.CRITICAL:
            return True
        message = record.getMessage()
        count = self._throttle.record((record.name, message), record.created)
        # The message is already formatted, so clear the arguments.
        record.msg, record.args = message + format_repeat_suffix(count), ()
        return count > 0


class _TextFormatter(logging.Formatter):
    """Text formatter that escapes control characters and indents continuation lines against log injection."""

    def format(self, record: logging.LogRecord) -> str:
        message = _format_message(record) + (
            "\n" + self.formatException(record.exc_info) if record.exc_info else ""
        )
        line = f"{_format_iso_milliseconds(record)} {record.levelname.lower():<8} {message.rstrip()}"
        return _CONTROL_CHARS.sub(lambda match: f"\\x{ord(match[0]):02x}", line).replace("\n", "\n    ")


class _JsonFormatter(logging.Formatter):
    """Formats each record as one line of JSON."""

    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "time": _format_iso_milliseconds(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "msg": _format_message(record),
        }
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        return json.dumps(entry, ensure_ascii=False)


def _format_message(record: logging.LogRecord) -> str:
    return truncate_message(record.getMessage(), max_length=_MAX_MESSAGE_LENGTH)


def _format_iso_milliseconds(record: logging.LogRecord) -> str:
    return datetime.datetime.fromtimestamp(record.created, datetime.UTC).isoformat(timespec="milliseconds")


def configure_logging(*, level: str, log_format: str, debug: bool, stream: TextIO | None = None) -> None:
    """Send logs, Python warnings and uncaught exceptions to `stream` (default: stderr)."""
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.addFilter(RepeatFilter())
    handler.setFormatter(_JsonFormatter() if log_format == "json" else _TextFormatter())
    # `force` replaces any handlers that libraries have installed.
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)
    logging.captureWarnings(True)
    sys.excepthook = _log_uncaught_exception
    threading.excepthook = lambda args: log.critical(
        "uncaught exception in thread %s: %r", args.thread, args.exc_value, exc_info=_exc_info(args)
    )
    set_level(level, debug=debug)


def set_level(level: str, *, debug: bool) -> None:
    """Set the log level. Unless `debug` is set, libraries only log warnings and above."""
    numeric_level = logging.DEBUG if debug else _LEVELS[level]
    logging.getLogger().setLevel(numeric_level)
    if not debug:
        numeric_level = max(numeric_level, logging.WARNING)
    for name in ("asyncio", "grpc"):
        logging.getLogger(name).setLevel(numeric_level)


def flatten_exceptions(error: BaseException) -> list[BaseException]:
    """Return the leaf exceptions of a possibly nested exception group."""
    if isinstance(error, BaseExceptionGroup):
        return [cause for member in error.exceptions for cause in flatten_exceptions(member)]
    return [error]


def log_before_exit(message: str) -> None:
    """Log a final message before a forced exit.

    Logs from a separate thread, so that the process still exits if logging blocks.
    """
    thread = threading.Thread(target=log.critical, args=("%s", message), name="log-before-exit", daemon=True)
    thread.start()
    thread.join(1.0)


def _log_uncaught_exception(
    exc_type: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    log.critical("internal error, exiting: %r", error, exc_info=(exc_type, error, traceback))


def _exc_info(
    args: threading.ExceptHookArgs,
) -> tuple[type[BaseException], BaseException, TracebackType | None] | None:
    if args.exc_value is None:
        return None
    return args.exc_type, args.exc_value, args.exc_traceback
