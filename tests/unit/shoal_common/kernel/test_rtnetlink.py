"""Links are read from the kernel, even if the names of some are not valid text."""

import pytest

from shoal_common.kernel.netlink import Netlink, NetlinkError, pack_attribute
from shoal_common.kernel.rtnetlink import RouteLookup, list_links, lookup_route


class Told(Netlink):
    """A kernel with these links."""

    def __init__(self, *names: bytes) -> None:
        self._names = names

    def dump(self, kind: int, body: bytes) -> list[bytes]:
        return [bytes(16) + pack_attribute(3, name + b"\0") for name in self._names]


def test_a_link_whose_name_is_no_text_hides_no_other() -> None:
    assert list(list_links(Told(b"eth0", b"a\xffb", "é".encode()))) == ["eth0", "a\\xffb", "é"]


class Routed(Netlink):
    """A kernel that knows one way, or none."""

    def __init__(self, answer: str) -> None:
        self._answer = bytes.fromhex(answer)

    def query(self, kind: int, body: bytes) -> bytes:
        if not self._answer:
            raise NetlinkError(101, "question of netlink type 26")
        return self._answer


START = "02200000fe0000010002000008000f00fe000000"
FIRST = "0800040002000000080007000a010001"
NEVER = "24000c00020000000000000000000000000000000000000000000000000000000000000000000000"
EXPIRES = "24000c00020000003800000013ea00000000000000000000000000000000000000000000"


@pytest.mark.parametrize(
    ("answer", "way"),
    [
        (f"{START}080001000a010002{FIRST}0800190000000000{NEVER}", RouteLookup(device=2)),
        (
            f"{START}080001000a030001{FIRST}080005000a0100020c00080008000200140500000800190000000000{NEVER}",
            RouteLookup(device=2, mtu=1300),
        ),
        (
            f"{START}080001000a020001{FIRST}080005000a0100020c00080008000200780500000800190000000000{EXPIRES}",
            RouteLookup(device=2, learned_mtu=1400),
        ),
        ("02200000fe0000020002008008000f00fe000000080001000a0100010800040001000000080007000a010001", None),
        ("", None),
    ],
    ids=["plain", "a size of the route", "a size that a router told", "to ourselves", "none"],
)
def test_the_way_to_a_node_says_what_it_carries(answer: str, way: RouteLookup | None) -> None:
    """Recorded from Linux 6.18."""
    assert lookup_route(Routed(answer), "10.0.0.1") == way
