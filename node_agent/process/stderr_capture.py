"""Redirects the stdout and stderr of this process, its libraries and its children to the log."""

import faulthandler
import fcntl
import logging
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TextIO

from node_agent.process.grpc_logs import GrpcLogParser
from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix

log = logging.getLogger("stderr")

_OUTPUT_FDS = (1, 2)
_PIPE_SIZE = 1024 * 1024
_DRAIN_TIMEOUT = 1.0


@contextmanager
def capture_output() -> Iterator[TextIO]:
    """Capture stdout and stderr for the duration of the block, and yield the real stderr for the log handler.

    The pipe is non-blocking, because gRPC writes while holding the GIL, which the reader needs. Lines are
    dropped if the pipe is full.
    """
    # If the parent closed these descriptors, they may now refer to other files.
    if sys.stdout is None or sys.stderr is None:
        yield open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - stays open until the process exits
        return
    # Never closed: logging uses it until the process exits.
    real_stderr = open(os.dup(2), "w", buffering=1, encoding="utf-8", errors="backslashreplace")  # noqa: SIM115
    # After a crash in native code, no thread is left to read the pipe.
    faulthandler.enable(real_stderr)
    read_fd, write_fd = os.pipe()
    with suppress(OSError):  # the per-user pipe buffer limit was reached
        fcntl.fcntl(write_fd, fcntl.F_SETPIPE_SZ, _PIPE_SIZE)
    os.set_blocking(write_fd, False)
    saved_fds = [(fd, os.dup(fd)) for fd in _OUTPUT_FDS]
    for fd in _OUTPUT_FDS:
        os.dup2(write_fd, fd)
    # Leave stdout and stderr as the only writers, so the reader sees EOF when they are restored.
    os.close(write_fd)
    reader = threading.Thread(target=_forward_to_log, args=(read_fd,), name="stderr", daemon=True)
    reader.start()
    try:
        yield real_stderr
    finally:
        with suppress(OSError):
            sys.stdout.flush()
        for fd, saved_fd in saved_fds:
            os.dup2(saved_fd, fd)
            os.close(saved_fd)
        reader.join(_DRAIN_TIMEOUT)


def _forward_to_log(read_fd: int) -> None:
    """Log each line from the pipe until EOF."""
    parser, throttle = GrpcLogParser(), LogThrottle()
    with open(read_fd, encoding="utf-8", errors="backslashreplace") as pipe:
        for line in pipe:
            entry = parser.parse_line(line.rstrip("\n"))
            if entry is None:
                continue
            if entry.source:
                count = throttle.record(entry.source, time.monotonic())
            else:
                count = 1
            if count:
                log.log(entry.level, "%s%s", entry.text, format_repeat_suffix(count))
