"""Three-way merge of a checkout, or of an earlier version, into a volume that containers write to.

Invariant: a path is replaced or deleted only while the volume has a version of it that Shoal uploaded, unless
the user names it.

The base is the record of what was uploaded, and only the selected paths that differ from it are examined. If
a container has changed such a path, it is a conflict. A conflict leaves the record unchanged, so it is found
again until both sides are equal. Beyond that, a file's relation to Git decides who may change it:

    tracked     any checkout replaces and deletes it, and a rollback restores it
    untracked   the same, but only a checkout that had the file deletes it
    ignored     another checkout than its uploader needs a confirmation. It is never deleted or rolled back

This module changes nothing itself.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cache
from typing import Protocol

import msgspec
from msgspec.structs import replace

from shoal_common.api.stacks.project_files import (
    BINARY,
    GROUP_CHOSEN,
    HELD,
    IGNORED,
    MAX_HISTORY_BYTES,
    MAX_TREE_BYTES,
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
_GIT_MODES = (0o644, 0o755)
"""The modes of a tracked path that nobody has changed with chmod. The client has undone its umask."""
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
    """Paths that were missing or different when the record began. A container may have changed them."""
    pending: set[bytes] = set()
    """Paths that an unfinished upload may have written."""
    uploaders: dict[bytes, str] = {}
    """The checkouts that uploaded the ignored files, and the tracked ones that have a special mode."""
    reported: set[bytes] = set()
    """Untracked files that a checkout has been told it lacks."""
    is_recovered: bool = False
    """True if the record was lost, and lists only the files that were found in the volume."""


class VolumeView(Protocol):
    def inspect(self, path: bytes, max_size: int = 0) -> Entry | None:
        """Describe a path without following links. A file above `max_size` equals no other."""

    def list_children(self, path: bytes) -> Collection[bytes]: ...

    def is_database(self, path: bytes) -> bool: ...

    def is_marked(self, entry: Entry) -> bool:
        """Return True if the volume itself shows that this version was uploaded."""

    def is_incomplete(self, path: bytes) -> bool:
        """Return True if an upload was interrupted while it changed the file in place."""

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
    protected: list[bytes] = field(default_factory=list)
    archived: list[Entry] = field(default_factory=list)
    """The replaced and deleted files that a rollback needs, as the volume has them."""
    irreversible: list[bytes] = field(default_factory=list)
    """The others, which exceed the history's limit."""

    @property
    def is_visible(self) -> bool:
        return bool(self.removals or self.writes or self.metadata)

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
    """`record` is None for a volume that version 1.0.0 filled."""
    changes = _Merge(record, local, listing, volume).run()
    lost = {*changes.irreversible}.intersection(changes.removals)
    if record is None or listing.is_confirmed or all(record.entries[path].flags & TRACKED for path in lost):
        return changes
    # Neither Git nor a rollback could bring these files back.
    uploaded = record.entries.keys() & changes.removals
    untracked = [path for path in sorted(uploaded) if not record.entries[path].flags & TRACKED]
    changes = _Merge(record, local, replace(listing, excluded=(*listing.excluded, *untracked)), volume).run()
    changes.protected += (path for path in untracked if record.entries[path].kind != "directory")
    return changes


def plan_rollback(
    record: Record | None, target: Record, mount_points: tuple[bytes, ...], volume: VolumeView
) -> Changes:
    """Restore the files of an earlier record, except those that either record calls ignored or a database."""
    now = record.entries if record else {}
    local = {
        path: entry
        for path, entry in target.entries.items()
        if entry.is_revisioned and (entry.kind == "directory" or now.get(path, entry).is_revisioned)
    }
    listing = Listing(mount_points=mount_points, selected=(b"",))
    changes = _Merge(record, local, listing, volume, target).run()
    # A large file that a later revision added may be data by now, and nothing could bring it back.
    lost = [path for path in changes.irreversible if path not in local and not now[path].flags & TRACKED]
    if lost:
        changes = _Merge(record, local, replace(listing, excluded=tuple(lost)), volume, target).run()
    return changes


