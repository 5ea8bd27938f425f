"""All data in a file of bbolt is found; another file is refused."""

import struct
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Union

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node_agent.host_tools.adoption.bolt import CorruptDatabaseError, iter_entries, read_database
from shoal_common.api.errors import Unavailable

Bucket = Mapping[bytes, Union[bytes, "Bucket"]]
SIZE = 1024
KEYS = st.binary(min_size=1, max_size=40)
BUCKETS: st.SearchStrategy[Bucket] = st.recursive(
    st.dictionaries(KEYS, st.binary(max_size=3000), max_size=6),
    lambda inner: st.dictionaries(KEYS, st.one_of(st.binary(max_size=50), inner), max_size=4),
    max_leaves=12,
)


class Writer:
    """Writes each bucket as bbolt may: a small one into its place, a larger one as a tree of pages."""

    def __init__(self, *, per_leaf: int) -> None:
        self.pages = bytearray(4 * SIZE)
        self._per_leaf = per_leaf

    def file(self, root: Bucket, *, change: int = 2) -> bytes:
        number = self.tree(root)
        for at, one in ((0, change), (SIZE, change - 1)):
            meta = struct.pack(
                "=IIIIQQQQQ", 0xED0CDAED, 2, SIZE, 0, number if one == change else 3, 0, 2, 0, one
            )
            checksum = 0xCBF29CE484222325
            for byte in meta:
                checksum = (checksum ^ byte) * 0x100000001B3 % 2**64
            page = struct.pack("=QHHI", at // SIZE, 4, 0, 0) + meta + struct.pack("=Q", checksum)
            self.pages[at : at + len(page)] = page
        return bytes(self.pages)

    def tree(self, bucket: Bucket) -> int:
        """The number of its root page."""
        items = sorted(bucket.items())
        leaves = [items[at : at + self._per_leaf] for at in range(0, len(items), self._per_leaf)] or [[]]
        numbers = [self.add(self.leaf(dict(leaf))) for leaf in leaves]
        if len(numbers) == 1:
            return numbers[0]
        head = struct.pack("=QHHI", 0, 1, len(numbers), 0)
        return self.add(head + b"".join(struct.pack("=IIQ", 0, 0, number) for number in numbers))

    def leaf(self, bucket: Bucket) -> bytes:
        elements, content = b"", b""
        for key, value in sorted(bucket.items()):
            stored = value if isinstance(value, bytes) else self.inner(value)
            offset = 16 * (len(bucket) - len(elements) // 16) + len(content)
            elements += struct.pack("=IIII", not isinstance(value, bytes), offset, len(key), len(stored))
            content += key + stored
        return struct.pack("=QHHI", 0, 2, len(bucket), 0) + elements + content

    def inner(self, bucket: Bucket) -> bytes:
        if len(bucket) <= 1 and all(isinstance(value, bytes) for value in bucket.values()):
            return struct.pack("=QQ", 0, 0) + self.leaf(bucket)
        return struct.pack("=QQ", self.tree(bucket), 0)

    def add(self, page: bytes) -> int:
        number = len(self.pages) // SIZE
        self.pages += page + bytes(-len(page) % SIZE)
        return number


def flat(bucket: Bucket, path: tuple[bytes, ...] = ()) -> Iterator[tuple[tuple[bytes, ...], bytes]]:
    for key, value in sorted(bucket.items()):
        if isinstance(value, bytes):
            yield (*path, key), value
        else:
            yield from flat(value, (*path, key))


@given(BUCKETS, st.integers(1, 4))
def test_every_entry_is_found_in_its_place(content: Bucket, per_leaf: int) -> None:
    assert list(iter_entries(Writer(per_leaf=per_leaf).file(content))) == list(flat(content))


@given(BUCKETS, st.integers(1, 4), st.data())
def test_a_damaged_file_says_so_or_reads(content: Bucket, per_leaf: int, data: st.DataObject) -> None:
    """It never takes for ever, and fails in one way alone."""
    file = bytearray(Writer(per_leaf=per_leaf).file(content))
    for _ in range(data.draw(st.integers(1, 5))):
        file[data.draw(st.integers(0, len(file) - 1))] = data.draw(st.integers(0, 255))
    with suppress(CorruptDatabaseError):
        list(iter_entries(bytes(file[: data.draw(st.integers(0, len(file)))])))


def test_a_file_of_something_else_is_named(tmp_path: Path) -> None:
    (tmp_path / "tasks.db").write_bytes(b"SQLite format 3\0" * 400)
    with pytest.raises(Unavailable, match=r"tasks.db: .*bbolt"):
        read_database(tmp_path / "tasks.db")
