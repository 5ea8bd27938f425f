"""Backend selection in nftables rules, either random or by client IP hash. No I/O.

**Map keys.** A rule stores the backend index in the priority of the connection's first packet, and uses the
priority as part of the key into a backend map. Plain integer keys are not portable: nftables before 1.0.3
rejects them in a concatenation with an address; 0.9.8 and 1.1.7 store them in the wrong byte order, so
lookups miss; and a map typed by a hash expression crashes `nft list ruleset`. Priorities have a named type
that all versions handle alike. Unlike a mark, a priority does not affect routing. Only qdiscs read it, and
the kernel resets it when forwarding.

**Pools.** The backends of a VIP or a port have the indexes 0 to n-1, and the last fills the gap of one that
leaves, so a change rewrites at most two elements. A second map holds n, and dispatches to a shared chain that
draws an index below it. No rule or verdict changes with the backends: a rule would need libnftables, and for
a new verdict the kernel validates the whole table.

**Client IP affinity.** The kernel hashes the client address into one of `AFFINITY_BUCKETS` buckets. Each
bucket belongs to the backend with the highest score for it (rendezvous hashing, Thaler and Ravishankar 1998).
Scores depend only on the bucket and the backend, so all nodes agree without coordination. Removing a backend
moves only its own buckets, and a new backend takes a share from each of the others. The overall winner also
wins in any subset that contains it, so a node that chooses among its local tasks picks the task that the
ingress node chose.
"""

import hashlib
import struct
import zlib
from array import array
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from itertools import compress
from operator import ge, itemgetter

from msgspec.structs import replace

from shoal_common.api.values import Value
from worker.data_plane.plan.shards import EMPTY_MAP, ShardedMap, to_dict
from worker.data_plane.plan.tables import Chain, NftSet

INDEX_TYPE = "classid"
"""The nftables type of a backend index in a map declaration."""
INDEX_EXPR = "meta priority"
"""The expression that reads the backend index in a rule."""
_PRIORITY_BASE = 0x5348_0000
"""Lower priorities are left to applications, which set them with SO_PRIORITY."""


def set_index_expr(expression: str) -> str:
    """Return the statement that sets the backend index to `expression`, such as `numgen random mod 5`."""
    return f"{INDEX_EXPR} set {expression} offset {_PRIORITY_BASE}"


def index_key(index: int) -> str:
    """Return the map key for a backend index."""
    return str(_PRIORITY_BASE + index)


AFFINITY_BUCKETS = 512


def client_hash_expr(ip: str = "ip") -> str:
    """Return the nftables expression for the client's affinity bucket. `ip` is `ip` or `ip6`."""
    # The seed is arbitrary, but must be the same on every node.
    return f"jhash {ip} saddr mod {AFFINITY_BUCKETS} seed 0x5348"


# -- Drawing an index ----------------------------------------------------------------------------------------
DRAW_MAP = "draws"
_BY_CLIENT = 0
"""The size that stands for selection by client IP."""
_SMALL_BLOCK, _LARGE_BLOCK = 8, 64


def draw_expr(key: str, size_map: str) -> str:
    """Return the statements that set the backend index, if `size_map` has a size for `key`."""
    return f"{INDEX_EXPR} set {key} map @{size_map} {INDEX_EXPR} vmap @{DRAW_MAP}"