def recover_record(files: Iterable[tuple[Entry, str]], volume: VolumeView) -> Record:
    """Return a record of the uploaded files that a volume has, given each one's checkout."""
    record = Record(is_recovered=True)
    for entry, checkout in files:
        record.entries[entry.path] = entry
        if checkout and entry.flags & (IGNORED | TRACKED):
            record.uploaders[entry.path] = checkout
        elif checkout:
            record.checkouts[entry.path] = (checkout,)
        for path in iter_ancestors(entry.path):
            if parent := record.entries.get(path) or volume.inspect(path):
                record.entries[path] = replace(parent, flags=parent.flags | entry.flags & TRACKED)
    return record


class _Merge:
    def __init__(
        self,
        record: Record | None,
        local: Entries,
        listing: Listing,
        volume: VolumeView,
        target: Record | None = None,
    ) -> None:
        """`target` is the record that a rollback restores."""
        self._old, self._target = record or Record(), target
        self._has_record = record is not None and not record.is_recovered
        self._local, self._listing, self._volume = local, listing, volume
        self._required, self._is_selected = _list_required(listing), listing.build_filter()
        self._is_database = cache(volume.is_database)
        self._new = Record(
            entries={**self._old.entries},
            checkouts={**self._old.checkouts, **(target.checkouts if target else {})},
            disputed={*self._old.disputed},
            adopted={**self._old.adopted},
            uploaders={**(target.uploaders if target else {}), **self._old.uploaders},
            reported={*self._old.reported},
        )
        self._changes = Changes(self._new)
        self._removed, self._created = set[bytes](), set[bytes]()
        self._replaced: dict[bytes, Entry] = {}
        self._discarded: dict[bytes, Entry | None] = {}
        self._owners: dict[bytes, Entry | None] = {}
        """For each directory with new entries, itself if a container has changed its owner."""
        self._contested = set[bytes]()
        """Directories in which both sides changed a binary file."""
        owned = (entry for entry in self._old.entries.values() if entry.flags & OWNED)
        self._owner = min(owned, key=lambda entry: entry.flags & GROUP_CHOSEN, default=None)

    def run(self) -> Changes:
        for path in filter(self._is_selected, self._list_overwritten()):
            self._discard(path)
        self._plan_removals()
        for path in sorted(self._local.keys() | self._required):
            entry, is_selected = self._local.get(path), self._is_selected(path)
            if entry is not None and entry.flags & OWNED and self._owner is not None:
                # The application keeps its access when another user deploys.
                gid = entry.gid if entry.flags & GROUP_CHOSEN else self._owner.gid
                entry = replace(entry, uid=self._owner.uid, gid=gid)
            if path in self._required and self._volume.inspect(path) is None:
                if is_selected or entry or any(map(self._is_selected, self._list_mount_points(path))):
                    self._create_mount_point(path, entry)
            elif entry is not None and is_selected:
                self._plan_entry(entry)
        self._hold_contested()
        self._plan_archive()
        self._forget_replaced_uploaders()
        if not self._has_record:
            self._new.disputed.update(self._changes.conflicts)
        self._new.disputed -= self._new.entries.keys()
        selected = {path: entry for path, entry in self._local.items() if self._is_selected(path)}
        _record_checkout(self._new, {} if self._target else selected, self._listing.checkout)
        return self._changes

    def _forget_replaced_uploaders(self) -> None:
        """An ignored file can get new content without a write, if an interrupted delivery has written it."""
        for path in self._new.uploaders.keys() & self._old.entries.keys() & self._new.entries.keys():
            entry = self._new.entries[path]
            if entry.flags & IGNORED and not entry.has_same_content(self._old.entries[path]):
                del self._new.uploaders[path]

    def _list_overwritten(self) -> list[bytes]:
        """Return the named paths, the checkout's files in them, and the deleted directories above them."""
        named = {*self._listing.overwritten}
        inner = (
            {path for path in self._local if not named.isdisjoint(iter_ancestors(path))} if named else set()
        )
        above = {parent for path in named for parent in iter_ancestors(path)}
        return sorted(named | inner | {path for path in above if self._volume.inspect(path) is None})

    def _discard(self, path: bytes) -> None:
        """Treat what the volume has at a path as uploaded. A directory in the way is deleted completely."""
        entry = self._local.get(path)
        if path in self._removed or self._is_in_database(path) or (entry and entry.flags & HELD):
            return
        if entry is None and path not in self._old.entries:
            return  # Shoal never uploaded it, so it is data
        current = self._volume.inspect(path, MAX_TREE_BYTES)
        self._discarded[path] = current
        if current is None or (entry is not None and entry.kind == current.kind):
            return
        doomed = [path] * (entry is None and path not in self._required)
        pending = [*self._volume.list_children(path)] if current.kind == "directory" else []
        while pending:
            doomed.append(child := pending.pop())
            if (found := self._volume.inspect(child)) is not None and found.kind == "directory":
                pending += self._volume.list_children(child)
        for child in sorted(doomed, reverse=True):
            self._changes.removals.append(child)
            self._removed.add(child)
            self._new.entries.pop(child, None)

    def _list_mount_points(self, directory: bytes) -> list[bytes]:
        return [point for point in self._listing.mount_points if directory in iter_ancestors(point)]

    # -- paths that the checkout lacks -----------------------------------------------------------------------
    def _plan_removals(self) -> None:
        present = (
            (self._target.entries if self._target else self._local).keys() | self._required | self._removed
        )
        missing = sorted(filter(self._is_selected, self._old.entries.keys() - present), reverse=True)
        if not missing:
            return
        sources = {*filter(self._is_selected, self._listing.mount_points)}
        absent = sources - self._local.keys()
        held = {path for path, entry in self._local.items() if entry.flags & HELD}
        is_in_repository = self._local.get(b"", Entry(b"")).flags & TRACKED
        # Repositories keep an empty directory with a placeholder such as .gitkeep.
        emptied = sources - {get_parent(path) for path in self._local if path and not _is_hidden(path)}
        for path in missing:
            base, above = self._old.entries[path], {*iter_ancestors(path)}
            if base.flags & TRACKED:
                is_lacking = above & held or (above & absent and not is_in_repository)
            else:
                is_lacking = above & held or above & absent or above & emptied
            had_it = self._listing.checkout in self._old.checkouts.get(path, ())
            if (is_lacking and not self._target) or base.flags & HELD or self._is_in_database(path):
                if had_it:  # or the first new file in the directory would delete the others
                    others = (name for name in self._old.checkouts[path] if name != self._listing.checkout)
                    self._new.checkouts[path] = tuple(others)
            elif self._target:
                if base.is_revisioned and path not in self._old.adopted:
                    self._plan_removal(base)
            elif base.flags & TRACKED or (had_it and path not in self._old.adopted):
                self._plan_removal(base)
            elif base.kind != "directory" and path not in self._old.adopted:
                self._report_kept(base)

    def _plan_removal(self, base: Entry) -> None:
        path = base.path
        current = self._volume.inspect(path, base.size)
        if current is None:
            del self._new.entries[path]
        elif not current.has_same_content(base):
            self._add_conflict(base)
        elif current.kind != "directory" or self._becomes_empty(path):
            self._changes.removals.append(path)
            self._removed.add(path)
            self._replaced[path] = current
            del self._new.entries[path]

    def _report_kept(self, base: Entry) -> None:
        """It is normal to lack an ignored file, so only the checkout that uploaded it is told."""
        is_expected = base.flags & IGNORED and self._old.uploaders.get(base.path) != self._listing.checkout
        if not is_expected and base.path not in self._new.reported and self._volume.inspect(base.path):
            self._changes.kept.append(base.path)
            self._new.reported.add(base.path)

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
        if base is not None and not self._target:
            entry = _keep_group(base, self._inherit(base, entry))
        if base is not None and sign_writable(base) == sign_writable(entry):
            self._new.entries[path] = base
            return
        if entry.flags & HELD:
            self._new.entries[path] = entry
            return
        if base is not None and base.flags & HELD:
            base = None
        is_edited = base is None or not base.has_same_content(entry)
        max_size = max(entry.size, base.size if base else 0) + _HASH_MARGIN
        current = self._volume.inspect(path, max_size if is_edited else 0)
        if not is_edited or (current is not None and current.has_same_content(entry)):
            if current is not None and current.kind == entry.kind and not self._is_in_database(path):
                self._plan_metadata(base, entry, current)
            if is_edited:
                self._adopt(base, entry)
        elif self._is_in_database(path) and _is_hidden(path):
            return
        elif self._is_in_database(path) or not self._can_write(base, entry, current):
            self._add_conflict(entry)
            return
        elif current is None:
            self._write(self._with_directory_owner(entry))
        elif self._is_protected(base or entry, entry):
            self._changes.protected.append(path)
            if entry.flags & TRACKED:
                self._changes.conflicts.append(path)
            return
        else:
            self._write(
                _merge_metadata(base or entry, entry, current) if current.kind == entry.kind else entry
            )
            if (base or entry).is_revisioned:
                self._replaced[path] = current
        self._new.entries[path] = entry

    def _find_base(self, entry: Entry) -> Entry | None:
        path, base = entry.path, self._old.entries.get(entry.path)
        if path in self._discarded:
            self._new.disputed.discard(path)
            self._new.adopted.pop(path, None)
            return (current := self._discarded[path]) and replace(current, flags=entry.flags)
        if entry.kind == "file" and (path in self._old.pending or path in self._required):
            current = self._volume.inspect(path, entry.size + _HASH_MARGIN)
            is_written = current is not None and path in self._old.pending and self._volume.is_marked(current)
            if current is not None and (is_written or self._volume.is_incomplete(path)):
                return replace(current, flags=(base or entry).flags)
        return base or (entry if self._volume.is_marked(entry) else None)

    def _inherit(self, base: Entry, entry: Entry) -> Entry:
        """Return the entry with what this checkout may not change about the uploaded one."""
        if base.flags & IGNORED and base.kind != "directory" and not entry.flags & TRACKED:
            entry = replace(entry, flags=entry.flags | IGNORED)  # also for a copy without .git
        is_group_writable = (
            entry.flags & IGNORED and entry.mode in _GIT_MODES and base.mode == entry.mode | 0o020
        )
        if base.kind != entry.kind or self._old.uploaders.get(entry.path) == self._listing.checkout:
            return replace(entry, mode=base.mode) if is_group_writable else entry
        grants_access = entry.kind == "directory" and entry.mode & ~base.mode & 0o022
        if entry.flags & IGNORED and base.has_same_content(entry) and not grants_access:
            flags = entry.flags & ~OWNED | base.flags & OWNED
            return replace(entry, mode=base.mode, uid=base.uid, gid=base.gid, flags=flags)
        # Git knows only the executable bit, so a standard mode does not undo another checkout's chmod.
        if (
            entry.flags & (TRACKED | IGNORED)
            and entry.mode in _GIT_MODES
            and not self._has_legacy_mode(base, entry)
        ):
            return replace(entry, mode=_with_executable_bit(base.mode, entry.mode))
        return entry

    def _with_directory_owner(self, entry: Entry) -> Entry:
        """Give a new entry the owner of its directory, if a container has changed that."""
        if (parent := get_parent(entry.path)) not in self._owners:
            base, current = self._old.entries.get(parent), self._volume.inspect(parent)
            is_changed = base and current and (base.uid, base.gid) != (current.uid, current.gid)
            self._owners[parent] = current if is_changed else None
        owner = self._owners[entry.path] = self._owners[parent]
        return replace(entry, uid=owner.uid, gid=owner.gid) if owner and entry.flags & OWNED else entry

    def _has_legacy_mode(self, base: Entry, entry: Entry) -> bool:
        """Return True if release 1.1 uploaded the effect of umask 002, or of `mktemp -d`."""
        is_private_root = not base.path and base.mode == 0o700
        return base.path not in self._old.uploaders and (is_private_root or base.mode == entry.mode | 0o020)

    def _is_protected(self, base: Entry, entry: Entry) -> bool:
        is_ignored = (base.flags | entry.flags) & IGNORED and base.kind != "directory"
        is_ours = self._old.uploaders.get(entry.path) == self._listing.checkout
        is_confirmed = self._listing.is_confirmed or entry.path in self._discarded
        return bool(is_ignored) and not is_ours and not is_confirmed

    def _can_write(self, base: Entry | None, entry: Entry, current: Entry | None) -> bool:
        path, parent = entry.path, get_parent(entry.path)
        if current is None:
            is_known = self._has_record or (self._old.is_recovered and entry.flags & TRACKED)
            if not (
                is_known
                or path in self._discarded
                or parent in self._created
                or self._volume.has_all_marks(parent)
            ):
                self._new.disputed.add(path)
            return base is None and path not in self._new.disputed and self._has_parent(path)
        is_uploaded = (base is not None and base.has_same_content(current)) or self._volume.is_marked(current)
        if current.kind == "directory":
            return (is_uploaded or path in self._required) and self._becomes_empty(path)
        if (adoption := self._new.adopted.get(path)) is not None:
            is_newer = entry.flags & TRACKED and entry.content != adoption.replaced and not self._target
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
        if (
            base is not None
            and entry.flags & TRACKED
            and base.mode & 0o020
            and self._has_legacy_mode(base, entry)
        ):
            base = replace(base, mode=entry.mode)  # the application may rely on the group's access
        merged = _merge_metadata(base or entry, entry, current)
        if (merged.mode, merged.uid, merged.gid) != (current.mode, current.uid, current.gid):
            self._changes.metadata.append(merged)
            self._new.uploaders.pop(entry.path, None)

    def _hold_contested(self) -> None:
        """Leave the binary files around a binary conflict alone. They may form an unknown database."""
        changes = self._changes
        candidates = (*changes.writes, *filter(None, map(self._old.entries.get, changes.removals)))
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

    def _plan_archive(self) -> None:
        changes, size = self._changes, 0
        paths = {*changes.removals, *(entry.path for entry in changes.writes)} & self._replaced.keys()
        for entry in sorted(
            map(self._replaced.__getitem__, paths), key=lambda entry: (entry.size, entry.path)
        ):
            size += entry.size
            if size > MAX_HISTORY_BYTES:
                changes.irreversible.append(entry.path)
            elif entry.kind == "file":
                changes.archived.append(entry)

    def _write(self, entry: Entry) -> None:
        self._changes.writes.append(entry)
        if entry.flags & IGNORED:
            self._new.uploaders.pop(entry.path, None)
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


