"""Three-way merge of a checkout into a volume that containers write to. Changes nothing itself.

The base is the record of what was uploaded. Only paths that differ from it locally are examined. Such a path
is written or deleted only if the volume still has an uploaded version. Anything else is a conflict, which
leaves the record unchanged, so it is found again until both sides are equal.
"""

from collections.abc import Collection
from dataclasses import dataclass, field
from functools import cache
from typing import Protocol

import msgspec
from msgspec.structs import replace

from cluster.api.project_files import (
    BINARY,
    HELD,
    IGNORED,
    OWNED,
    TRACKED,
    Entries,
    Entry,
    Listing,
    get_parent,
    iter_ancestors,
    sign_writable,
)

_MAX_CHECKOUTS = 4
_HASH_MARGIN = 16 * 1024 * 1024
"""A file that has outgrown its known versions by this many bytes counts as changed without being read."""


class Adoption(msgspec.Struct, frozen=True):
    """A container's version that a user downloaded. A checkout that never had it must not overwrite it."""

    replaced: bytes
    """The content that was uploaded before."""
    checkouts: tuple[str, ...] = ()


class Record(msgspec.Struct, kw_only=True):
    """What was uploaded to a volume."""

    entries: dict[bytes, Entry] = {}
    checkouts: dict[bytes, tuple[str, ...]] = {}
    """For entries that Git does not know, the latest checkouts that had them."""
    adopted: dict[bytes, Adoption] = {}
    disputed: set[bytes] = set()
    """Paths that were missing when the record began. A container may have deleted them."""
    pending: set[bytes] = set()
    """Paths that an unfinished upload may have written."""


class VolumeView(Protocol):
    def inspect(self, path: bytes, max_size: int = 0) -> Entry | None:
        """Describe a path without following links. A file above `max_size` equals no other."""

    def list_children(self, path: bytes) -> Collection[bytes]: ...

    def is_database(self, path: bytes) -> bool: ...

    def is_marked(self, entry: Entry) -> bool:
        """Return True if the volume itself shows that this version was uploaded."""

    def has_all_marks(self, directory: bytes) -> bool:
        """Return True if a missing, unmarked child of the directory was never uploaded."""

    def is_from_archive(self, path: bytes) -> bool:
        """Return True if the file's time is in whole seconds, as after `cp` or an upload by version 1.0.0."""


@dataclass
class Changes:
    record: Record
    """The record after the changes."""
    removals: list[bytes] = field(default_factory=list)
    """Children come first."""
    writes: list[Entry] = field(default_factory=list)
    """Parents come first."""
    metadata: list[Entry] = field(default_factory=list)
    """Entries that only get another owner or mode."""
    conflicts: list[bytes] = field(default_factory=list)
    kept: list[bytes] = field(default_factory=list)

    def reject(self, path: bytes, previous: Record) -> None:
        """Turn the change to a path into a conflict."""
        self.conflicts.append(path)
        self.record.entries.pop(path, None)
        if path in previous.entries:
            self.record.entries[path] = previous.entries[path]
        if path in previous.adopted:
            self.record.adopted[path] = previous.adopted[path]


def plan_seed(local: Entries, listing: Listing) -> Changes:
    """Fill a new volume. This is the only time that databases are copied."""
    entries = {path: Entry(path) for path in _list_required(listing)} | dict(local)
    record = Record(entries={path: entry for path, entry in local.items() if not entry.flags & HELD})
    _record_checkout(record, local, listing.checkout)
    return Changes(record, writes=[entries[path] for path in sorted(entries)])


def plan_merge(record: Record | None, local: Entries, listing: Listing, volume: VolumeView) -> Changes:
    """`record` is None for a volume that an older version filled, or that came from another node."""
    return _Merge(record, local, listing, volume).run()


