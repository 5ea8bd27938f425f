"""Integrity check of a raw LMDB file: both meta pages, both B-trees and the free list.

LMDB does not validate its pages, and would overwrite live data if the free list were corrupted. Every page
must therefore be either in use or free.

Assumes the 64-bit LMDB 0.9 format. A page header holds the page number (8 bytes), padding (2), flags (2), and
either the free space bounds (2 + 2) or the overflow page count (4).
"""

import mmap
import struct
from collections.abc import Iterator
from pathlib import Path

from shoal_common.system.raft_storage import StorageCorrupted

_META = struct.Struct("<16xII16x48s48sQQ")
"""magic, version, (address, map size), free tree, main tree, last page, transaction"""
_TREE = struct.Struct("<IHHQQQQQ")
"""page size or padding, flags, depth, branches, leaves, overflows, entries, root"""
_PAGE = struct.Struct("<QHHHH")
_NODE = struct.Struct("<HHHH")
"""low and high halves of the data size or page number, flags, key size"""
_U32 = struct.Struct("<I")
_U64 = struct.Struct("<Q")
_MAGIC, _VERSION = 0xBEEFC0DE, 1
_BRANCH, _LEAF, _OVERFLOW, _BIG = 0x01, 0x02, 0x04, 0x01
_NO_PAGE = 0xFFFF_FFFF_FFFF_FFFF
"""Root page number of an empty tree."""
_PAGE_HEADER_SIZE = 16


class _DataFile:
    """A memory-mapped LMDB file and the set of pages visited so far."""

    def __init__(self, path: Path, content: mmap.mmap) -> None:
        self.path = path
        self.content = content
        self.page_size = _U32.unpack_from(content, _PAGE_HEADER_SIZE + 24)[0] if len(content) >= 256 else 0
        if self.page_size not in (4096, 8192, 16384, 32768, 65536) or len(content) < 2 * self.page_size:
            raise self.make_corruption_error("invalid or truncated header")
        self.used_pages: set[int] = {0, 1}  # the meta pages

    def make_corruption_error(self, reason: str) -> StorageCorrupted:
        return StorageCorrupted(self.path, reason)

    def visit_page(self, page_number: int, last_page: int) -> tuple[int, int, int]:
        """Mark a page as used, and return its offset, its flags and the end of its node pointer array."""
        if not 2 <= page_number <= last_page or page_number in self.used_pages:
            raise self.make_corruption_error(f"invalid reference to page {page_number}")
        self.used_pages.add(page_number)
        offset = page_number * self.page_size
        stored_number, _, flags, lower, _ = _PAGE.unpack_from(self.content, offset)
        if stored_number != page_number:
            raise self.make_corruption_error(f"page {page_number} has mismatched page number {stored_number}")
        return offset, flags, lower


def check_pages(path: Path) -> None:
    """Raise `StorageCorrupted` unless LMDB can safely read and write the file."""
    with (path / "log" / "data.mdb").open("rb") as file:
        try:
            content = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        except ValueError as error:
            raise StorageCorrupted(path, "the log file is empty") from error
    with content:
        _check_file(_DataFile(path, content))


def _check_file(file: _DataFile) -> None:
    """Walk both trees of the latest transaction and check the used pages against the free list."""
    free_tree, main_tree, last_page = _read_latest_meta(file)
    if len(file.content) < (last_page + 1) * file.page_size:
        raise file.make_corruption_error(
            f"truncated file: expected at least {(last_page + 1) * file.page_size} bytes, got "
            f"{len(file.content)}"
        )
    free: list[int] = []
    try:
        for _ in _walk_tree(file, main_tree, last_page):
            pass  # the walk marks pages as used
        for data in _walk_tree(file, free_tree, last_page):
            free += _parse_free_pages(file, data)
    except (struct.error, RecursionError) as error:
        raise file.make_corruption_error(f"malformed page: {error}") from error
    if (
        len(set(free)) != len(free)
        or set(free) & file.used_pages
        or len(free) + len(file.used_pages) != last_page + 1
    ):
        raise file.make_corruption_error("the free list is inconsistent with the pages in use")


