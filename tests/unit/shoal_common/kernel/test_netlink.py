"""The kernel says when what it told is torn, as interfaces came or went meanwhile, and when it is not all."""

import errno
import struct
from contextlib import closing

import pytest

from shoal_common.kernel.netlink import MAX_DUMP_ATTEMPTS, Netlink, NetlinkError


class Busy(Netlink):
    """So many answers are torn."""

    def __init__(self, torn: int) -> None:
        self.torn = torn

    def _dump_once(self, kind: int, body: bytes) -> list[bytes] | None:
        self.torn -= 1
        return None if self.torn >= 0 else [body]


def test_a_torn_answer_is_asked_for_again() -> None:
    assert Busy(MAX_DUMP_ATTEMPTS - 1).dump(18, b"links") == [b"links"]
    with pytest.raises(NetlinkError):
        Busy(MAX_DUMP_ATTEMPTS).dump(18, b"links")


def test_a_listing_that_ended_with_an_error_is_no_empty_one() -> None:
    """Of sockets of a protocol that the kernel does not know, as of TCP's where its module is missing."""
    diagnosis, by_family, unknown = 4, 20, 200
    with closing(Netlink(diagnosis)) as kernel, pytest.raises(NetlinkError) as refused:
        kernel.dump(by_family, struct.pack("=BB2xI48x", 2, unknown, 0xFFF))
    assert refused.value.errno == errno.ENOENT
