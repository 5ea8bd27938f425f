"""Compares, stages and delivers the uploads to a volume, one at a time. All methods block.

The history is next to the volume's data directory. Containers cannot see it there, and the engine deletes it
with the volume. An attribute of the data directory names the record that describes it. That is set after the
files are written, so the record never lists a version that was not.
"""

import errno
import fcntl
import os
import shutil
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal_common.api.errors import Conflict, NotFound
from shoal_common.api.stacks.project_files import (
    HELD,
    MAX_HISTORY_BYTES,
    TRACKED,
    Comparison,
    Entries,
    Entry,
    Listing,
    complete_listing,
    get_parent,
    hash_block,
    iter_ancestors,
    sign_writable,
)
from shoal_common.api.storage.file_deliveries import (
    VERSION_MISSING,
    DeliveryRequest,
    DeliveryResult,
    format_paths,
)
from worker.project_files.directory import ChangedConcurrently, VolumeDirectory
from worker.project_files.history import BLOCKS, RECORDS, UPLOADS, History
from worker.project_files.merge import Changes, Record, plan_merge, plan_rollback, plan_seed, recover_record
from worker.project_files.overlay import plan_overlay
from worker.project_files.spool import Spool, UploadOutdated

_RECORD_DIGEST = "trusted.shoal.record"
"""Attribute of the data directory. It follows the files through moves, backups and restores."""