def _read_latest_meta(file: _DataFile) -> tuple[bytes, bytes, int]:
    """Return the free tree, main tree and last page number of the latest transaction.

    LMDB alternates between two meta pages. Non-consecutive transaction IDs indicate a lost write, which could
    make stale state look current.
    """
    pages = [_META.unpack_from(file.content, offset) for offset in (0, file.page_size)]
    if any((page[0], page[1]) != (_MAGIC, _VERSION) for page in pages):
        raise file.make_corruption_error("missing LMDB header")
    first, second = pages[0][5], pages[1][5]
    if (first, second) != (0, 0) and (abs(first - second) != 1 or first % 2 == 1):
        raise file.make_corruption_error(
            f"meta pages have non-consecutive transaction IDs {first} and {second}"
        )
    _, _, free_tree, main_tree, last_page, _ = pages[0] if first > second else pages[1]
    return free_tree, main_tree, last_page


def _walk_tree(file: _DataFile, tree: bytes, last_page: int) -> Iterator[bytes]:
    """Yield a tree's values in key order, marking its pages as used."""
    _, _, depth, branches, leaves, overflows, entries, root = _TREE.unpack(tree)
    if root == _NO_PAGE:
        return
    used_before = len(file.used_pages)
    count = 0
    for data in _walk_page(file, root, last_page, depth):
        count += 1
        yield data
    if count != entries or len(file.used_pages) - used_before != branches + leaves + overflows:
        raise file.make_corruption_error(f"B-tree has {count} entries, expected {entries}")


def _walk_page(file: _DataFile, page_number: int, last_page: int, depth: int) -> Iterator[bytes]:
    """Yield the values of a subtree in key order. The depth check also stops cycles in corrupted pages."""
    offset, flags, lower = file.visit_page(page_number, last_page)
    if flags & 0xF not in (_BRANCH, _LEAF) or (flags & _LEAF != 0) != (depth == 1):
        raise file.make_corruption_error(f"page {page_number} has an unexpected type")
    for slot in range(offset + _PAGE_HEADER_SIZE, offset + lower, 2):
        node = offset + int.from_bytes(file.content[slot : slot + 2], "little")
        low, high, node_flags, key_size = _NODE.unpack_from(file.content, node)
        data_offset = node + _NODE.size + key_size
        if flags & _BRANCH:
            yield from _walk_page(file, low | high << 16 | node_flags << 32, last_page, depth - 1)
        elif node_flags & _BIG:
            yield _read_overflow(
                file, _U64.unpack_from(file.content, data_offset)[0], low | high << 16, last_page
            )
        else:
            if data_offset + (low | high << 16) > offset + file.page_size:
                raise file.make_corruption_error(f"data in page {page_number} exceeds the page size")
            yield file.content[data_offset : data_offset + (low | high << 16)]


def _read_overflow(file: _DataFile, page_number: int, size: int, last_page: int) -> bytes:
    """Read a value stored in overflow pages.

    The run may be longer than needed if LMDB replaced a larger value in the same transaction.
    """
    offset, flags, _ = file.visit_page(page_number, last_page)
    count = _U32.unpack_from(file.content, offset + 12)[0]
    needed = (_PAGE_HEADER_SIZE + size + file.page_size - 1) // file.page_size
    if not flags & _OVERFLOW or count < needed or page_number + count - 1 > last_page:
        raise file.make_corruption_error(
            f"page {page_number} is not the start of a {needed}-page overflow run"
        )
    run = set(range(page_number + 1, page_number + count))
    if run & file.used_pages:
        raise file.make_corruption_error(f"the overflow run at page {page_number} overlaps other pages")
    file.used_pages |= run
    return file.content[offset + _PAGE_HEADER_SIZE : offset + _PAGE_HEADER_SIZE + size]


def _parse_free_pages(file: _DataFile, data: bytes) -> Iterator[int]:
    """Yield the page numbers in a count-prefixed free list entry."""
    count = _U64.unpack_from(data)[0]
    if len(data) < 8 * (count + 1):
        raise file.make_corruption_error("truncated free list")
    for position in range(1, count + 1):
        yield _U64.unpack_from(data, 8 * position)[0]
