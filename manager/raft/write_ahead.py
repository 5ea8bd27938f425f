"""Write-ahead log (WAL): a small, recycled file of the records since the last LMDB transaction.

The LMDB file grows, so syncing it waits for the filesystem journal, which the whole host shares. The WAL has
a fixed size, so syncing it is a plain data write. Each record holds the ID of the preceding LMDB transaction
and a sequence number:

    transaction, sequence, length    encrypted record

After a record is synced, the first two fields of the next record are written after it. An unreadable record
is therefore a torn write if nothing follows it, and corruption otherwise.

The file always starts with sequence number 1: a file without records gets a placeholder header. Any other
start means that the file was overwritten.
"""

import errno
import os
import struct
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from manager.raft.encryption import DecryptionError, RecordCipher
from manager.raft.errors import StorageFailed
from shoal_common.system.fsync import fsync_paths
from shoal_common.system.raft_storage import StorageCorrupted

WAL_SIZE = 256 * 1024
_POSITION = struct.Struct(">QQ")
_LENGTH = struct.Struct(">I")
_HEADER_SIZE = _POSITION.size + _LENGTH.size
_PLACEHOLDER = _POSITION.pack(0, 1)
_KIND = b"write-ahead"
_NO_SPACE_ERRNOS = (errno.ENOSPC, errno.EDQUOT)


def _first_sequence(data: bytes) -> int:
    """Return the sequence number in the first header of a WAL file."""
    return int.from_bytes(data[8 : _POSITION.size], "big")


class WriteAheadFile:
    """The WAL file. Call `read` first, then `open` to append. Not thread-safe."""

    def __init__(self, path: Path, cipher: RecordCipher) -> None:
        """`path` is the storage's root directory."""
        self._path = path
        self._file = path / "log" / "write-ahead"
        self._cipher = cipher
        self._fd = -1
        self.capacity = 0
        """Bytes available for records."""
        self._transaction = 0
        self._sequence = 0
        """Sequence number of the last record since `_transaction`."""
        self._offset = 0

    def read(self, transaction: int, *, expected_size: int, has_header: bool = True) -> Sequence[bytes]:
        """Return the records written since `transaction`, and set the append position after them.

        Raises StorageCorrupted on corruption, or if the file is shorter than `expected_size` and so may have
        lost acknowledged records. `has_header` is False for a file from a version that wrote no placeholder.
        """
        data = self._file.read_bytes() if self._file.exists() else b""
        if len(data) < expected_size:
            raise StorageCorrupted(
                self._path,
                f"the write-ahead file in the log directory is truncated ({len(data)} of {expected_size} "
                "bytes)",
            )
        if expected_size and _first_sequence(data) not in ((1,) if has_header else (0, 1)):
            raise StorageCorrupted(self._path, "the write-ahead file in the log directory was overwritten")
        records: list[bytes] = []
        self._reset(transaction)
        # Leftovers from an earlier cycle have a different transaction ID or sequence number.
        while data.startswith(_POSITION.pack(transaction, self._sequence + 1), self._offset):
            start = self._offset + _HEADER_SIZE
            length = int.from_bytes(data[start - _LENGTH.size : start], "big")
            try:
                records.append(
                    self._cipher.decrypt(
                        _KIND, (transaction, self._sequence + 1, 0), data[start : start + length]
                    )
                )
            except DecryptionError:
                break
            self._sequence += 1
            self._offset = start + length
        # A header is written only after the previous record is durable. If one follows, the unreadable record
        # was acknowledged and must not be mistaken for a torn write.
        has_next_header = data.find(_POSITION.pack(transaction, self._sequence + 2), self._offset) >= 0
        if has_next_header or self._has_later_record(data):
            raise StorageCorrupted(
                self._path, f"write-ahead log record {self._sequence + 1} failed its integrity check"
            )
        return records

    def _has_later_record(self, data: bytes) -> bool:
        """Return True if a valid later record exists for the same transaction.

        Corruption often spans several records, because one disk page holds many.
        """
        transaction = self._transaction.to_bytes(8, "big")
        offset = data.find(transaction, self._offset)
        while 0 <= offset <= len(data) - _HEADER_SIZE:
            _, sequence = _POSITION.unpack_from(data, offset)
            start = offset + _HEADER_SIZE
            (length,) = _LENGTH.unpack_from(data, offset + _POSITION.size)
            # Other bytes can resemble a header, so confirm by decrypting.
            if sequence > self._sequence and 0 < length <= len(data) - start:
                with suppress(DecryptionError):
                    self._cipher.decrypt(
                        _KIND, (self._transaction, sequence, 0), data[start : start + length]
                    )
                    return True
            offset = data.find(transaction, offset + 1)
        return False

    def open(self) -> None:
        """Open the file for appending, and preallocate it if disk space allows."""
        try:
            self._fd = os.open(self._file, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.fsync(self._fd)  # a killed process may have left records only in the page cache
            self._preallocate()
            fsync_paths(self._file.parent)
        except OSError as error:
            raise StorageFailed(self._path, str(error)) from error

    def _preallocate(self) -> None:
        """Zero-fill the file. Merely reserving blocks would cause a metadata update on each first write."""
        size = os.fstat(self._fd).st_size
        try:
            os.pwrite(self._fd, bytes(max(0, WAL_SIZE - size)), size)
            if _first_sequence(os.pread(self._fd, _POSITION.size, 0)) != 1:
                os.pwrite(self._fd, _PLACEHOLDER, 0)
            os.fsync(self._fd)
        except OSError as error:
            if error.errno not in _NO_SPACE_ERRNOS:
                raise
        else:
            self.capacity = os.fstat(self._fd).st_size

    def _reset(self, transaction: int) -> None:
        self._transaction, self._sequence, self._offset = transaction, 0, 0

    def append(self, transaction: int, record: bytes) -> bool:
        """Append and sync a record. Return False if there is not enough space.

        `transaction` is the latest LMDB transaction ID. Records for older transactions are discarded.
        """
        if transaction != self._transaction:
            self._reset(transaction)
        sequence = self._sequence + 1
        ciphertext = self._cipher.encrypt(_KIND, (transaction, sequence, 0), record)
        end = self._offset + _HEADER_SIZE + len(ciphertext)
        # The next record's header must also fit, because it proves that this record is complete.
        if end + _HEADER_SIZE > self.capacity:
            return False
        data = _POSITION.pack(transaction, sequence) + _LENGTH.pack(len(ciphertext)) + ciphertext
        try:
            if os.pwrite(self._fd, data, self._offset) < len(data):
                return False
            os.fdatasync(self._fd)
            # No sync needed: the next record's sync covers this write, and losing it in a crash is harmless.
            os.pwrite(self._fd, _POSITION.pack(transaction, sequence + 1) + _LENGTH.pack(0), end)
        except OSError as error:
            if error.errno in _NO_SPACE_ERRNOS:  # possible on copy-on-write filesystems
                return False
            raise StorageFailed(self._path, str(error)) from error
        self._sequence, self._offset = sequence, end
        return True

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
