"""Persistent maps that hold 100,000 objects without a full copy on each change.

This is the only module that imports the `immutables` library.

A `Map` is immutable and shares structure with its previous version. A change set edits a draft of each map
that it touches, and finishes each draft once. The drafts of a rejected change set are discarded.
"""

from collections.abc import Iterator, Mapping, ValuesView

from immutables import Map, MapMutation

__all__ = [
    "EMPTY",
    "ClaimsDraft",
    "CountsDraft",
    "FirstClaimView",
    "GroupsDraft",
    "IndexView",
    "Map",
    "TableDraft",
]


EMPTY: Map[str, bool] = Map()


# -- index views ---------------------------------------------------------------------------------------------
class IndexView[V](Mapping[str, V]):
    """Read-only view of the table objects selected by an index.

    The index holds only IDs, so updating an object modifies the table but not the index.
    """

    __slots__ = ("_ids", "_objects")

    def __init__(self, ids: Map[str, bool], objects: Map[str, V]) -> None:
        self._ids = ids
        self._objects = objects

    def __getitem__(self, key: str) -> V:
        # The table also contains objects outside this view.
        if key not in self._ids:
            raise KeyError(key)
        return self._objects[key]

    def __contains__(self, key: object) -> bool:
        return key in self._ids

    def __iter__(self) -> Iterator[str]:
        return iter(self._ids)

    def __len__(self) -> int:
        return len(self._ids)

    def values(self) -> _IndexValuesView[V]:
        return _IndexValuesView(self)

    def iter_values(self) -> Iterator[V]:
        """Iterate over the objects without a membership check for each ID."""
        return map(self._objects.__getitem__, self._ids)

    def __repr__(self) -> str:
        return f"Selected({dict(self)!r})"


class _IndexValuesView[V](ValuesView[V]):
    """Values view without per-key membership checks, because reconcile passes read thousands of objects."""

    _mapping: IndexView[V]

    def __iter__(self) -> Iterator[V]:
        return self._mapping.iter_values()


# -- drafts --------------------------------------------------------------------------------------------------
class TableDraft[K, V]:
    """Copy-on-write map draft. It is opened on first write, so unmodified maps cost nothing."""

    __slots__ = ("_base", "_mutation")

    def __init__(self, base: Map[K, V]) -> None:
        self._base = base
        self._mutation: MapMutation[K, V] | None = None

    def get(self, key: K) -> V | None:
        if self._mutation is None:
            return self._base.get(key)
        return self._mutation.get(key)

    def set(self, key: K, value: V) -> None:
        if self._mutation is None:
            self._mutation = self._base.mutate()
        self._mutation[key] = value

    def discard(self, key: K) -> None:
        """Remove the key if present."""
        if self._mutation is None:
            # Do not open a mutation for a missing key, because that would allocate a new map.
            if key not in self._base:
                return
            self._mutation = self._base.mutate()
        self._mutation.pop(key, None)

    def finish(self) -> Map[K, V]:
        """Return the updated map, or the original object if nothing was written."""
        return self._base if self._mutation is None else self._mutation.finish()


class GroupsDraft[K, I, V]:
    """Draft of a map of maps.

    Empty groups are removed, so that maps with the same content compare equal.
    """

    __slots__ = ("_base", "_mutations")

    def __init__(self, base: Map[K, Map[I, V]]) -> None:
        self._base = base
        self._mutations: dict[K, MapMutation[I, V]] = {}

    def _open_group(self, key: K) -> MapMutation[I, V]:
        mutation = self._mutations.get(key)
        if mutation is None:
            group = self._base.get(key)
            mutation = Map[I, V]().mutate() if group is None else group.mutate()
            self._mutations[key] = mutation
        return mutation

    def get(self, key: K, member: I) -> V | None:
        mutation = self._mutations.get(key)
        if mutation is not None:
            return mutation.get(member)
        group = self._base.get(key)
        return None if group is None else group.get(member)

    def members(self, key: K) -> list[I]:
        if (mutation := self._mutations.get(key)) is None:
            return [*self._base.get(key, ())]
        group = mutation.finish()
        self._mutations[key] = group.mutate()
        return [*group]

    def has(self, key: K) -> bool:
        """Return True if the group is not empty."""
        mutation = self._mutations.get(key)
        return key in self._base if mutation is None else bool(mutation)

    def set(self, key: K, member: I, value: V) -> None:
        self._open_group(key)[member] = value

    def discard(self, key: K, member: I) -> None:
        self._open_group(key).pop(member, None)

    def finish(self) -> Map[K, Map[I, V]]:
        """Return the updated map, omitting empty groups."""
        if not self._mutations:
            return self._base
        draft = self._base.mutate()
        for key, group in self._mutations.items():
            finished = group.finish()
            if finished:
                draft[key] = finished
            else:
                draft.pop(key, None)
        return draft.finish()


class CountsDraft[K, I]:
    """Draft of grouped reference counts. A member stays in its group while its count is positive."""

    __slots__ = ("_groups",)

    def __init__(self, base: Map[K, Map[I, int]]) -> None:
        self._groups: GroupsDraft[K, I, int] = GroupsDraft(base)

    def increment(self, key: K, member: I) -> None:
        self._groups.set(key, member, (self._groups.get(key, member) or 0) + 1)

    def decrement(self, key: K, member: I) -> None:
        """Decrement a member's count. Unknown members are ignored."""
        remaining = (self._groups.get(key, member) or 0) - 1
        if remaining > 0:
            self._groups.set(key, member, remaining)
        else:
            self._groups.discard(key, member)

    def finish(self) -> Map[K, Map[I, int]]:
        return self._groups.finish()


class ClaimsDraft[K]:
    """Draft of a map from a key, such as a port, to the sorted IDs of its claimants."""

    __slots__ = ("_table",)

    def __init__(self, base: Map[K, tuple[str, ...]]) -> None:
        self._table: TableDraft[K, tuple[str, ...]] = TableDraft(base)

    def get(self, key: K) -> tuple[str, ...]:
        return self._table.get(key) or ()

    def add(self, key: K, owner: str) -> None:
        owners = self.get(key)
        if owner not in owners:
            self._table.set(key, tuple(sorted((*owners, owner))))

    def remove(self, key: K, owner: str) -> None:
        remaining = tuple(other for other in self.get(key) if other != owner)
        if remaining:
            self._table.set(key, remaining)
        else:
            self._table.discard(key)

    def finish(self) -> Map[K, tuple[str, ...]]:
        return self._table.finish()


class FirstClaimView[K](Mapping[K, str]):
    """Read-only view of each key's first claimant, for planners that need only one."""

    __slots__ = ("_claims",)

    def __init__(self, claims: Map[K, tuple[str, ...]]) -> None:
        self._claims = claims

    def __getitem__(self, key: K) -> str:
        return self._claims[key][0]

    def __contains__(self, key: object) -> bool:
        return key in self._claims

    def __iter__(self) -> Iterator[K]:
        return iter(self._claims)

    def __len__(self) -> int:
        return len(self._claims)