def _keep_group(base: Entry, entry: Entry) -> Entry:
    """A group's write permission that stays in place also stays with that group."""
    if entry.flags & GROUP_CHOSEN or not (base.flags & GROUP_CHOSEN and entry.mode & 0o020):
        return entry
    return replace(entry, gid=base.gid, flags=entry.flags | GROUP_CHOSEN)


def _with_executable_bit(mode: int, other: int) -> int:
    if mode & 0o100 == other & 0o100:
        return mode
    return mode | (mode & 0o444) >> 2 if other & 0o100 else mode & ~0o111


def _merge_metadata(base: Entry, local: Entry, current: Entry) -> Entry:
    """Return the local entry with the owner and mode that it gets. A container's chown or chmod prevails."""
    owner = local if (current.uid, current.gid) == (base.uid, base.gid) else current
    mode = local.mode if current.mode == base.mode else current.mode
    if (base.mode ^ local.mode) & 0o100:
        mode = _with_executable_bit(mode, local.mode)
    return replace(local, mode=mode, uid=owner.uid, gid=owner.gid)


def _record_checkout(record: Record, local: Entries, checkout: str) -> None:
    """Note which files the checkout has, because only then can their absence mean a deletion."""
    for path, entry in local.items():
        known = record.checkouts.get(path, ())
        if entry.flags & (TRACKED | IGNORED):
            record.checkouts.pop(path, None)
        elif checkout not in known:
            record.checkouts[path] = (*known, checkout)[-_MAX_CHECKOUTS:]
        has_special_mode = entry.flags & TRACKED and entry.kind != "link" and entry.mode not in _GIT_MODES
        uploaded = record.entries.get(path) if has_special_mode or entry.flags & IGNORED else None
        if (
            uploaded is not None
            and uploaded.has_same_content(entry)
            and (entry.flags & IGNORED or uploaded.mode == entry.mode)
        ):
            record.uploaders.setdefault(path, checkout)
    record.uploaders = {path: name for path, name in record.uploaders.items() if path in record.entries}
    record.reported &= record.entries.keys()
    record.checkouts = {path: names for path, names in record.checkouts.items() if path in record.entries}
    record.adopted = {path: adoption for path, adoption in record.adopted.items() if path in record.entries}
    for path, adoption in record.adopted.items():
        has_it = path in local and local[path].has_same_content(record.entries[path])
        if has_it and checkout not in adoption.checkouts:
            record.adopted[path] = replace(
                adoption, checkouts=(*adoption.checkouts, checkout)[-_MAX_CHECKOUTS:]
            )
