"""Immutable model of an nftables table, and the commands that load or update it. No I/O.

Chains are replaced as a whole. Per-service data lives in maps, so a change to one task is one small
transaction, however many services and tasks share the table.
"""

from collections.abc import Iterator, Mapping
from itertools import zip_longest
from operator import is_
from typing import Any, Protocol

import msgspec

from shoal_common.api.values import Value
from worker.data_plane.plan.object_names import ANCHOR_TABLE, SHADOW_TABLE
from worker.data_plane.plan.shards import diff_maps, to_dict


class Chain(Value, frozen=True, kw_only=True):
    """An nftables chain."""

    hook: str = ""
    """Base chain declaration, such as `type nat hook output priority -100`. Empty for a regular chain."""
    rules: tuple[str, ...] = ()


class NftSet(Value, frozen=True, kw_only=True):
    """A named nftables set or map.

    The kernel never gets the value of a set's element. A new value adds it again, which restarts its timeout.
    """

    type: str
    elements: Mapping[str, str] = {}
    is_map: bool = False
    uses_typeof: bool = msgspec.field(default=False, name="ByExample")
    """True to declare `type` with `typeof` expressions, for keys that have no named type."""
    timeout: int = 0
    """Seconds after which the kernel removes each element, or 0."""


class ElementGroup(Protocol):
    """Set elements that are added and removed together."""

    @property
    def elements(self) -> Mapping[str, Mapping[str, str]]:
        """The elements, keyed by set name."""


class Table(Value, frozen=True, kw_only=True):
    """An nftables table with its chains and sets."""

    family: str
    name: str
    chains: Mapping[str, Chain] = {}
    sets: Mapping[str, NftSet] = msgspec.field(default={}, name="Lookups")
    groups: tuple[Mapping[Any, ElementGroup], ...] = ()
    """Additional set elements. A diff skips the groups and shards that both tables share. Groups don't share
    keys with each other or with `sets`.
    """
    draw_sizes: frozenset[int] = frozenset()
    """The pool sizes that the chains provide for. See `balancing.select_draw_sizes`."""
    ipv6: Table | None = None
    """The corresponding IPv6 table, which is updated in the same transaction."""

    @property
    def families(self) -> tuple[Table, ...]:
        """This table and its IPv6 counterpart, if any."""
        return (self,) if self.ipv6 is None else (self, self.ipv6)

    def with_groups(self, *groups: Mapping[Any, ElementGroup]) -> Table:
        """Return the table with other groups in both families, or this table if they are the same objects."""
        if len(groups) == len(self.groups) and all(map(is_, groups, self.groups, strict=False)):
            return self
        return msgspec.structs.replace(self, groups=groups, ipv6=self.ipv6 and self.ipv6.with_groups(*groups))


# -- Whole tables --------------------------------------------------------------------------------------------
def render_replacement(table: Table) -> str:
    """Return a transaction that creates or replaces the table."""
    return "".join(map(_render_family_replacement, table.families))


def _render_family_replacement(table: Table) -> str:
    table_ref = f"{table.family} {table.name}"
    return (
        "\n".join(
            (
                f"add table {table_ref}",
                f"delete table {table_ref}",
                f"table {table_ref} {{",
                *_render_body(table),
                "}",
            )
        )
        + "\n"
    )


def render_hitless_replacement(table: Table) -> tuple[str, ...]:
    """Return the transactions that replace a table without disrupting traffic.

    A packet reads rules and set elements at different times. If the table is replaced in between, the packet
    finds neither the old nor the new elements. A temporary shadow copy of the table handles such packets.
    """
    ipv6 = None
    if table.ipv6 is not None:
        ipv6 = msgspec.structs.replace(table.ipv6, name=SHADOW_TABLE)
    shadow = msgspec.structs.replace(table, name=SHADOW_TABLE, ipv6=ipv6)
    return render_replacement(shadow), render_replacement(table), render_removal(shadow)


def render_removal(table: Table) -> str:
    """Return a transaction that deletes the table if it exists."""
    names = [f"{family_table.family} {family_table.name}" for family_table in table.families]
    return "".join(f"add table {name}\ndelete table {name}\n" for name in names)


