"""Decoding of service log frames into complete lines, each tagged with its task and node.

Engines split lines longer than 16 KiB, and chunks from different tasks are interleaved. Lines are therefore
reassembled per task and stream.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import NamedTuple

from shoal.client.errors import CliError

NODE_ID_KEY, SERVICE_ID_KEY, TASK_ID_KEY = (
    "com.docker.swarm.node.id",
    "com.docker.swarm.service.id",
    "com.docker.swarm.task.id",
)
SWARM_CONTEXT_KEYS = frozenset({NODE_ID_KEY, SERVICE_ID_KEY, TASK_ID_KEY})
"""Keys that the Docker daemon adds to every line's context. Other keys come from the log driver."""
_MIN_CHUNK_SIZE = 16 << 10
"""Minimum chunk size when an engine splits a line. Shorter text without a newline is a process's final
output.
"""


class LogLine(NamedTuple):
    """A parsed log line. `text` includes the trailing newline."""

    timestamp: bytes
    context: bytes
    text: bytes

    @property
    def details(self) -> Mapping[str, str]:
        """The line's task, service and node IDs, plus any log driver attributes."""
        return parse_log_context(self.context)


class LineAssembler:
    """Reassembles split log lines per task and stream.

    `has_timestamps` indicates that each frame starts with a timestamp.
    """

    def __init__(self, *, has_timestamps: bool) -> None:
        self._has_timestamps = has_timestamps
        self._partial_lines: dict[tuple[int, bytes], LogLine] = {}

    def add(self, stream: int, frame: bytes) -> LogLine | None:
        """Add a frame, and return the line that it completes, or None if the line continues.

        The frame format is `[TIMESTAMP ]KEY=VALUE,KEY=VALUE TEXT`. Raises CliError if the context is missing.
        """
        timestamp, rest = b"", frame
        if self._has_timestamps:
            timestamp, _, rest = frame.partition(b" ")
        context, _, text = rest.partition(b" ")
        # Validate the context before buffering the frame.
        parse_log_context(context)
        partial = self._partial_lines.pop((stream, context), None) if self._partial_lines else None
        if partial is None:
            line = LogLine(timestamp, context, text)
        else:
            line = partial._replace(text=partial.text + text)
        if text.endswith(b"\n"):
            return line
        if len(text) < _MIN_CHUNK_SIZE:
            return line._replace(text=line.text + b"\n")
        self._partial_lines[stream, context] = line
        return None

    def flush(self) -> Iterator[tuple[int, LogLine]]:
        """Yield the incomplete lines that remain at the end of the log."""
        yield from (
            (stream, line._replace(text=line.text + b"\n"))
            for (stream, _), line in self._partial_lines.items()
        )


@lru_cache(maxsize=4096)
def parse_log_context(context: bytes) -> Mapping[str, str]:
    """Parse a line's context. Raises CliError if the task, service or node ID is missing.

    Results are cached, because all lines from a task have the same context.
    """
    details = dict(pair.partition("=")[::2] for pair in context.decode("utf-8", "replace").split(","))
    if not details.keys() >= SWARM_CONTEXT_KEYS:
        raise CliError(
            f"missing node id, service id or task id in the context of a log message: {context[:80]!r}"
        )
    return details