class UploadedVolume:
    def __init__(self, path: str, container_root: tuple[int, int] = (0, 0)) -> None:
        self._path, self._container_root = path, container_root
        self._history = History(path)
        self._legacy_record = Path(path).with_name("shoal-uploads")
        """Where version 1.1.0 keeps its only record."""
        self._stamp_file = self._legacy_record.with_suffix(".unstamped")
        """Replaces the attribute on a filesystem that has none."""

    # -- requests from clients -------------------------------------------------------------------------------
    def compare(self, listing: Listing) -> Comparison:
        with self._lock():
            record, directory = self._open()
            local, unknown = complete_listing(listing, record.entries if record else {}, sign_writable)
            if unknown:
                return Comparison(unknown_buckets=unknown)
            changes = plan_merge(record, local, listing, directory)
            comparison = _summarize(changes, record, local, directory)
            if listing.mode == "overlay":
                overlay = plan_overlay(changes, local, listing.mount_points, directory)
                return replace(
                    comparison, overlay=overlay, is_current=not _list_mount_points(changes, listing)
                )
            version = self._read_stamp().hex() if record else ""
        blocks = {block for entry in changes.writes for block in entry.blocks}
        blocks -= {block for entry in _list_replaced(changes, directory) for block in entry.blocks}
        is_recorded = changes.record == record or (record is None and not local)
        is_current = is_recorded and not changes.is_visible
        return replace(comparison, blocks=tuple(blocks), is_current=is_current, version=version)

    def receive(self, spool: Spool, *, is_unused: bool, now: float) -> Comparison:
        """Store or apply an upload, and close it. `is_unused` is True if no container has had the volume."""
        with closing(spool), self._lock():
            listing, (record, directory) = spool.parse(), self._open()
            local, unknown = complete_listing(listing, record.entries if record else {}, sign_writable)
            if unknown:
                raise UploadOutdated
            if is_unused and record is None and not os.listdir(self._path):
                changes = plan_seed(local, listing)
                self._seed(changes, spool)
                version = self._commit(directory, None, changes)
                return replace(_summarize(changes, None, local, directory), version=version)

            changes = plan_merge(record, local, listing, directory)
            if listing.mode == "overlay":
                for entry in _list_mount_points(changes, listing):
                    with suppress(ChangedConcurrently):
                        directory.write(entry, ())
                return Comparison()
            comparison = _summarize(changes, record, local, directory)
            if listing.mode == "stage" and comparison.needs_revision:
                with self._collecting_on_error(now):
                    self._store_blocks(changes, spool, directory)
                    complete = replace(
                        listing, buckets={}, entries=tuple(local[path] for path in sorted(local))
                    )
                    comparison = replace(
                        comparison,
                        previous=self._add_record(record) if record else "",
                        version=self._add_record(changes.record),
                        upload=self._history.add(UPLOADS, msgspec.msgpack.encode(complete)),
                    )
                    self._history.flush()
                self._collect_garbage(now)
                return comparison

            with self._collecting_on_error(now):
                self._store_blocks(changes, spool, directory)
                version = self._apply(directory, record, changes, listing.mount_points, has_files=bool(local))
            self._collect_garbage(now)
            return replace(_summarize(changes, record, local, directory), version=version)

    # -- requests from the leader ----------------------------------------------------------------------------
    def deliver(self, request: DeliveryRequest, now: float) -> DeliveryResult:
        """Apply a staged upload, or restore a version. Raises Conflict if an upload is not applied whole."""
        with self._lock():
            self._history.save_retained(request.retained)
            record, directory = self._open()
            changes, local, mount_points = self._plan_delivery(request, record, directory)
            missing = self._drop_unavailable(changes, record)
            if request.upload:
                _check_complete(changes, local, missing)
            self._apply(directory, record, changes, mount_points, has_files=bool(local))
            if request.upload:
                self._history.mark_delivered(request.upload)
                _check_complete(changes, local, missing)
            self._collect_garbage(now)
            return _describe_delivery(changes, request, missing)

    def preview(self, request: DeliveryRequest) -> DeliveryResult:
        with self._lock():
            record, directory = self._open()
            changes, _, _ = self._plan_delivery(request, record, directory)
            return _describe_delivery(changes, request, self._drop_unavailable(changes, record))

    def prepare_history(self) -> str:
        """Return the directory that must be copied along with the volume."""
        with self._lock():
            self._history.directory.mkdir(mode=0o700, exist_ok=True)
            if (data := self._read_record()) is not None:
                self._history.add(RECORDS, data)
        return str(self._history.directory)

    def _plan_delivery(
        self, request: DeliveryRequest, record: Record | None, directory: VolumeDirectory
    ) -> tuple[Changes, Entries, tuple[bytes, ...]]:
        kind, digest = (UPLOADS, request.upload) if request.upload else (RECORDS, request.version)
        is_current = not request.upload and digest == self._read_stamp().hex()
        data = self._read_record() if is_current else self._history.load(kind, digest)
        if data is None:
            raise NotFound("the node no longer has these files", code=VERSION_MISSING)
        mount_points = tuple(map(os.fsencode, request.mount_points))
        if not request.upload:
            target = msgspec.msgpack.decode(data, type=Record)
            return plan_rollback(record, target, mount_points, directory), target.entries, mount_points
        listing = msgspec.msgpack.decode(data, type=Listing)
        local = {entry.path: entry for entry in listing.entries}
        return plan_merge(record, local, listing, directory), local, (*mount_points, *listing.mount_points)

    def _drop_unavailable(self, changes: Changes, record: Record | None) -> set[bytes]:
        """Leave out the writes whose content the history lacks, and return their paths."""
        archived = {block for entry in changes.archived for block in entry.blocks}
        missing = {entry.path for entry in changes.writes if not self._history.has_blocks(entry, archived)}
        changes.writes = [entry for entry in changes.writes if entry.path not in missing]
        for path in missing:
            changes.reject(path, record or Record())
        return missing

    # -- writing ---------------------------------------------------------------------------------------------
    def _seed(self, changes: Changes, spool: Spool) -> None:
        """Fill the volume in one step, so that a crash cannot leave half of a database."""
        spool.check_complete(changes.writes)
        staging = str(self._legacy_record.with_name("shoal-seed"))
        shutil.rmtree(staging, ignore_errors=True)
        os.mkdir(staging)
        try:
            directory = VolumeDirectory(staging, self._container_root)
            for entry in changes.writes:
                directory.write(entry, spool.read(entry))
            directory.flush()
            os.rename(staging, self._path)  # fails unless the volume is still empty
        finally:
            shutil.rmtree(staging, ignore_errors=True)

    def _store_blocks(self, changes: Changes, spool: Spool, directory: VolumeDirectory) -> None:
        """Add the new contents to the history, and check that the disk has room to apply them."""
        missing = spool.find_missing(changes.writes)
        for entry in _list_replaced(changes, directory) if missing else ():
            spool.add(directory.read(entry), missing)
        spool.check_complete(changes.writes)
        for entry in changes.writes:
            for block in spool.read(entry):
                self._history.add(BLOCKS, block)
        spool.close()
        if (
            sum(entry.size for entry in (*changes.writes, *changes.archived))
            > shutil.disk_usage(self._path).free
        ):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _apply(
        self,
        directory: VolumeDirectory,
        record: Record | None,
        changes: Changes,
        mount_points: Iterable[bytes],
        *,
        has_files: bool,
    ) -> str:
        """Carry out the changes, and return the volume's new version."""
        for entry in changes.archived:
            for block in directory.read(entry):
                self._history.add(BLOCKS, block)
        if record is not None:
            self._add_record(record)
        if record is not None and changes.writes:
            self._save_record(
                replace(record, pending=record.pending | {entry.path for entry in changes.writes})
            )
        self._history.flush()
        _apply_changes(directory, changes, record or Record(), self._history, mount_points)
        # Only a checkout with the files can begin the record.
        return self._commit(directory, record, changes) if record is not None or has_files else ""

    def _commit(self, directory: VolumeDirectory, previous: Record | None, changes: Changes) -> str:
        _mark_changes(directory, previous, changes)
        directory.flush()
        return self._save_record(changes.record)

    @contextmanager
    def _collecting_on_error(self, now: float) -> Iterator[None]:
        try:
            yield
        except OSError:
            self._collect_garbage(now)  # the disk may be full
            raise

    def _collect_garbage(self, now: float) -> None:
        history, current = self._history, self._read_stamp().hex()
        staged = (history.load(UPLOADS, upload) for upload in history.expire_uploads(now))
        listings = [msgspec.msgpack.decode(data, type=Listing) for data in staged if data]
        retained = dict.fromkeys((current, *history.load_retained()))
        history.expire_records(retained)

        def iter_wanted() -> Iterator[bytes]:
            """The volume has the current contents, so those come last. They are needed after a restore."""
            stored = (history.load(RECORDS, version) for version in retained)
            first, *others = (_list_blocks(data) for data in stored)
            yield from (block for blocks in others for block in blocks if block not in first)
            yield from first

        needed = (block for listing in listings for entry in listing.entries for block in entry.blocks)
        history.expire_blocks(needed, iter_wanted(), MAX_HISTORY_BYTES)

    # -- the record ------------------------------------------------------------------------------------------
    @contextmanager
    def _lock(self) -> Iterator[None]:
        descriptor = os.open(self._legacy_record.parent, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def _open(self) -> tuple[Record | None, VolumeDirectory]:
        record = None
        if (data := self._read_record()) is not None:
            record = msgspec.msgpack.decode(data, type=Record)
        elif self._read_stamp():  # the volume is from an old backup, or from another cluster
            searched = VolumeDirectory(self._path, self._container_root)
            record = recover_record(searched.iter_uploaded(), searched)
        return record, VolumeDirectory(self._path, self._container_root)

    def _read_record(self) -> bytes | None:
        stamp = self._read_stamp()
        if (data := self._history.load(RECORDS, stamp.hex())) is not None:
            return data
        with suppress(FileNotFoundError):
            data = self._legacy_record.read_bytes()
        return data if data is not None and hash_block(data) == stamp else None

    def _read_stamp(self) -> bytes:
        with suppress(FileNotFoundError):
            return self._stamp_file.read_bytes() or hash_block(self._legacy_record.read_bytes())
        with suppress(OSError):
            return os.getxattr(self._path, _RECORD_DIGEST)
        return b""

    def _add_record(self, record: Record) -> str:
        # A revision may refer to the record as version 1.1.0 encoded it.
        if self._legacy_record.exists():
            self._history.add(RECORDS, self._legacy_record.read_bytes())
        return self._history.add(RECORDS, msgspec.msgpack.encode(record))

    def _save_record(self, record: Record) -> str:
        version = self._add_record(record)
        self._history.flush()
        try:
            os.setxattr(self._path, _RECORD_DIGEST, bytes.fromhex(version))
            self._stamp_file.unlink(missing_ok=True)
        except OSError:
            self._stamp_file.with_suffix(".new").write_bytes(bytes.fromhex(version))
            self._stamp_file.with_suffix(".new").rename(self._stamp_file)
        self._legacy_record.unlink(missing_ok=True)
        return version


def _list_blocks(record: bytes | None) -> dict[bytes, None]:
    entries = msgspec.msgpack.decode(record, type=Record).entries.values() if record else ()
    return {block: None for entry in entries if entry.is_revisioned for block in entry.blocks}


def _list_mount_points(changes: Changes, listing: Listing) -> list[Entry]:
    """Return the directories that a container cannot start without."""
    required = {path for point in listing.mount_points for path in (point, *iter_ancestors(point))}
    return [entry for entry in changes.writes if entry.kind == "directory" and entry.path in required]


def _list_replaced(changes: Changes, directory: VolumeDirectory) -> list[Entry]:
    """Return the files that are overwritten or deleted. Their blocks need not be uploaded again."""
    paths = (*changes.removals, *(entry.path for entry in changes.writes))
    return [directory.inspected[path] for path in paths if path in directory.inspected]


def _apply_changes(
    directory: VolumeDirectory,
    changes: Changes,
    previous: Record,
    history: History,
    mount_points: Iterable[bytes],
) -> None:
    @contextmanager
    def changing(path: bytes) -> Iterator[None]:
        try:
            yield
        except ChangedConcurrently:
            changes.reject(path, previous)

    mounted_files = directory.inspected.keys() & mount_points
    for path in changes.removals:
        with changing(path):
            directory.remove(path)
    for entry in changes.writes:
        is_mounted = entry.kind == "file" and entry.path in mounted_files
        with changing(entry.path):
            (directory.overwrite if is_mounted else directory.write)(entry, history.read(entry))
    for entry in changes.metadata:
        with changing(entry.path):
            directory.set_metadata(entry)


def _mark_changes(directory: VolumeDirectory, previous: Record | None, changes: Changes) -> None:
    old, new = previous.entries if previous else {}, changes.record.entries
    paths = [path for path in old.keys() | new.keys() if old.get(path) != new.get(path)]
    for path in paths:
        if path in new and new[path].kind == "file":
            checkout = changes.record.uploaders.get(path) or changes.record.checkouts.get(path, ("",))[-1:]
            directory.mark_origin(new[path], "".join(checkout))
    changed = {*map(get_parent, paths)}
    changed |= {entry.path for entry in changes.writes if entry.kind == "directory"}
    # Marks would declare the disputed paths new.
    changed -= {*map(get_parent, changes.record.disputed)}
    children: dict[bytes, list[Entry]] = {path: [] for path in changed}
    for path, entry in new.items():
        if (
            path
            and get_parent(path) in children
            and not entry.flags & HELD
            and path not in changes.record.adopted
        ):
            children[get_parent(path)].append(entry)
    for path, entries in children.items():
        directory.mark_children(path, entries)


# -- results -------------------------------------------------------------------------------------------------
def _summarize(
    changes: Changes, previous: Record | None, local: Entries, directory: VolumeDirectory
) -> Comparison:
    old, new = previous.entries if previous else {}, changes.record.entries
    # A checkout that has caught up with a container changes no file, but it does change the version.
    has_caught_up = previous is not None and any(
        entry.is_revisioned
        and entry.kind == "file"
        and not (path in old and old[path].has_same_content(entry))
        for path, entry in new.items()
    )
    replaced = {
        entry.path for entry in changes.writes if entry.path in directory.inspected or entry.path in old
    }
    return Comparison(
        copied=sum(entry.kind != "directory" for entry in changes.writes),
        replaced=tuple(sorted(replaced)),
        added=tuple(entry.path for entry in changes.writes if entry.path not in replaced),
        deleted=tuple(sorted(_omit_parents(changes.removals))),
        chmodded=tuple(entry.path for entry in changes.metadata),
        conflicts=tuple(sorted(changes.conflicts)),
        blocked=tuple(_list_blocked(changes, local)),
        kept=tuple(sorted(changes.kept)),
        protected=tuple(sorted(changes.protected)),
        irreversible=tuple(changes.irreversible),
        held=tuple(sorted(path for path, entry in new.items() if entry.flags & HELD and path not in old)),
        needs_revision=changes.is_visible or (has_caught_up and not (previous and previous.is_recovered)),
    )


def _omit_parents(paths: list[bytes]) -> set[bytes]:
    return {*paths} - {*map(get_parent, paths)}


def _list_blocked(changes: Changes, local: Entries) -> list[bytes]:
    entries = {path: local.get(path) or changes.record.entries.get(path) for path in changes.conflicts}
    tracked = {path for path, entry in entries.items() if entry is not None and entry.flags & TRACKED}
    return sorted(tracked - changes.record.disputed)


def _check_complete(changes: Changes, local: Entries, missing: set[bytes]) -> None:
    if paths := sorted({*missing, *_list_blocked(changes, local)}):
        raise Conflict(
            f"{_format(paths)} changed in the volume during the deployment. Deploy again",
            code="file_conflict",
        )


def _describe_delivery(changes: Changes, request: DeliveryRequest, missing: set[bytes]) -> DeliveryResult:
    paths = (*changes.removals, *(entry.path for entry in (*changes.writes, *changes.metadata)))
    touched = {above for path in paths for above in (path, *iter_ancestors(path))}
    return DeliveryResult(
        changed_mounts=tuple(point for point in request.mount_points if os.fsencode(point) in touched),
        conflicts=_format(sorted({*changes.conflicts} - missing)),
        missing=_format(sorted(missing)),
    )


def _format(paths: Iterable[bytes]) -> str:
    return format_paths(path.decode(errors="replace") for path in paths)