def render_anchor_table(family: str) -> str:
    """Return the definition of a permanent table with empty NAT chains.

    Removing the last NAT chain from a hook would break the connections that it translates.
    """
    chains = "".join(
        f" chain c_{hook} {{ type nat hook {hook} priority -99; policy accept; }}\n"
        for hook in ("prerouting", "output", "postrouting")
    )
    return f"table {family} {ANCHOR_TABLE} {{\n{chains}}}\n"


def _render_body(table: Table) -> Iterator[str]:
    for name, chain in table.chains.items():
        yield f" chain {name} {{"
        if chain.hook:
            yield f"  {chain.hook}; policy accept;"
        for rule in chain.rules:
            yield f"  {rule}"
        yield " }"
    for name, nft_set in table.sets.items():
        yield f" {_set_keyword(nft_set)} {name} {{ {_render_type(nft_set)};"
        elements = _render_elements(collect_elements(table, name), nft_set)
        if elements:
            yield f"  elements = {{ {elements} }}"
        yield " }"


def _set_keyword(nft_set: NftSet) -> str:
    return "map" if nft_set.is_map else "set"


def _render_type(nft_set: NftSet) -> str:
    keyword = "typeof" if nft_set.uses_typeof else "type"
    # An expired element never matches, so the kernel need not look for them every second.
    timeout = f"; timeout {nft_set.timeout}s; gc-interval 1m" if nft_set.timeout else ""
    return f"{keyword} {nft_set.type}{timeout}"


def _render_elements(elements: Mapping[str, str], nft_set: NftSet) -> str:
    return ", ".join(f"{key} : {value}" if nft_set.is_map else key for key, value in elements.items())


def collect_elements(table: Table, set_name: str) -> dict[str, str]:
    """Return all elements of one set, including those of the groups."""
    elements = dict(table.sets[set_name].elements)
    for groups in table.groups:
        for group in to_dict(groups).values():
            if set_name in group.elements:
                elements.update(to_dict(group.elements[set_name]))
    return elements


# -- Diffing -------------------------------------------------------------------------------------------------
_Elements = dict[str, dict[str, str]]
"""Elements by set name."""
_NO_ELEMENTS: Mapping[str, Any] = {}


def _collect_differences(
    before: Mapping[str, Mapping[str, str]],
    after: Mapping[str, Mapping[str, str]],
    old: _Elements,
    new: _Elements,
) -> None:
    """Add the elements that may differ to `old` and `new`."""
    changed_sets, removed_sets = diff_maps(before, after)
    for name in (*changed_sets, *removed_sets):
        old_elements = before.get(name, _NO_ELEMENTS)
        changed, removed = diff_maps(old_elements, changed_sets.get(name, _NO_ELEMENTS))
        if changed or removed:
            new.setdefault(name, {}).update(changed)
            replaced = old.setdefault(name, {})
            for key in (*removed, *changed):
                if key in old_elements:
                    replaced[key] = old_elements[key]


class ElementsChange(Value, frozen=True, kw_only=True):
    """Elements to remove from and add to one set. An element whose value changes appears in both."""

    set_name: str = msgspec.field(name="Lookup")
    removed: tuple[str, ...] = msgspec.field(default=(), name="Gone")
    added: Mapping[str, str] = msgspec.field(default={}, name="New")


def _diff_elements(before: Table, after: Table) -> Iterator[ElementsChange]:
    """Yield the element changes of each set."""
    old: _Elements = {}
    new: _Elements = {}
    if before.sets is not after.sets:
        old_sets, new_sets = (
            {name: nft_set.elements for name, nft_set in table.sets.items()} for table in (before, after)
        )
        _collect_differences(old_sets, new_sets, old, new)
    # An element can move from one group to another, so compare only after all groups are collected.
    for old_groups, new_groups in zip_longest(before.groups, after.groups, fillvalue=_NO_ELEMENTS):
        changed, removed_keys = diff_maps(old_groups, new_groups)
        for key in (*removed_keys, *changed):
            old_group, new_group = old_groups.get(key), changed.get(key)
            _collect_differences(
                _NO_ELEMENTS if old_group is None else old_group.elements,
                _NO_ELEMENTS if new_group is None else new_group.elements,
                old,
                new,
            )
    for name in filter(new.__contains__, after.sets):
        old_elements, new_elements = old[name], new[name]
        removed = tuple(key for key, value in old_elements.items() if new_elements.get(key) != value)
        added = {key: value for key, value in new_elements.items() if old_elements.get(key) != value}
        if removed and after.sets[name].timeout:
            # The deletion of an element that has expired would fail the transaction.
            yield ElementsChange(set_name=name, added=dict.fromkeys(removed, ""))
        if removed or added:
            yield ElementsChange(set_name=name, removed=removed, added=added)


