"""Finds the open requests in HAProxy's `show sess` output, which calls each one a stream. No I/O."""

import re
from typing import NamedTuple

MARK_EVENT_STREAM = "  http-response set-nice 1 if { res.fhdr(content-type) -m beg -i text/event-stream }\n"
"""The output has no headers or variables, but it shows the scheduling priority. One step is negligible."""
_HEADING = re.compile(r"^(0x[0-9a-f]+): \[[^\]\n]*\] id=(\d+)", re.MULTILINE)
_SOURCE = re.compile(r"^ +backend=\S+ \([^)\n]*\) addr=([\d.]+):(\d+)", re.MULTILINE)
_DESTINATION = re.compile(r"^ +server=\S+ \(id=\d+\) addr=(127\.[\d.]+):(\d+)", re.MULTILINE)
_ENDLESS = re.compile(r"^ +(task=\S+ \(state=\S+ nice=1 |txn=.* status=101 )", re.MULTILINE)


class Stream(NamedTuple):
    address: str
    """Selects the stream in a command. A later stream can have the same address."""
    serial: str


class BackendConnection(NamedTuple):
    source: tuple[str, int] | None
    destination: tuple[str, int]


def parse_open_requests(output: str, *, endless: bool) -> dict[Stream, BackendConnection]:
    """Return the connection of each request to a task. `endless` includes WebSockets and event streams."""
    _, *parts = _HEADING.split(output)
    return {
        Stream(address, serial): BackendConnection(_find_address(_SOURCE, details), destination)
        for address, serial, details in zip(parts[::3], parts[1::3], parts[2::3], strict=True)
        if (destination := _find_address(_DESTINATION, details)) and (endless or not _ENDLESS.search(details))
    }


def _find_address(pattern: re.Pattern[str], details: str) -> tuple[str, int] | None:
    match = pattern.search(details)
    return None if match is None else (match[1], int(match[2]))
