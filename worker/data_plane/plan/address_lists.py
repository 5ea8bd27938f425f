"""Looks up an address in a firewall's list, in a time that doesn't depend on the list's size. No I/O.

The tools print addresses and prefixes in one canonical form. A lookup therefore tries each spelling that
would contain the address, and a blocklist's elements are never parsed.
"""

import re
import socket
from bisect import bisect_right
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import ip_address
from itertools import accumulate

STRANGER = "stranger"
"""The address of a client that no rule names. A ban doesn't affect it, but an allowlist does."""
_SPECIFIC = re.compile(r"(?:\d+\.[\d.]+|[\da-f]*:[\da-f:.]*)(?:/(?:[3-9]|\d\d+))?")
_BROAD_SUFFIXES = ("/0", "/1", "/2")
_BROAD_SIZE = 1 << 30
"""A quarter of all IPv4 addresses. The largest prefix in lists of reserved addresses is half as large."""


def is_specific(value: str) -> bool:
    """Return True for an address, or a prefix that leaves out most of the internet."""
    return _SPECIFIC.fullmatch(value) is not None


@lru_cache(maxsize=1024)
def list_spellings(address: str) -> tuple[str, ...]:
    """Return the address and every prefix that contains it."""
    if address == STRANGER:
        return ()
    parsed = ip_address(address)
    number, bits = int(parsed), parsed.max_prefixlen
    prefixes = (f"{type(parsed)(number >> rest << rest)}/{bits - rest}" for rest in range(bits + 1))
    return (str(parsed), *prefixes)


def _to_number(address: str) -> int:
    return int.from_bytes(socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address))


class AddressList:
    """Addresses, prefixes, ranges, and `@name` for an ipset, whose elements are unknown."""

    def __init__(self, values: Iterable[str]) -> None:
        self._values = frozenset(values)
        self._is_complete = self._is_specific = True
        ranges = []
        for value in self._values:
            if is_specific(value):
                continue
            if value.endswith(_BROAD_SUFFIXES):
                self._is_specific = False
                continue
            try:
                first, last = map(_to_number, value.split("-"))
            except OSError, ValueError:
                self._is_complete = False
                self._is_specific &= value.startswith("@")
            else:
                ranges.append((first, last))
                self._is_specific &= last - first < _BROAD_SIZE
        ranges.sort()
        self._starts = [first for first, _ in ranges]
        self._ends = list(accumulate((last for _, last in ranges), max))

    def match(self, address: str) -> bool | None:
        """Return whether the list contains the address, or None if that is unknown."""
        if address == STRANGER:
            return False if self._is_specific else None
        if not self._values.isdisjoint(list_spellings(address)):
            return True
        number = _to_number(address)
        position = bisect_right(self._starts, number)
        if position and number <= self._ends[position - 1]:
            return True
        return False if self._is_complete else None
