"""Fast path for chunked bodies, shared by the synchronous and the asynchronous parser. No I/O.

An engine's log has one chunk for each line, and hundreds arrive together. Anything unusual is left to the
caller's parser, which also reports the errors.
"""

from functools import lru_cache

_MAX_SIZE_LINE_BYTES = 17
"""15 hexadecimal digits and CRLF."""


def join_complete_chunks(data: bytes | bytearray) -> tuple[bytes, int]:
    """Return the payload of the complete chunks that `data` starts with, and the offset after them."""
    chunks, offset = [], 0
    while (start := data.find(b"\r\n", offset, offset + _MAX_SIZE_LINE_BYTES) + 2) > 1:
        end = start + _parse_chunk_size(bytes(data[offset : start - 2]))
        if end == start or not data.startswith(b"\r\n", end):
            break
        chunks.append(data[start:end])
        offset = end + 2
    return b"".join(chunks), offset


@lru_cache(maxsize=1024)
def _parse_chunk_size(line: bytes) -> int:
    """Return the chunk size, or 0 for the last chunk and for any line that is not a bare size."""
    return 0 if not line or line.strip(b"0123456789abcdefABCDEF") else int(line, 16)
