"""The detach keys leave a terminal. If only some of them are typed, the program gets them."""

import pytest

from node_agent.containerd_api.detach_keys import DEFAULT_DETACH_KEYS, DetachKeyScanner, parse_detach_keys
from shoal_common.api.errors import InvalidArgument
from testkit.assertions import raises_code


def test_what_is_typed_before_the_keys_goes_through_and_nothing_after() -> None:
    keys = DetachKeyScanner()
    assert (keys.feed(b"ls\x10\x11more"), keys.pressed) == (b"ls", True)


def test_they_may_come_one_by_one() -> None:
    keys = DetachKeyScanner()
    assert (keys.feed(b"\x10"), keys.pressed) == (b"", False)
    assert (keys.feed(b"\x11"), keys.pressed) == (b"", True)


@pytest.mark.parametrize("typed", [b"\x10a", b"\x10\x10a", b"\x11\x10a", b"plain"])
def test_others_go_through_whole(typed: bytes) -> None:
    keys = DetachKeyScanner()
    assert (keys.feed(typed), keys.pressed) == (typed, False)


def test_keys_are_named_as_for_docker() -> None:
    assert [parse_detach_keys(named) for named in ("", "ctrl-p,ctrl-q", "a,b", "ctrl-@", "ctrl-]")] == [
        DEFAULT_DETACH_KEYS,
        DEFAULT_DETACH_KEYS,
        b"ab",
        b"\0",
        b"\x1d",
    ]
    for wrong in ("ctrl-", "ab", "ctrl-1", "a,,b"):
        with raises_code(InvalidArgument, "invalid_value", field="detachKeys"):
            parse_detach_keys(wrong)