class _Merge:
    def __init__(self, record: Record | None, local: Entries, listing: Listing, volume: VolumeView) -> None:
        self._has_record, self._old = record is not None, record or Record()
        self._local, self._listing, self._volume = local, listing, volume
        self._required = _list_required(listing)
        self._is_database = cache(volume.is_database)
        self._new = Record(
            entries={**self._old.entries},
            checkouts={**self._old.checkouts},
            disputed={*self._old.disputed},
            adopted={**self._old.adopted},
        )
        self._changes = Changes(self._new)
        self._removed, self._created = set[bytes](), set[bytes]()
        self._contested = set[bytes]()
        """Directories in which both sides changed a binary file."""
        self._owner = next((entry for entry in self._old.entries.values() if entry.flags & OWNED), None)

    def run(self) -> Changes:
        self._plan_removals()
        for path in sorted(self._local.keys() | self._required):
            entry = self._local.get(path)
            if entry is not None and entry.flags & OWNED and self._owner is not None:
                # The application keeps its access when another user deploys.
                entry = replace(entry, uid=self._owner.uid, gid=self._owner.gid)
            if path in self._required and self._volume.inspect(path) is None:
                self._create_mount_point(path, entry)
            elif entry is not None:
                self._plan_entry(entry)
        self._hold_contested()
        self._new.disputed -= self._new.entries.keys()
        _record_checkout(self._new, self._local, self._listing.checkout)
        return self._changes

    # -- paths that the checkout lacks -----------------------------------------------------------------------
    def _plan_removals(self) -> None:
        missing = sorted(self._old.entries.keys() - self._local.keys() - self._required, reverse=True)
        if not missing:
            return
        sources = {*self._listing.mount_points}
        absent = sources - self._local.keys()
        absent |= {path for path, entry in self._local.items() if entry.flags & HELD}
        # Repositories keep an empty directory with a placeholder such as .gitkeep.
        emptied = sources - {get_parent(path) for path in self._local if path and not _is_hidden(path)}
        for path in missing:
            base, above = self._old.entries[path], {*iter_ancestors(path)}
            is_lacking = (
                not above & sources or above & absent or (above & emptied and not base.flags & TRACKED)
            )
            had_it = self._listing.checkout in self._old.checkouts.get(path, ())
            if is_lacking or base.flags & HELD or self._is_in_database(path):
                if had_it:  # or the first new file in the directory would delete the others
                    others = (name for name in self._old.checkouts[path] if name != self._listing.checkout)
                    self._new.checkouts[path] = tuple(others)
            elif path not in self._old.adopted or base.flags & TRACKED:
                self._plan_removal(base, is_allowed=had_it or bool(base.flags & TRACKED))

    def _plan_removal(self, base: Entry, *, is_allowed: bool) -> None:
        path = base.path
        current = self._volume.inspect(path, base.size if is_allowed else 0)
        if current is None:
            if is_allowed:
                del self._new.entries[path]
        elif not is_allowed:
            if base.kind != "directory":
                self._changes.kept.append(path)
        elif not _has_same_content(current, base):
            self._add_conflict(base)
        elif current.kind != "directory" or self._becomes_empty(path):
            self._changes.removals.append(path)
            self._removed.add(path)
            del self._new.entries[path]

    # -- paths that the checkout has -------------------------------------------------------------------------
    def _create_mount_point(self, path: bytes, entry: Entry | None) -> None:
        if not self._has_parent(path):
            self._changes.conflicts.append(path)
        elif entry is None:
            self._write(Entry(path))
        else:
            self._write(replace(entry, size=0, content=b"") if entry.flags & HELD else entry)
            self._new.entries[path] = entry

    def _plan_entry(self, entry: Entry) -> None:
        path, base = entry.path, self._find_base(entry)
        if base is not None and sign_writable(base) == sign_writable(entry):
            self._new.entries[path] = base
            return
        if entry.flags & HELD:
            self._new.entries[path] = entry
            return
        if base is not None and base.flags & HELD:
            base = None
        is_edited = base is None or not _has_same_content(base, entry)
        max_size = max(entry.size, base.size if base else 0) + _HASH_MARGIN
        current = self._volume.inspect(path, max_size if is_edited else 0)
        if not is_edited or (current is not None and _has_same_content(current, entry)):
            if current is not None and current.kind == entry.kind and not self._is_in_database(path):
                self._plan_metadata(base, entry, current)
            if is_edited:
                self._adopt(base, entry)
        elif self._is_in_database(path) and _is_hidden(path):
            return
        elif self._is_in_database(path) or not self._can_write(base, entry, current):
            self._add_conflict(entry)
            return
        elif current is not None and current.kind == entry.kind:
            self._write(_merge_metadata(base or entry, entry, current))
        else:
            self._write(entry)
        self._new.entries[path] = entry

    def _find_base(self, entry: Entry) -> Entry | None:
        if entry.path in self._old.pending and entry.kind == "file":
            current = self._volume.inspect(entry.path, entry.size + _HASH_MARGIN)
            if current is not None and self._volume.is_marked(current):
                return current
        if entry.path in self._old.entries:
            return self._old.entries[entry.path]
        return entry if self._volume.is_marked(entry) else None

    def _can_write(self, base: Entry | None, entry: Entry, current: Entry | None) -> bool:
        path, parent = entry.path, get_parent(entry.path)
        if current is None:
            if not (self._has_record or parent in self._created or self._volume.has_all_marks(parent)):
                self._new.disputed.add(path)
            return base is None and path not in self._new.disputed and self._has_parent(path)
        is_uploaded = (base is not None and _has_same_content(base, current)) or self._volume.is_marked(
            current
        )
        if current.kind == "directory":
            return (is_uploaded or path in self._required) and self._becomes_empty(path)
        if (adoption := self._old.adopted.get(path)) is not None:
            is_newer = entry.flags & TRACKED and entry.content != adoption.replaced
            return is_uploaded and bool(is_newer or self._listing.checkout in adoption.checkouts)
        return is_uploaded

    def _adopt(self, base: Entry | None, entry: Entry) -> None:
        """Note that the checkout has caught up with a file, unless it got there from a checkout."""
        is_copied = (base is not None or not self._has_record) and self._volume.is_from_archive(entry.path)
        if entry.kind == "file" and not is_copied and not self._volume.is_marked(entry):
            self._new.adopted[entry.path] = Adoption(base.content if base else b"")

    def _plan_metadata(self, base: Entry | None, entry: Entry, current: Entry) -> None:
        if base is None and entry.path in self._required and (self._has_record or entry.owner):
            base = Entry(entry.path)  # as it was created for the mount
        merged = _merge_metadata(base or entry, entry, current)
        if (merged.mode, merged.uid, merged.gid) != (current.mode, current.uid, current.gid):
            self._changes.metadata.append(merged)

    def _hold_contested(self) -> None:
        """Leave the binary files around a binary conflict alone. They may form an unknown database."""
        changes = self._changes
        candidates = (*changes.writes, *(self._old.entries[path] for path in changes.removals))
        held = {
            entry.path
            for entry in candidates
            if entry.flags & BINARY
            and not entry.flags & TRACKED
            and entry.path not in self._required
            and not self._contested.isdisjoint(iter_ancestors(entry.path))
        }
        changes.writes = [entry for entry in changes.writes if entry.path not in held]
        changes.removals = [path for path in changes.removals if path not in held]
        for path in sorted(held):
            changes.reject(path, self._old)

    def _write(self, entry: Entry) -> None:
        self._changes.writes.append(entry)
        self._new.adopted.pop(entry.path, None)
        if entry.kind == "directory":
            self._created.add(entry.path)

    def _add_conflict(self, entry: Entry) -> None:
        self._changes.conflicts.append(entry.path)
        if entry.flags & BINARY:
            self._contested.add(get_parent(entry.path))

    def _has_parent(self, path: bytes) -> bool:
        if get_parent(path) in self._created:
            return True
        parent = self._volume.inspect(get_parent(path))
        return parent is not None and parent.kind == "directory"

    def _becomes_empty(self, path: bytes) -> bool:
        return self._removed.issuperset(self._volume.list_children(path))

    def _is_in_database(self, path: bytes) -> bool:
        return any(map(self._is_database, (path, *iter_ancestors(path))))


