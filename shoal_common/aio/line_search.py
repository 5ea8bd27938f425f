"""Regex search over log lines, isolated in a `grep -E` subprocess because a pattern can take unbounded time.

One grep process handles an entire log. Each batch ends with a sentinel line that always matches, which marks
the end of that batch's output.
"""

import asyncio
import contextlib
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator, Sequence

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.errors import InvalidArgument

SEARCH_TIMEOUT = 10.0
"""Timeout per batch, in seconds. Typical patterns take a few milliseconds per megabyte."""
_MAX_PATTERN_LENGTH = 4096
_MAX_LINE_BYTES = 4 << 20
_SENTINEL = b"\x01 this batch was searched \x01"
_GREP_COMMAND = ("sh", "-c", 'ulimit -v 500000; export LC_ALL=C.UTF-8; exec grep "$@"', "grep")
"""Runs grep under a memory limit, because a pattern can also exhaust memory."""


class LineSearch:
    """Handle to a running grep process. Searches raise InvalidArgument if grep times out or exits."""

    def __init__(self, process: Process, clock: Clock, timeout: float) -> None:
        self._process = process
        self._clock = clock
        self._timeout = timeout
        self._lines_sent = 0

    async def find_matches(self, lines: Sequence[bytes]) -> Sequence[int]:
        """Return the indexes of the matching lines, which must not contain newlines."""
        indexes = list[int]()
        timed_out = await wait_first(
            lambda: self._search(lines, indexes), lambda: self._clock.sleep(self._timeout)
        )
        if timed_out:
            raise InvalidArgument(
                f"search timed out after {self._timeout:g} s. Use a simpler pattern",
                code="pattern_too_slow",
                limit=self._timeout,
            )
        return indexes

    async def _search(self, lines: Sequence[bytes], indexes: list[int]) -> None:
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        stdin.write(b"\n".join((*lines, _SENTINEL, b"")))
        # grep's line numbers are cumulative across batches.
        offset, self._lines_sent = self._lines_sent, self._lines_sent + len(lines) + 1
        while output_line := await stdout.readline():
            number = int(output_line.partition(b":")[0])
            if number == self._lines_sent:
                return
            indexes.append(number - offset - 1)
        raise InvalidArgument(
            "search aborted: the pattern may have exceeded the memory limit", code="search_aborted"
        )


@contextlib.asynccontextmanager
async def open_line_search(
    pattern: str, clock: Clock, *, timeout: float = SEARCH_TIMEOUT
) -> AsyncIterator[LineSearch]:
    """Start grep for an extended regular expression that has passed `validate_pattern`."""
    expressions = ("-e", pattern, "-e", f"^{_SENTINEL.decode()}$")
    process = await asyncio.create_subprocess_exec(
        *_GREP_COMMAND,
        "-E",
        # Logs can contain arbitrary bytes. Without -a, grep prints only "Binary file matches".
        "-a",
        "-n",
        "--line-buffered",
        *expressions,
        stdin=PIPE,
        stdout=PIPE,
        stderr=DEVNULL,
        limit=_MAX_LINE_BYTES,
    )
    try:
        yield LineSearch(process, clock, timeout)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def validate_pattern(pattern: str, clock: Clock) -> None:
    """Raise InvalidArgument, with grep's error message, if the pattern is invalid."""
    # grep treats a newline as a pattern separator.
    if len(pattern) > _MAX_PATTERN_LENGTH or not pattern.replace("\t", " ").isprintable():
        raise InvalidArgument(
            f"invalid pattern: must be a single line of at most {_MAX_PATTERN_LENGTH} characters",
            code="invalid_pattern",
            limit=_MAX_PATTERN_LENGTH,
        )
    process = await asyncio.create_subprocess_exec(
        *_GREP_COMMAND, "-E", "-e", pattern, stdin=DEVNULL, stdout=DEVNULL, stderr=PIPE
    )
    stderr_chunks = list[bytes]()

    async def read_stderr() -> None:
        stderr_chunks.append((await process.communicate())[1])

    try:
        # A valid pattern exits with status 1 (no match) on empty input.
        if await wait_first(read_stderr, lambda: clock.sleep(SEARCH_TIMEOUT)) or process.returncode not in (
            0,
            1,
        ):
            reason = b"".join(stderr_chunks).decode("utf-8", "replace").strip().removeprefix("grep: ")
            raise InvalidArgument(
                f"invalid pattern {pattern!r}: {reason or 'time or memory limit exceeded'}",
                code="invalid_pattern",
                value=pattern,
            )
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
