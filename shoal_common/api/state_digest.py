"""Order-independent digest of the cluster state.

Different digests at the same Raft index mean that the managers have diverged.

Store frames are split by size and contain sets whose order varies between managers (`manager.store.tables`).
Each entry is therefore hashed separately, and the sorted hashes are hashed again.
"""

import hashlib
from collections.abc import Iterator

import msgspec

_encoder = msgspec.msgpack.Encoder(order="sorted")


class StateDigest:
    """Incremental digest over all frames of a snapshot."""

    def __init__(self) -> None:
        self._entry_digests: list[bytes] = []

    def update(self, frame: bytes) -> None:
        """Add a frame. Raises msgspec.DecodeError if it is invalid."""
        for entry in _iter_entries(msgspec.msgpack.decode(frame, type=dict[str, object])):
            self._entry_digests.append(hashlib.sha256(_encode_canonical(entry)).digest())

    def hexdigest(self) -> str:
        return hashlib.sha256(b"".join(sorted(self._entry_digests))).hexdigest()


def _encode_canonical(entry: object) -> bytes:
    """Encode an entry independently of the order of its map keys."""
    try:
        return _encoder.encode(entry)
    except TypeError:  # msgspec sorts only string keys, and a few maps have integer keys
        return _encoder.encode(_sort_maps(entry))


def _sort_maps(value: object) -> object:
    """Recursively replace each map with a sorted list of its items."""
    match value:
        case dict():
            pairs = [(key, _sort_maps(item)) for key, item in value.items()]
            # Sort by type first, because keys of different types are not comparable.
            return sorted(pairs, key=lambda pair: (str(type(pair[0])), pair[0]))
        case list() | tuple():
            return [_sort_maps(item) for item in value]
        case _:
            return value


def _iter_entries(frame: dict[str, object]) -> Iterator[tuple[str, object]]:
    lists = {name: value for name, value in frame.items() if isinstance(value, list)}
    if not lists:
        yield "", frame
    for name, items in lists.items():
        for item in items:
            yield name, item
