"""Entries are cut out of an archive whole, however it is cut into pieces on its way."""

import io
import tarfile

from hypothesis import given
from hypothesis import strategies as st

from shoal_common.formats.tar_filter import TAR_BLOCK_SIZE, TarFilter

LONG = "long/" + "x" * 120


def archive(entries: dict[str, bytes], *, form: int = tarfile.PAX_FORMAT) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w", format=form) as tar:
        for name, content in entries.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mtime = len(content), 1.5
            tar.addfile(entry, io.BytesIO(content))
    return out.getvalue()


def read(content: bytes) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(content)) as tar:
        return {entry.name: file.read() for entry in tar if (file := tar.extractfile(entry)) is not None}


def cut(content: bytes, sizes: list[int], parts: TarFilter) -> bytes:
    given, at = b"", 0
    for size in sizes:
        given += parts.feed(content[at : at + size])
        at += size
    return given + parts.feed(content[at:])


@given(
    sizes=st.lists(st.integers(1, 3000), max_size=20),
    contents=st.lists(st.binary(max_size=1500), min_size=1, max_size=6),
    without=st.sets(st.integers(0, 5)),
    form=st.sampled_from([tarfile.PAX_FORMAT, tarfile.GNU_FORMAT, tarfile.USTAR_FORMAT]),
)
def test_what_is_left_out_is_gone_and_the_rest_as_it_was(
    sizes: list[int], contents: list[bytes], without: set[int], form: int
) -> None:
    entries = {f"blobs/{number}": content for number, content in enumerate(contents)}
    left_out = {f"blobs/{number}" for number in without}
    whole = archive(entries, form=form)
    given = cut(whole, sizes, TarFilter(lambda name: name not in left_out))
    assert read(given) == {name: content for name, content in entries.items() if name not in left_out}
    assert given.endswith(bytes(2 * TAR_BLOCK_SIZE)), "its end is there"
    assert cut(whole, sizes, TarFilter(lambda _: True)) == whole


def test_what_says_more_of_an_entry_goes_with_it() -> None:
    whole = archive({LONG: b"1", "small": b"2", "blobs/x": b"3"})
    assert read(TarFilter(lambda name: name == "small").feed(whole)) == {"small": b"2"}
    assert read(TarFilter(lambda name: name != "small").feed(whole)) == {LONG: b"1", "blobs/x": b"3"}


def test_a_size_that_octal_digits_cannot_say_is_read_too() -> None:
    header = bytearray(archive({"big": b""}, form=tarfile.GNU_FORMAT)[:TAR_BLOCK_SIZE])
    header[124:136] = (1 << 95 | 9 << 30).to_bytes(12, "big")
    parts = TarFilter(lambda _: False)
    assert parts.feed(bytes(header) + b"x" * TAR_BLOCK_SIZE) == b"", "its content begins, and has no end yet"
