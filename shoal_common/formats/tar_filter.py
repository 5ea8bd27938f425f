"""Streaming filter that selects tar entries by name.

Used on `docker save` archives to omit the layers that the receiving engine already has, and to extract the
manifest at the end of the archive.
"""

import re
from collections.abc import Callable

TAR_BLOCK_SIZE = 512
_EXTENSION_TYPES = b"xLK"
"""Type flags of entries that describe the next entry: PAX records and GNU long names."""
_PAX_SIZE = re.compile(rb"\d size=(\d+)\n")
"""PAX record for a file size that does not fit in the standard header."""
_PAX_PATH = re.compile(rb"(?m)^(?>.*?\d path=)(.*)\n")


class TarFilter:
    """Incremental filter that passes through the selected entries and the end-of-archive marker."""

    def __init__(self, should_include: Callable[[str], bool]) -> None:
        self._should_include = should_include
        self._header = bytearray()
        self._extension = bytearray()
        """Buffered extension entries, which are included or omitted with the entry that they describe."""
        self._remaining = 0
        """Bytes left in the current entry's content, including padding."""
        self._sink: bytearray | None = None
        """Destination of the current entry's content, or None to discard it."""

    def feed(self, data: bytes) -> bytes:
        """Consume the next chunk of the archive and return the filtered output."""
        output, view, offset = bytearray(), memoryview(data), 0
        is_copying = self._sink is not None and self._sink is not self._extension
        if is_copying:
            # The previous output buffer was already returned, so continue the entry in the new one.
            self._sink = output
            if len(data) <= self._remaining:  # fast path for the bulk of a layer
                self._remaining -= len(data)
                return data
        while offset < len(data):
            if self._remaining:
                size = min(self._remaining, len(data) - offset)
                if self._sink is not None:
                    self._sink += view[offset : offset + size]
                self._remaining -= size
            else:
                size = min(TAR_BLOCK_SIZE - len(self._header), len(data) - offset)
                self._header += view[offset : offset + size]
                if len(self._header) == TAR_BLOCK_SIZE:
                    self._start_entry(bytes(self._header), output)
                    self._header.clear()
            offset += size
        return bytes(output)

    def _start_entry(self, header: bytes, output: bytearray) -> None:
        """Parse an entry's header and choose the destination for its content."""
        kind = header[156:157]
        pax_size = _PAX_SIZE.search(self._extension)
        size = _parse_numeric_field(header[124:136]) if pax_size is None else int(pax_size[1])
        # Round up to whole blocks.
        self._remaining = -(-size // TAR_BLOCK_SIZE) * TAR_BLOCK_SIZE
        if kind and kind in _EXTENSION_TYPES:
            self._sink = self._extension
            self._extension += header
            return
        pax_path = _PAX_PATH.search(self._extension)
        name = (pax_path[1] if pax_path else header[:100].split(b"\0", 1)[0]).decode("utf-8", "replace")
        # Zero blocks mark the end of the archive.
        self._sink = output if not name or self._should_include(name) else None
        if self._sink is not None:
            output += self._extension + header
        self._extension.clear()


def _parse_numeric_field(field: bytes) -> int:
    """Parse a numeric header field: octal, or base-256 with the high bit set for 8 GiB and above."""
    if field[0] & 0x80:
        return int.from_bytes(field, "big") & ~(0xFF << 88)
    return int(field.strip(b" \0") or b"0", 8)