def diff_elements_only(before: Table | None, after: Table) -> tuple[ElementsChange, ...] | None:
    """Return the element changes, or None if the tables also differ in chains or set types."""
    if before is None or (before.chains is not after.chains and before.chains != after.chains):
        return None
    if before.sets is not after.sets and _get_set_types(before) != _get_set_types(after):
        return None
    return tuple(_diff_elements(before, after))


def _get_set_types(table: Table) -> dict[str, str]:
    return {name: nft_set.type for name, nft_set in table.sets.items()}


# -- Incremental updates -------------------------------------------------------------------------------------
def render_update(before: Table | None, after: Table) -> str:
    """Return a transaction that updates the loaded table `before` to `after`, or "" if they are equal."""
    if before is None:
        return render_replacement(after)
    text = _render_family_update(before, after)
    if after.ipv6 is None:
        return text if before.ipv6 is None else text + render_removal(before.ipv6)
    if before.ipv6 is None:
        return text + render_anchor_table(after.ipv6.family) + _render_family_replacement(after.ipv6)
    return text + _render_family_update(before.ipv6, after.ipv6)


def _render_family_update(before: Table, after: Table) -> str:
    """Return the update commands for one address family."""
    if not _can_update_in_place(before, after):
        return _render_family_replacement(after)
    table_ref = f"{after.family} {after.name}"
    return "".join(f"{line}\n" for line in _iter_update_commands(table_ref, before, after))


def _can_update_in_place(before: Table, after: Table) -> bool:
    """Return False if hooks or set types differ, which requires replacing the table."""
    for name, nft_set in after.sets.items():
        old = before.sets.get(name)
        if old is not None and old.type != nft_set.type:
            return False
    return _get_hooks(before) == _get_hooks(after)


def _get_hooks(table: Table) -> dict[str, str]:
    return {name: chain.hook for name, chain in table.chains.items() if chain.hook}


def _iter_update_commands(table_ref: str, before: Table, after: Table) -> Iterator[str]:
    """Yield the commands of an incremental update, in dependency order.

    Maps are added before the chains that use them, and chains before the elements that jump to them. Removal
    is in reverse order. The commit is atomic, but an in-flight packet can still see an old chain and then a
    new map. Rules must therefore never reject a packet because an element is missing.
    """
    for name in after.sets.keys() - before.sets.keys():
        nft_set = after.sets[name]
        yield f"add {_set_keyword(nft_set)} {table_ref} {name} {{ {_render_type(nft_set)}; }}"

    # Create all chains before adding rules that jump to them.
    changed = [name for name, chain in after.chains.items() if before.chains.get(name) != chain]
    for name in changed:
        if name not in before.chains:
            yield f"add chain {table_ref} {name}"
    for name in changed:
        if name in before.chains:
            yield f"flush chain {table_ref} {name}"
        for rule in after.chains[name].rules:
            yield f"add rule {table_ref} {name} {rule}"

    for element_change in _diff_elements(before, after):
        # Delete first, because an existing element's value cannot be changed.
        if element_change.removed:
            yield (
                f"delete element {table_ref} {element_change.set_name} {{ "
                f"{', '.join(element_change.removed)} }}"
            )
        if element_change.added:
            yield (
                f"add element {table_ref} {element_change.set_name} {{ "
                f"{_render_elements(element_change.added, after.sets[element_change.set_name])} }}"
            )

    # Flush all unused chains before deleting any, because they may reference each other.
    unused = [name for name in before.chains if name not in after.chains]
    for name in unused:
        yield f"flush chain {table_ref} {name}"
    for name in unused:
        yield f"delete chain {table_ref} {name}"

    for name, nft_set in before.sets.items():
        if name not in after.sets:
            yield f"delete {_set_keyword(nft_set)} {table_ref} {name}"
