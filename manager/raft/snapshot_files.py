"""Snapshot files, each a sequence of encrypted chunks.

    chunk := length (4 bytes) encrypted(chunk)

Each chunk is authenticated with its position (index, term, number), and the last chunk uses a distinct record
kind. The storage metadata points to the current file only after it is complete and synced, so a crash leaves
at most an orphan, which is removed at the next start.
"""

import errno
import os
import struct
from collections.abc import Iterator
from pathlib import Path

from manager.raft.core.entries import SnapshotMeta
from manager.raft.encryption import DecryptionError, RecordCipher
from manager.raft.errors import StorageFailed, StorageFull
from shoal_common.system.fsync import fsync_paths
from shoal_common.system.raft_storage import StorageCorrupted

_LENGTH = struct.Struct(">I")
_CHUNK, _LAST = b"chunk", b"last"
MAX_CHUNK_BYTES = 4 * 1024 * 1024
"""A larger chunk length indicates corruption."""


class FileSink:
    """Writes a snapshot file.

    Buffers one chunk so that `finish` can mark it as the last. Raises StorageFull if the disk is full; the
    call can be retried even after a partial write.
    """

    def __init__(self, directory: Path, name: str, snapshot: SnapshotMeta, cipher: RecordCipher) -> None:
        self.path = directory / name
        self.snapshot = snapshot
        self.count = 0
        self._cipher = cipher
        self._buffered_chunk: bytes | None = None
        self._size = 0
        """Total size in bytes of the fully written chunks."""
        try:
            self.path.touch(mode=0o600)
        except OSError as error:  # the filesystem may be out of inodes
            raise self._translate_error(error) from error

    def add(self, chunk: bytes) -> None:
        if self._buffered_chunk is not None:
            self._write(_CHUNK, self._buffered_chunk)
        self._buffered_chunk = chunk

    def finish(self) -> None:
        """Write the last chunk and sync the directory entry."""
        if self._buffered_chunk is not None or not self.count:
            self._write(_LAST, self._buffered_chunk or b"")
            self._buffered_chunk = None
        fsync_paths(self.path.parent)

    def discard(self) -> None:
        """Delete the incomplete file."""
        self.path.unlink(missing_ok=True)

    def _write(self, kind: bytes, chunk: bytes) -> None:
        """Append and sync one chunk. Syncing per chunk keeps a large snapshot from delaying log syncs."""
        ciphertext = self._cipher.encrypt(kind, (self.snapshot.index, self.snapshot.term, self.count), chunk)
        try:
            with self.path.open("r+b") as file:
                # Discard any partial chunk left by a full disk.
                file.truncate(self._size)
                file.seek(self._size)
                file.write(_LENGTH.pack(len(ciphertext)) + ciphertext)
                file.flush()
                os.fdatasync(file.fileno())
        except OSError as error:
            raise self._translate_error(error) from error
        self._size += _LENGTH.size + len(ciphertext)
        self.count += 1

    def _translate_error(self, error: OSError) -> StorageFull | StorageFailed:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return StorageFull(self.path.parent, "snapshot")
        return StorageFailed(self.path, str(error))


class FileReader:
    """Reads a snapshot file. Holds it open, so it stays readable after a newer snapshot unlinks it."""

    def __init__(self, path: Path, snapshot: SnapshotMeta, count: int, cipher: RecordCipher) -> None:
        self.snapshot = snapshot
        self.count = count
        self._path = path
        self._cipher = cipher
        try:
            self._file = path.open("rb")
        except FileNotFoundError as error:
            raise StorageCorrupted(path, "the snapshot file is missing") from error
        try:
            self._extents = list(self._scan_extents())
        except StorageCorrupted:
            self._file.close()
            raise

    def _scan_extents(self) -> Iterator[tuple[int, int]]:
        """Yield each chunk's offset and length. Raises StorageCorrupted unless they fill the file."""
        size, offset = os.fstat(self._file.fileno()).st_size, 0
        for _ in range(self.count):
            header = os.pread(self._file.fileno(), _LENGTH.size, offset)
            length = _LENGTH.unpack(header)[0] if len(header) == _LENGTH.size else 0
            offset += _LENGTH.size
            # Lengths are unauthenticated, so validate them before allocating. Allow for encryption overhead.
            if not 0 < length <= MAX_CHUNK_BYTES + 64 or offset + length > size:
                raise StorageCorrupted(self._path, f"the snapshot is truncated or malformed at byte {offset}")
            yield offset, length
            offset += length
        if offset != size:
            raise StorageCorrupted(self._path, f"the snapshot has {size - offset} unexpected trailing bytes")

    def read(self, number: int) -> bytes:
        """Read and decrypt a chunk. Authentication detects reordered chunks and chunks of other snapshots."""
        offset, length = self._extents[number]
        kind = _LAST if number == self.count - 1 else _CHUNK
        try:
            ciphertext = os.pread(self._file.fileno(), length, offset)
            return self._cipher.decrypt(kind, (self.snapshot.index, self.snapshot.term, number), ciphertext)
        except DecryptionError as error:
            raise StorageCorrupted(
                self._path, f"snapshot chunk {number} failed its integrity check"
            ) from error

    def close(self) -> None:
        self._file.close()
