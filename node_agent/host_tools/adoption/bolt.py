"""Reader for the bbolt database in which dockerd stores its swarm tasks. Safe while dockerd is writing.

The file is a copy-on-write B+tree. A transaction writes new pages and then one of the two meta pages, which
points to the root. The pages under the latest meta page therefore stay valid until the next transaction.
"""

import struct
from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct

from shoal_common.api.errors import Unavailable

# bbolt writes its Go structs in native byte order.
_PAGE = struct.Struct("=QHHI")
_META = struct.Struct("=IIIIQQQQQQ")
_LEAF = struct.Struct("=IIII")
_BRANCH = struct.Struct("=IIQ")
_BUCKET = struct.Struct("=QQ")
_BRANCH_PAGE, _LEAF_PAGE = 1, 2
_MAGIC, _VERSION = 0xED0CDAED, 2
_PAGE_SIZES = tuple(1024 << power for power in range(8))
_MAX_READ_ATTEMPTS = 100
"""The file is reread until two copies match, because dockerd may be writing to it."""


class CorruptDatabaseError(ValueError):
    """The content is not a bbolt database, or is truncated."""


class _Meta(Struct, frozen=True, order=True):
    txid: int
    page_size: int
    root: int


def read_database(path: Path) -> dict[tuple[bytes, ...], bytes]:
    """Return all values, keyed by bucket path plus key. Raises Unavailable or FileNotFoundError."""
    content = path.read_bytes()
    for _ in range(_MAX_READ_ATTEMPTS):
        previous, content = content, path.read_bytes()
        if previous == content:  # no concurrent write
            break
    try:
        return dict(iter_entries(content))
    except CorruptDatabaseError as error:
        raise Unavailable(f"cannot read {path}: {error}", code="database_corrupt", path=str(path)) from error


def iter_entries(content: bytes) -> Iterator[tuple[tuple[bytes, ...], bytes]]:
    """Yield all (path, value) entries in key order. Raises CorruptDatabaseError."""
    meta = _find_latest_meta(content)
    try:
        yield from _Tree(content, meta.page_size).walk_bucket((), meta.root)
    except (struct.error, RecursionError) as error:
        raise CorruptDatabaseError(f"corrupt page: {error}") from error


def _find_latest_meta(content: bytes) -> _Meta:
    offsets = (0, *_PAGE_SIZES)  # the second meta page is at the (unknown) page size
    candidates = [meta for offset in offsets if (meta := _parse_meta(content, offset)) is not None]
    if not candidates:
        raise CorruptDatabaseError("not a bbolt database")
    # `txid` is the first field, so it determines the order.
    return max(candidates)


def _parse_meta(content: bytes, offset: int) -> _Meta | None:
    """Parse the meta page at `offset`, or return None if it is invalid."""
    start = offset + _PAGE.size
    if len(content) < start + _META.size:
        return None
    magic, version, page_size, _, root, _, _, _, txid, checksum = _META.unpack_from(content, start)
    # The checksum is the last field and covers all preceding ones.
    expected = _checksum(content[start : start + _META.size - 8])
    if (magic, version, checksum) != (_MAGIC, _VERSION, expected) or offset not in (0, page_size):
        return None
    return _Meta(txid=txid, page_size=page_size, root=root)


def _checksum(content: bytes) -> int:
    """Return the FNV-1a checksum."""
    value = 0xCBF29CE484222325
    for byte in content:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value


# -- pages ---------------------------------------------------------------------------------------------------
class _Tree:
    """Traverses the pages of a bbolt file."""

    def __init__(self, content: bytes, page_size: int) -> None:
        self._content = content
        self._page_size = page_size
        self._seen = set[int]()

    def walk_bucket(self, path: tuple[bytes, ...], root: int) -> Iterator[tuple[tuple[bytes, ...], bytes]]:
        """Yield the entries under page `root`. Raises CorruptDatabaseError if the pages form a cycle."""
        if root in self._seen:
            raise CorruptDatabaseError(f"page {root} is referenced more than once")
        self._seen.add(root)
        yield from self._walk_page(path, self._content, root * self._page_size)

    def _walk_page(
        self, path: tuple[bytes, ...], content: bytes, offset: int
    ) -> Iterator[tuple[tuple[bytes, ...], bytes]]:
        """Yield a page's entries. `content` is the whole file, or the value of an inline bucket."""
        _, page_type, count, _ = _PAGE.unpack_from(content, offset)
        element = offset + _PAGE.size
        if page_type not in (_BRANCH_PAGE, _LEAF_PAGE):
            raise CorruptDatabaseError(f"invalid page type {page_type}: expected a branch or leaf page")
        for _ in range(count):
            if page_type == _BRANCH_PAGE:
                yield from self.walk_bucket(path, _BRANCH.unpack_from(content, element)[2])
                element += _BRANCH.size
            else:
                yield from self._walk_leaf(path, content, element)
                element += _LEAF.size

    def _walk_leaf(
        self, path: tuple[bytes, ...], content: bytes, element: int
    ) -> Iterator[tuple[tuple[bytes, ...], bytes]]:
        """Yield a leaf element's value, or the entries of its nested bucket."""
        is_bucket, offset, key_size, value_size = _LEAF.unpack_from(content, element)
        # The offset is relative to the element.
        start = element + offset + key_size
        key, value = content[element + offset : start], content[start : start + value_size]
        if (len(key), len(value)) != (key_size, value_size):
            raise CorruptDatabaseError("file is truncated")
        if not is_bucket:
            yield (*path, key), value
            return
        root, _ = _BUCKET.unpack_from(value)
        if root:
            yield from self.walk_bucket((*path, key), root)
        else:  # inline bucket
            yield from self._walk_page((*path, key), value, _BUCKET.size)
