"""Questions for hardware addresses, answered on the spot: nothing of them goes to another node."""

import struct

from hypothesis import given
from hypothesis import strategies as st

from worker.data_plane.crypt.frames import (
    VNET_HEADER_SIZE,
    build_arp_reply,
    destination_mac,
    is_multicast,
    parse_arp_target,
)

ASKER, ASKER_MAC = bytes((10, 0, 0, 2)), bytes.fromhex("02420a000002")
ASKED, ASKED_MAC = bytes((10, 0, 0, 3)), bytes.fromhex("02420a000003")
EVERYBODY = b"\xff" * 6


def question(*, asked: bytes = ASKED, asker: bytes = ASKER, operation: int = 1) -> bytes:
    arp = struct.pack("!HHBBH", 1, 0x0800, 6, 4, operation) + ASKER_MAC + asker + bytes(6) + asked
    return bytes(VNET_HEADER_SIZE) + EVERYBODY + ASKER_MAC + b"\x08\x06" + arp


def test_a_question_is_recognised_and_its_answer_is_one() -> None:
    assert parse_arp_target(memoryview(question())) == ASKED
    answer = build_arp_reply(memoryview(question()), ASKED_MAC)
    assert destination_mac(memoryview(answer)) == ASKER_MAC
    assert (
        answer[VNET_HEADER_SIZE + 6 :]
        == ASKED_MAC
        + b"\x08\x06"
        + struct.pack("!HHBBH", 1, 0x0800, 6, 4, 2)
        + ASKED_MAC
        + ASKED
        + ASKER_MAC
        + ASKER
    )


def test_what_is_no_question_for_an_address_is_none() -> None:
    announcement = question(asked=ASKER)
    for frame in (
        announcement,
        question(operation=2),
        question()[:-1],
        question()[:20],
        question().replace(b"\x08\x06", b"\x86\xdd"),
    ):
        assert parse_arp_target(memoryview(frame)) == b""


def test_who_a_frame_is_for() -> None:
    assert destination_mac(memoryview(question())) == EVERYBODY
    assert is_multicast(EVERYBODY)
    assert is_multicast(bytes.fromhex("333300000001"))
    assert not is_multicast(ASKED_MAC)


@given(st.binary(max_size=80))
def test_no_frame_is_too_odd_to_look_at(frame: bytes) -> None:
    assert parse_arp_target(memoryview(frame)) in (b"", frame[VNET_HEADER_SIZE + 38 : VNET_HEADER_SIZE + 42])
