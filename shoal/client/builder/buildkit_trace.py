"""Parser for BuildKit's build status messages (`moby.buildkit.v1.StatusResponse`).

Only the displayed fields are decoded, by their numbers in BuildKit's `control.proto`, so no generated
protobuf classes are needed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from shoal_common.formats.protobuf import unpack_message


class BuildStep(NamedTuple):
    """A build step (vertex), identified by `digest` and reported when it starts and completes."""

    digest: str
    name: str
    is_cached: bool
    started: float | None
    """Unix time in seconds."""
    ended: float | None
    error: str


class BuildLog(NamedTuple):
    """Log output of a build step."""

    step: str
    text: str


def parse_trace(message: bytes) -> Iterator[BuildStep | BuildLog]:
    """Yield the steps and logs in a status message. Raises ValueError if it is malformed."""
    fields = unpack_message(message)
    # Field 1 holds the steps and field 3 their logs. Field 2, transfer progress, is ignored.
    for step in fields.get(1, ()):
        if isinstance(step, bytes):
            yield _parse_vertex(step)
    for output in fields.get(3, ()):
        if isinstance(output, bytes):
            log_fields = _parse_fields(output)
            yield BuildLog(_decode_string(log_fields.get(1)), _decode_string(log_fields.get(4)))


def _parse_vertex(message: bytes) -> BuildStep:
    """Parse a `Vertex` message."""
    fields = _parse_fields(message)
    # Field 2, the step's inputs, is ignored.
    return BuildStep(
        _decode_string(fields.get(1)),
        _decode_string(fields.get(3)),
        bool(fields.get(4)),
        _parse_timestamp(fields.get(5)),
        _parse_timestamp(fields.get(6)),
        _decode_string(fields.get(7)),
    )


def _parse_fields(message: bytes) -> dict[int, int | bytes]:
    """Return a message's fields by number. As in protobuf, the last of duplicate fields wins."""
    return {number: values[-1] for number, values in unpack_message(message).items()}


def _decode_string(value: int | bytes | None) -> str:
    if not isinstance(value, bytes):
        return ""
    return value.decode("utf-8", "replace")


def _parse_timestamp(value: int | bytes | None) -> float | None:
    """Parse a protobuf Timestamp into Unix seconds, or None if it is unset."""
    if not isinstance(value, bytes):
        return None
    fields = _parse_fields(value)
    seconds, nanoseconds = fields.get(1, 0), fields.get(2, 0)
    if isinstance(seconds, int) and isinstance(nanoseconds, int):
        return seconds + nanoseconds / 1e9
    return None