def _list_required(listing: Listing) -> set[bytes]:
    return {b"", *(path for point in listing.mount_points for path in (point, *iter_ancestors(point)))}


def _is_hidden(path: bytes) -> bool:
    return path.rpartition(b"/")[2].startswith(b".")


def _has_same_content(first: Entry, second: Entry) -> bool:
    return (first.kind, first.size, first.content) == (second.kind, second.size, second.content)


def _merge_metadata(base: Entry, local: Entry, current: Entry) -> Entry:
    """Return the local entry with the owner and mode that it gets. A container's chown or chmod prevails."""
    owner = local if (current.uid, current.gid) == (base.uid, base.gid) else current
    mode = local.mode if current.mode == base.mode else current.mode
    return replace(local, mode=mode, uid=owner.uid, gid=owner.gid)


def _record_checkout(record: Record, local: Entries, checkout: str) -> None:
    """Note which files the checkout has, because only then can their absence mean a deletion."""
    for path, entry in local.items():
        known = record.checkouts.get(path, ())
        if entry.flags & (TRACKED | IGNORED):
            record.checkouts.pop(path, None)
        elif checkout not in known:
            record.checkouts[path] = (*known, checkout)[-_MAX_CHECKOUTS:]
    record.checkouts = {path: names for path, names in record.checkouts.items() if path in record.entries}
    record.adopted = {path: adoption for path, adoption in record.adopted.items() if path in record.entries}
    for path, adoption in record.adopted.items():
        has_it = path in local and _has_same_content(local[path], record.entries[path])
        if has_it and checkout not in adoption.checkouts:
            record.adopted[path] = replace(
                adoption, checkouts=(*adoption.checkouts, checkout)[-_MAX_CHECKOUTS:]
            )
