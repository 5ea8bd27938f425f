"""What is packed comes back; what anybody else sends is read or refused with one error."""

from collections.abc import Mapping
from typing import Annotated

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal_common.formats.protobuf import pack_message, unpack_message
from worker.engines.containerd.codec import MalformedMessage, Message, decode, encode

NUMBERS = st.integers(1, (1 << 29) - 1)
INTEGERS = st.integers(-(1 << 63), (1 << 63) - 1)


class Inner(Message, frozen=True, kw_only=True):
    name: Annotated[str, 1] = ""
    size: Annotated[int, 3] = 0


class Outer(Message, frozen=True, kw_only=True):
    text: Annotated[str, 1] = ""
    data: Annotated[bytes, 2] = b""
    count: Annotated[int, 15] = 0
    flag: Annotated[bool, 16] = False
    inner: Annotated[Inner | None, 5] = None
    names: Annotated[tuple[str, ...], 6] = ()
    parts: Annotated[tuple[Inner, ...], 7] = ()
    labels: Annotated[Mapping[str, str], 8] = {}
    more: Annotated[Mapping[str, Inner], 900] = {}


INNER = st.builds(Inner, name=st.text(), size=INTEGERS)
OUTER = st.builds(
    Outer,
    text=st.text(),
    data=st.binary(),
    count=INTEGERS,
    flag=st.booleans(),
    inner=st.none() | INNER,
    names=st.lists(st.text()).map(tuple),
    parts=st.lists(INNER).map(tuple),
    labels=st.dictionaries(st.text(), st.text()),
    more=st.dictionaries(st.text(), INNER),
)


@given(st.lists(st.tuples(NUMBERS, INTEGERS | st.binary())))
def test_what_is_packed_is_unpacked(fields: list[tuple[int, int | bytes]]) -> None:
    wanted: dict[int, list[int | bytes]] = {}
    for number, value in fields:
        wanted.setdefault(number, []).append(value)
    assert unpack_message(pack_message(fields)) == wanted


@given(OUTER)
def test_a_message_comes_back(message: Outer) -> None:
    assert decode(Outer, encode(message)) == message


@given(OUTER)
def test_an_older_reader_passes_over_what_it_does_not_know(message: Outer) -> None:
    class Older(Message, frozen=True, kw_only=True):
        text: Annotated[str, 1] = ""

    assert decode(Older, encode(message)) == Older(text=message.text)


@given(st.binary())
def test_anybodys_bytes_are_read_or_refused(received: bytes) -> None:
    try:
        decode(Outer, received)
    except MalformedMessage:
        return


@given(OUTER, st.data())
def test_a_message_that_was_cut_or_changed_is_read_or_refused(message: Outer, data: st.DataObject) -> None:
    whole = bytearray(encode(message) or b"\x08\x01")
    whole[data.draw(st.integers(0, len(whole) - 1))] = data.draw(st.integers(0, 255))
    try:
        decode(Outer, bytes(whole[: data.draw(st.integers(0, len(whole)))]))
    except MalformedMessage:
        return


def test_the_bytes_are_those_that_the_format_prescribes() -> None:
    assert encode(Inner(name="testing", size=150)) == b"\x0a\x07testing\x18\x96\x01"
    assert encode(Inner(size=-1)) == b"\x18" + b"\xff" * 9 + b"\x01"


@pytest.mark.parametrize(
    "received",
    [
        b"\x0a",
        b"\x0a\x05ab",
        b"\x08\xff",
        b"\x0b",
        b"\x00\x01",
        b"\x08" + b"\xff" * 11,
        b"\x09abc",
        b"\x0a\x01\xff",
        b"\x08\x01",
    ],
    ids=[
        "no length",
        "short",
        "half a number",
        "a group",
        "number 0",
        "endless number",
        "short word",
        "no text",
        "a number as text",
    ],
)
def test_what_is_refused(received: bytes) -> None:
    with pytest.raises(MalformedMessage):
        decode(Outer, received)
