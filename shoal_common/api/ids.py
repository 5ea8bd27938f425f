"""Object IDs. The manager that receives a request generates them, so that retries can be deduplicated."""

import re
from collections.abc import Callable

ID_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyz"
ID_LENGTH = 25
_PAIRS = [first + second for first in ID_ALPHABET for second in ID_ALPHABET]
_ID_PATTERN = re.compile(r"[0-9a-z]{25}\Z")

Id = str
IdGenerator = Callable[[], Id]
"""Returns a new ID. Injected into planning functions."""


def id_from_bytes(random_bytes: bytes) -> Id:
    """Encode 128 random bits as a 25-character base-36 ID, in Swarm's format."""
    number = int.from_bytes(random_bytes[:16], "big")
    pairs = []
    # Emit two digits per step to halve the number of big-integer divisions.
    for _ in range(ID_LENGTH // 2 + 1):
        number, pair = divmod(number, 36 * 36)
        pairs.append(_PAIRS[pair])
    return "".join(reversed(pairs))[1:]  # the 26th digit is always 0


def is_id(text: str) -> bool:
    return _ID_PATTERN.match(text) is not None
