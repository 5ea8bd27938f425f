"""Computes the disk space that a layer takes once an engine has unpacked it.

The length of the tar stream is no measure of that. Engines fill the holes of sparse files, each small file
takes a whole block, and one path can create many directories. Where tar readers disagree, this one follows
Go's, because the engines use it. It keeps nothing in memory but the current entry.
"""

import posixpath
import tarfile
from collections.abc import Callable, Iterator

BLOCK_BYTES = 4096
"""The block size of common file systems."""
_MAX_EXTENDED_HEADER_BYTES = 1 << 20
_SKIP_BYTES = 1 << 20
_WITHOUT_DATA = (
    *(tarfile.LNKTYPE, tarfile.SYMTYPE, tarfile.DIRTYPE),
    *(tarfile.CHRTYPE, tarfile.BLKTYPE, tarfile.FIFOTYPE),
)
_EXTENDED = (tarfile.XHDTYPE, tarfile.XGLTYPE, tarfile.GNUTYPE_LONGNAME, tarfile.GNUTYPE_LONGLINK)

Read = Callable[[int], bytes]
"""Returns fewer bytes than requested only at the end."""


def iter_disk_sizes(read: Read) -> Iterator[int]:
    """Yield the space for each entry of a tar stream, before its data is read. Raises ValueError."""
    records: dict[bytes, bytes] = {}
    long_name, directories = b"", list[bytes]()
    while any(header := read(tarfile.BLOCKSIZE)):
        kind, size = header[156:157], _parse_number(header[124:136])
        if kind in _EXTENDED:
            if size > _MAX_EXTENDED_HEADER_BYTES:
                raise ValueError("a layer has an oversized header")
            data = read(_round_up(size, tarfile.BLOCKSIZE))[:size]
            if kind == tarfile.XHDTYPE:
                records = _parse_records(data)
            elif kind == tarfile.GNUTYPE_LONGNAME:
                long_name = data.partition(b"\0")[0]
            elif kind == tarfile.XGLTYPE:
                records, long_name = {}, b""
            continue
        name = long_name or records.get(b"path") or _parse_name(header)
        if kind == tarfile.AREGTYPE and name.endswith(b"/"):
            kind = tarfile.DIRTYPE
        size = 0 if kind in _WITHOUT_DATA else int(records.get(b"size") or size)
        if size < 0:
            raise ValueError("a layer has a file with a negative size")
        sizes = [size, *(int(records.get(key) or 0) for key in (b"GNU.sparse.size", b"GNU.sparse.realsize"))]
        if kind == tarfile.GNUTYPE_SPARSE:
            sizes.append(_parse_number(header[483:495]))
            has_more_holes = any(header[482:483])
            while has_more_holes:
                has_more_holes = any(read(tarfile.BLOCKSIZE)[504:505])
        # The previous entry's directories exist. That is exact for the sorted layers of builders.
        paths = [_split_path(path) for path in (name, records.get(b"GNU.sparse.name")) if path]
        created = sum(_count_new(path[:-1], directories) for path in paths)
        if len(paths) == 1:
            directories = paths[0] if kind == tarfile.DIRTYPE else paths[0][:-1]
        own = tarfile.BLOCKSIZE if kind == tarfile.LNKTYPE else _round_up(max(1, *sizes), BLOCK_BYTES)
        yield own + created * BLOCK_BYTES
        left = _round_up(size, tarfile.BLOCKSIZE)
        while left and (data := read(min(left, _SKIP_BYTES))):
            left -= len(data)
        records, long_name = {}, b""


def _round_up(size: int, unit: int) -> int:
    return size + -size % unit


def _split_path(path: bytes) -> list[bytes]:
    return posixpath.normpath(b"/" + path.lstrip(b"/")).split(b"/")[1:]


def _count_new(directories: list[bytes], existing: list[bytes]) -> int:
    pairs = enumerate(zip(directories, existing, strict=False))
    shared = next((depth for depth, (new, old) in pairs if new != old), len(existing))
    return max(0, len(directories) - shared)


def _parse_number(field: bytes) -> int:
    """A negative number becomes one that exceeds every limit."""
    if field[:1] >= b"\x80":
        return int.from_bytes(bytes([field[0] & 0x7F]) + field[1:])
    digits = field.strip(b" \0").partition(b"\0")[0]
    if digits and not digits.isdigit():
        raise ValueError("a layer has an invalid header")
    return int(digits or b"0", 8)


def _parse_name(header: bytes) -> bytes:
    name, prefix = header[:100].partition(b"\0")[0], header[345:500].partition(b"\0")[0]
    # GNU tar has timestamps in place of the prefix.
    is_ustar = header[257:263] == b"ustar\0"
    if prefix and not name and not is_ustar:  # engines could take it for a file or for a directory
        raise ValueError("a layer has an invalid header")
    return prefix + b"/" + name if prefix and (is_ustar or b"/" in prefix) else name


def _parse_records(data: bytes) -> dict[bytes, bytes]:
    """Parse the lines of a PAX header: LENGTH KEY=VALUE."""
    records, start = {}, 0
    while start < len(data):
        space = data.index(b" ", start)
        end = start + int(data[start:space])
        if end <= space:
            raise ValueError("a layer has an invalid header")
        key, _, value = data[space + 1 : end - 1].partition(b"=")
        records[key], start = value, end
    return records