def select_draw_sizes(needed: Collection[int], existing: Iterable[int] = ()) -> frozenset[int]:
    """Return the pool sizes that a table provides chains for.

    Chains are created in blocks, and the `existing` ones near a needed size are kept, so that scaling and
    replacing tasks rarely needs libnftables.
    """
    sizes = set[int]()
    for size in {0, *needed}:
        block = _SMALL_BLOCK if size < 2 * _LARGE_BLOCK else _LARGE_BLOCK
        first = size - size % block
        sizes.update(range(first, first + block))
    sizes.update(
        old for old in existing if any(abs(old - size) <= _SMALL_BLOCK + size // 4 for size in needed)
    )
    return frozenset(sizes)


def build_draw_chains(sizes: Iterable[int], ip: str) -> dict[str, Chain]:
    """Build the chain that draws an index for each pool size."""
    return {
        f"r_{size}": Chain(
            rules=(
                set_index_expr(client_hash_expr(ip) if size == _BY_CLIENT else f"numgen random mod {size}"),
            )
        )
        for size in sorted(sizes)
        if size != 1
    }


def build_draw_map(sizes: Iterable[int]) -> NftSet:
    """Build the map from pool size to chain."""
    elements = {index_key(size): f"jump r_{size}" for size in sorted(sizes) if size != 1}
    return NftSet(type=f"{INDEX_TYPE} : verdict", is_map=True, elements=elements)


# -- Pools ---------------------------------------------------------------------------------------------------
class Pool(Value, frozen=True, kw_only=True):
    """The backends of a VIP or a port, as map elements. Random indexes depend on the order of the changes."""

    key: str
    """The start of each element's key, such as the VIP."""
    has_affinity: bool = False
    destinations: ShardedMap[str, str] = EMPTY_MAP
    """By backend name. With affinity, all nodes must use the same names."""
    elements: ShardedMap[str, str] = EMPTY_MAP
    """The destination of each index."""
    owners: ShardedMap[int, str] = EMPTY_MAP
    """The backend name at each index."""
    indexes: ShardedMap[str, int] = EMPTY_MAP
    """Without affinity, the inverse of `owners`."""
    scores: Sequence[int] = ()
    """With affinity and several backends, the score of each bucket's owner."""

    @property
    def size(self) -> int:
        """The argument of the chain that draws an index. Pools of one or no backends need no draw."""
        return _BY_CLIENT if self.scores else max(1, self.destinations.size)

    @property
    def first(self) -> str:
        """The destination at index 0, which exists unless the pool is empty."""
        return self.destinations[self.owners[0]] if self.owners.size else ""

    def build_size_elements(self) -> dict[str, str]:
        """Return this pool's part of the size map. See `draw_expr`."""
        return {self.key: index_key(self.size)} if self.destinations.size > 1 else {}

    def with_backends(self, changes: Mapping[str, str]) -> Pool:
        """Return the pool with these destinations by name. An empty destination removes the backend."""
        changed, removed = dict[str, str](), list[str]()
        for name, destination in changes.items():
            if destination != self.destinations.get(name, ""):
                if destination:
                    changed[name] = destination
                else:
                    removed.append(name)
        if not changed and not removed:
            return self
        destinations = self.destinations.with_changes(changed, removed)
        indexes = self.indexes
        scores: Sequence[int] = ()
        if not self.has_affinity:
            owners, indexes = self._fill_gaps(changed, removed, destinations.size)
            size = destinations.size
        elif destinations.size > 1:
            owners, scores = self._assign_buckets(
                changed if self.scores else destinations, removed, destinations
            )
            size = AFFINITY_BUCKETS
        else:
            owners, size = dict(enumerate(destinations)), destinations.size
        unused = range(size, self.owners.size)
        return replace(
            self,
            destinations=destinations,
            elements=self.elements.with_changes(
                {
                    f"{self.key} . {_PRIORITY_BASE + index}": destinations[name]
                    for index, name in owners.items()
                },
                [f"{self.key} . {_PRIORITY_BASE + index}" for index in unused],
            ),
            owners=self.owners.with_changes(owners, unused),
            indexes=indexes,
            scores=scores,
        )

    def _fill_gaps(
        self, changed: Iterable[str], removed: Sequence[str], size: int
    ) -> tuple[dict[int, str], ShardedMap[str, int]]:
        """Return the owners of the indexes that change, and the new `indexes`."""
        freed = {self.indexes[name] for name in removed}
        gaps = sorted({*freed, *range(self.indexes.size, size)}, reverse=True)
        beyond_end = [self.owners[index] for index in range(size, self.indexes.size) if index not in freed]
        placed: dict[str, int] = {}
        for name in (*beyond_end, *changed):
            if name not in placed:
                index = self.indexes.get(name, size)
                placed[name] = index if index < size else gaps.pop()
        return {index: name for name, index in placed.items()}, self.indexes.with_changes(placed, removed)

    def _assign_buckets(
        self, changed: Collection[str], removed: Collection[str], names: Collection[str]
    ) -> tuple[dict[int, str], Sequence[int]]:
        """Return the owners of the buckets that change, and the new `scores`.

        A removal rescans all n backends, but only for its own 512/n buckets.
        """
        best, current, owners = list(self.scores or (0,) * AFFINITY_BUCKETS), to_dict(self.owners), {}
        orphans = list(compress(current, map(set(removed).__contains__, current.values())))
        if orphans and self.scores:
            candidates = list(names)
            all_scores = list(map(_compute_scores, candidates))
            for bucket in orphans:
                column = map(itemgetter(bucket), all_scores)
                best[bucket], owners[bucket] = max(zip(column, candidates, strict=True))
        for name in changed:
            scores = _compute_scores(name)
            for bucket in compress(range(AFFINITY_BUCKETS), map(ge, scores, best, strict=False)):
                # Break ties by name, so that all nodes agree.
                if scores[bucket] > best[bucket] or name >= owners.get(bucket, current.get(bucket, "")):
                    best[bucket], owners[bucket] = scores[bucket], name
        return owners, array("Q", best)


def rank_backends(backends: Iterable[str], client: str) -> list[str]:
    """Return the backends in the client's order of preference, for userspace load balancing.

    Uses the same scores as the kernel rules, but a different client hash.
    """
    bucket = zlib.crc32(client.encode()) % AFFINITY_BUCKETS
    # Break ties by name, so that all nodes agree.
    return sorted(backends, key=lambda name: (_compute_scores(name)[bucket], name), reverse=True)


@lru_cache(maxsize=16384)
def _compute_scores(name: str) -> Sequence[int]:
    digest = hashlib.shake_128(name.encode()).digest(8 * AFFINITY_BUCKETS)
    return array("Q", struct.unpack(f"!{AFFINITY_BUCKETS}Q", digest))
