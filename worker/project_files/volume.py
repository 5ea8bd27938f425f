"""Compares and applies uploads to a volume, one at a time. All methods block.

The record of uploads is next to the volume's data directory. Containers cannot see it there, and the engine
deletes it with the volume. It is saved after the files, so it never lists a version that was not written.
"""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster.api.project_files import (
    HELD,
    Comparison,
    Entry,
    Listing,
    complete_listing,
    get_parent,
    hash_block,
    sign_writable,
)
from worker.project_files.directory import ChangedConcurrently, VolumeDirectory
from worker.project_files.merge import Changes, Record, plan_merge, plan_seed
from worker.project_files.spool import Spool, UploadOutdated

_RECORD_DIGEST = "trusted.shoal.record"
"""Attribute of the data directory. It reveals an old record after a restore, or a move and return."""


class UploadedVolume:
    def __init__(self, path: str, container_root: tuple[int, int] = (0, 0)) -> None:
        self._path, self._container_root = path, container_root
        self._record_file = Path(path).with_name("shoal-uploads")
        self._unstamped_file = self._record_file.with_suffix(".unstamped")
        """Exists if the filesystem has no extended attributes."""

    def compare(self, listing: Listing) -> Comparison:
        with self._lock():
            record, directory = self._load_record(), VolumeDirectory(self._path, self._container_root)
            local, unknown = complete_listing(listing, record.entries if record else {}, sign_writable)
            if unknown:
                return Comparison(unknown_buckets=unknown)
            changes = plan_merge(record, local, listing, directory)
        blocks = {block for entry in changes.writes for block in entry.blocks}
        blocks -= {block for entry in _list_replaced(changes, directory) for block in entry.blocks}
        is_recorded = changes.record == record or (record is None and not local)
        is_current = is_recorded and not changes.writes and not changes.metadata
        return replace(_summarize(changes, directory), blocks=tuple(blocks), is_current=is_current)

    def apply(self, spool: Spool, *, is_unused: bool) -> Comparison:
        """Apply an upload and close it. `is_unused` is True if no container has had the volume."""
        with closing(spool), self._lock():
            listing, record = spool.parse(), self._load_record()
            local, unknown = complete_listing(listing, record.entries if record else {}, sign_writable)
            if unknown:
                raise UploadOutdated
            directory = VolumeDirectory(self._path, self._container_root)
            if is_unused and record is None and not os.listdir(self._path):
                changes = plan_seed(local, listing)
                self._seed(changes, spool)
            else:
                changes = plan_merge(record, local, listing, directory)
                missing = spool.find_missing(changes.writes)
                for entry in _list_replaced(changes, directory):
                    spool.add(directory.read(entry), missing)
                spool.check_complete(changes.writes)
                if record is not None and changes.writes:
                    pending = record.pending | {entry.path for entry in changes.writes}
                    self._save_record(replace(record, pending=pending))
                _apply_changes(directory, changes, record or Record(), spool, listing)
                if record is None and not local:  # only a checkout with the files can begin the record
                    return _summarize(changes, directory)
            _mark_directories(directory, record, changes)
            directory.flush()
            self._save_record(changes.record)
            return _summarize(changes, directory)

    def _seed(self, changes: Changes, spool: Spool) -> None:
        """Fill the volume in one step, so that a crash cannot leave half of a database."""
        spool.check_complete(changes.writes)
        staging = str(self._record_file.with_name("shoal-seed"))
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

    @contextmanager
    def _lock(self) -> Iterator[None]:
        descriptor = os.open(self._record_file.parent, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def _load_record(self) -> Record | None:
        try:
            data = self._record_file.read_bytes()
            if not self._unstamped_file.exists() and self._read_stamp() != hash_block(data):
                return None
            return msgspec.msgpack.decode(data, type=Record)
        except (FileNotFoundError, msgspec.DecodeError):
            return None

    def _read_stamp(self) -> bytes:
        with suppress(OSError):
            return os.getxattr(self._path, _RECORD_DIGEST)
        return b""

    def _save_record(self, record: Record) -> None:
        data, temporary = msgspec.msgpack.encode(record), self._record_file.with_suffix(".new")
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temporary.rename(self._record_file)
        try:
            os.setxattr(self._path, _RECORD_DIGEST, hash_block(data))
            self._unstamped_file.unlink(missing_ok=True)
        except OSError:
            self._unstamped_file.touch()


def _list_replaced(changes: Changes, directory: VolumeDirectory) -> list[Entry]:
    """Return the files that are overwritten or deleted. Their blocks need not be uploaded again."""
    paths = (*changes.removals, *(entry.path for entry in changes.writes))
    return [directory.inspected[path] for path in paths if path in directory.inspected]


def _apply_changes(
    directory: VolumeDirectory, changes: Changes, previous: Record, spool: Spool, listing: Listing
) -> None:
    @contextmanager
    def changing(path: bytes) -> Iterator[None]:
        try:
            yield
        except ChangedConcurrently:
            changes.reject(path, previous)

    mounted_files = directory.inspected.keys() & listing.mount_points
    for path in changes.removals:
        with changing(path):
            directory.remove(path)
    for entry in changes.writes:
        is_mounted = entry.kind == "file" and entry.path in mounted_files
        with changing(entry.path):
            (directory.overwrite if is_mounted else directory.write)(entry, spool.read(entry))
    for entry in changes.metadata:
        with changing(entry.path):
            directory.set_metadata(entry)


def _mark_directories(directory: VolumeDirectory, previous: Record | None, changes: Changes) -> None:
    old, new = previous.entries if previous else {}, changes.record.entries
    changed = {get_parent(path) for path in old.keys() | new.keys() if old.get(path) != new.get(path)}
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


def _summarize(changes: Changes, directory: VolumeDirectory) -> Comparison:
    return Comparison(
        copied=sum(entry.kind != "directory" for entry in changes.writes),
        replaced=tuple(entry.path for entry in changes.writes if entry.path in directory.inspected),
        deleted=tuple(sorted(directory.inspected.keys() & changes.removals)),
        conflicts=tuple(sorted(changes.conflicts)),
        kept=tuple(sorted(changes.kept)),
    )
