"""Immutable map with structural sharing, for cheap updates and diffs.

The items of a large map are spread over a fixed number of dicts. An update copies only the affected shards,
and a diff skips the shards that two maps share. A change therefore costs about the same with ten items as
with ten thousand. A diff against a map's direct parent compares only the keys of that update.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, compress, filterfalse
from operator import is_not
from typing import Any

_SHARD_COUNT = 64
_MAX_UNSHARDED_SIZE = 48
"""Most maps belong to a small service, and 64 dicts would multiply their memory."""


class ShardedMap[K, V](Mapping[K, V]):
    """An immutable, copy-on-write map. Iteration order is unspecified, and values must not be None."""

    __slots__ = ("parent", "shards", "size", "token", "touched")

    def __init__(self, items: Mapping[K, V] | None = None) -> None:
        self.shards: tuple[dict[K, V], ...] = _split(dict(items or ()))
        self.size = len(items or ())
        self.token = object()
        self.parent: object = None
        """The token of the map that this one was derived from. A reference would keep all ancestors alive."""
        self.touched: Collection[K] = ()
        """The keys that may differ from the parent's."""

    def with_changes(self, items: Mapping[K, V], removed: Iterable[K] = ()) -> ShardedMap[K, V]:
        """Return a copy with the `removed` keys deleted and `items` set, or this map if both are empty."""
        if not items and not removed:
            return self
        original, size = self.shards, self.size
        shards, count, touched = list(original), len(original), list(items)
        for key in removed:
            index = hash(key) % count
            if key in shards[index]:
                # The original map shares this shard, so copy it on first write.
                if shards[index] is original[index]:
                    shards[index] = original[index].copy()
                del shards[index][key]
                size -= 1
                touched.append(key)
        for key, value in items.items():
            index = hash(key) % count
            if shards[index] is original[index]:
                shards[index] = original[index].copy()
            size += key not in shards[index]
            shards[index][key] = value
        result: ShardedMap[K, V] = ShardedMap.__new__(ShardedMap)
        result.shards, result.size = _split(shards[0]) if count == 1 else tuple(shards), size
        result.token, result.parent, result.touched = object(), self.token, touched
        return result

    def __getitem__(self, key: K) -> V:
        return self.shards[hash(key) % len(self.shards)][key]

    def get(self, key: K, default: Any = None) -> Any:
        return self.shards[hash(key) % len(self.shards)].get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self.shards[hash(key) % len(self.shards)]

    def __iter__(self) -> Iterator[K]:
        return chain.from_iterable(self.shards)

    def __len__(self) -> int:
        return self.size

    def __eq__(self, other: object) -> bool:
        if type(other) is ShardedMap and len(self.shards) == len(other.shards):
            return self.size == other.size and self.shards == other.shards
        return isinstance(other, Mapping) and self.size == len(other) and to_dict(self) == to_dict(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"ShardedMap({to_dict(self)!r})"


def _split[K, V](items: dict[K, V]) -> tuple[dict[K, V], ...]:
    if len(items) <= _MAX_UNSHARDED_SIZE:
        return (items,)
    shards: tuple[dict[K, V], ...] = tuple({} for _ in range(_SHARD_COUNT))
    for key, value in items.items():
        shards[hash(key) % _SHARD_COUNT][key] = value
    return shards


EMPTY_MAP: ShardedMap[Any, Any] = ShardedMap()


def to_dict[K, V](items: Mapping[K, V]) -> dict[K, V]:
    """Return a plain copy, which msgspec can encode."""
    if type(items) is not ShardedMap:
        return dict(items)
    merged: dict[K, V] = {}
    for shard in items.shards:
        merged.update(shard)
    return merged


def diff_maps[K, V](before: Mapping[K, V], after: Mapping[K, V]) -> tuple[dict[K, V], tuple[K, ...]]:
    """Return the added or replaced items, and the removed keys. Values are compared by identity.

    Works on any mappings, with a fast path for `ShardedMap`. The scans run without Python bytecode.
    """
    if before is after:
        return {}, ()
    pairs: Iterable[tuple[Mapping[K, V], Mapping[K, V]]] = ((before, after),)
    if type(before) is ShardedMap and type(after) is ShardedMap and len(before.shards) == len(after.shards):
        if after.parent is before.token:
            return _diff_from_parent(before, after)
        pairs = compress(
            zip(before.shards, after.shards, strict=True),
            map(is_not, before.shards, after.shards, strict=False),
        )
    changed: dict[K, V] = {}
    removed: tuple[K, ...] = ()
    for old, new in pairs:
        kept = len(new)
        for key in compress(new, map(is_not, new.values(), map(old.get, new), strict=False)):
            changed[key] = new[key]
            kept -= key not in old
        if kept != len(old):
            removed += tuple(filterfalse(new.__contains__, old))
    return changed, removed


def _diff_from_parent[K, V](
    parent: ShardedMap[K, V], child: ShardedMap[K, V]
) -> tuple[dict[K, V], tuple[K, ...]]:
    changed, removed, count = {}, [], len(child.shards)
    for key in child.touched:
        index = hash(key) % count
        value = child.shards[index].get(key)
        if value is None:
            removed.append(key)
        elif value is not parent.shards[index].get(key):
            changed[key] = value
    return changed, tuple(removed)


def diff_keys[K](before: Collection[K], after: Collection[K]) -> tuple[list[K], Collection[K]]:
    """Return the added and the removed members of a collection, or keys of a map."""
    if before is after:
        return [], ()
    old, new = (keys if type(keys) is ShardedMap else dict.fromkeys(keys, 1) for keys in (before, after))
    changed, removed = diff_maps(old, new)
    return list(filterfalse(old.__contains__, changed)), removed
