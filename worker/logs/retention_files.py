"""On-disk storage for retained task logs.

Each file holds one service's lines as compressed blocks with headers. Files are named
TIME.SERVICE_ID.SECONDS.SERVICE_NAME, so they sort oldest first. SECONDS is the service's own age limit, or 0.

New files are started after a daemon restart or a failed write, so only the last block of a file can be
truncated. Readers stop at a truncated block and skip blocks corrupted by a power failure.

All functions block. `retention` calls them in threads.
"""

import heapq
import os
import shutil
import struct
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from shoal_common.api.services.log_retention import LogLimits, LogOrigin

TARGET_FILE_COUNT = 64
"""Files are rotated at the size limit divided by this number, so that pruning removes little at a time."""
MIN_ID_PREFIX_LENGTH = 12
"""Minimum length of a task or container ID prefix."""
_DAY = 86_400
_PAGE_SIZE = 4096
"""Disk usage is rounded up to whole pages."""
_MAX_BLOCK_BYTES = 1 << 20
"""Approximate amount by which a file can exceed its rotation size."""
_COMPRESSION_LEVEL = 3
"""Higher zlib levels are much slower for little gain."""
_BLOCK_PREAMBLE = struct.Struct(">4sII")
"""`_MAGIC`, header length and body length."""
_MAGIC = b"SLOG"

StoredLine = tuple[int, int, bytes]
"""Source stream, timestamp in nanoseconds, and content, as in `LogLine`."""


class BlockHeader(Struct, frozen=True, gc=False, array_like=True):
    """Header of a block of log lines from one task."""

    origin: LogOrigin
    container_id: str
    number: int
    """Sequence number within the container's log.

    An interrupted copy restarts from the beginning, so readers use this to skip duplicate blocks.
    """
    first: int
    """Timestamp of the oldest line, in nanoseconds."""
    last: int


class LogFileInfo(NamedTuple):
    """A log file's parsed name, disk usage and modification time."""

    path: Path
    service_id: str
    max_age: int
    service_name: str
    size: int
    mtime: float


class LogFileStore:
    """Reads, writes and prunes the log files in one directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._active_files: dict[str, Path] = {}
        """The file currently being appended to, by service ID."""
        self._lock = threading.RLock()
        """Prevents appending to a file while its oldest blocks are being dropped."""

    # -- writing ---------------------------------------------------------------------------------------------
    def write(
        self,
        block: BlockHeader,
        lines: Sequence[StoredLine],
        limits: LogLimits,
        *,
        now: float,
        service_limits: LogLimits | None = None,
    ) -> None:
        """Append a block of lines, first pruning the oldest files to make space. Raises OSError."""
        content = _encode_block(block, lines)
        needed_bytes = len(content) + _PAGE_SIZE
        with self._lock:
            self.prune(limits, now=now, needed_bytes=needed_bytes)
            if service_limits is not None:
                self.prune(
                    service_limits, now=now, needed_bytes=needed_bytes, service_id=block.origin.service_id
                )
            path = self._get_or_create_file(
                block.origin,
                service_limits or limits,
                now=now,
                max_age=service_limits.seconds if service_limits else 0,
            )
            self._append_to_file(path, block, content)

    def append(
        self, block: BlockHeader, lines: Sequence[StoredLine], limits: LogLimits, *, now: float
    ) -> None:
        """Like `write`, for frequent small blocks: it prunes only to make space for a whole new file."""
        content = _encode_block(block, lines)
        with self._lock:
            previous = self._active_files.get(block.origin.service_id)
            path = self._get_or_create_file(block.origin, limits, now=now, max_age=0)
            self._append_to_file(path, block, content)
            if path != previous:
                self.prune(limits, now=now, needed_bytes=limits.size // TARGET_FILE_COUNT)

    def _append_to_file(self, path: Path, block: BlockHeader, content: bytes) -> None:
        try:
            with path.open("ab") as file:
                file.write(content)
        except OSError:
            self._active_files.pop(block.origin.service_id, None)
            # On a full disk, every attempt would leave another empty file.
            if not path.stat().st_size:
                path.unlink()
            raise

    def _get_or_create_file(self, origin: LogOrigin, limits: LogLimits, *, now: float, max_age: int) -> Path:
        """Return the service's active file, rotating it if it is too old or too large."""
        path = self._active_files.get(origin.service_id)
        if path is not None:
            with suppress(FileNotFoundError):
                is_recent = now - int(path.name.partition(".")[0]) / 1000 < _DAY
                if is_recent and path.stat().st_size < limits.size // TARGET_FILE_COUNT:
                    return path
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        name = f"{int(now * 1000):014d}.{origin.service_id}.{max_age}.{origin.service_name}"
        path = self._directory / name.replace("/", "_")[:255]
        path.touch(mode=0o600)
        self._active_files[origin.service_id] = path
        return path

    def prune(self, limits: LogLimits, *, now: float, needed_bytes: int = 0, service_id: str = "") -> None:
        """Delete expired files, then the oldest files until `needed_bytes` more fit within the limit.

        If `service_id` is set, only that service's files are considered.
        """
        with self._lock:
            files = []
            for file in self._list_files(service_id):
                age = now - file.mtime
                if 0 < limits.seconds < age or 0 < file.max_age < age:
                    self._remove(file)
                else:
                    files.append(file)
            excess = sum(file.size for file in files) + needed_bytes - limits.size
            # Files written before the limit was lowered are too large to delete whole, so trim them.
            if excess > 0 and any(
                file.size > limits.size // TARGET_FILE_COUNT + _MAX_BLOCK_BYTES for file in files
            ):
                # Free extra space to cover partial pages and avoid rewriting a file for every new block.
                _drop_oldest_blocks(
                    files, excess + limits.size // TARGET_FILE_COUNT + len(files) * _PAGE_SIZE
                )
                files = list(self._list_files(service_id))
                excess = sum(file.size for file in files) + needed_bytes - limits.size
            for file in files:
                if excess > 0:
                    self._remove(file)
                    excess -= file.size

    def _remove(self, file: LogFileInfo) -> None:
        file.path.unlink(missing_ok=True)
        if self._active_files.get(file.service_id) == file.path:
            del self._active_files[file.service_id]

    def _list_files(self, service_filter: str = "") -> Sequence[LogFileInfo]:
        """List log files, oldest first, optionally for one service only."""
        files = []
        with suppress(FileNotFoundError):
            for path in sorted(self._directory.iterdir()):
                with suppress(FileNotFoundError, ValueError):  # deleted concurrently, or not a log file
                    status = path.stat()
                    size = -(-status.st_size // _PAGE_SIZE) * _PAGE_SIZE
                    _, service_id, max_age, name = path.name.split(".", 3)
                    files.append(LogFileInfo(path, service_id, int(max_age), name, size, status.st_mtime))
        return [file for file in files if service_filter in ("", file.service_id)]

    # -- reading ---------------------------------------------------------------------------------------------
    def read_blocks(
        self, name: str, *, since: int, until: int
    ) -> Iterator[tuple[BlockHeader, Sequence[StoredLine]]]:
        """Yield the blocks of a service, stack or task, oldest first.

        `name` is a service name or ID, a stack name, a task or container ID, or a container name (which ends
        with the task ID). `since` and `until` filter whole blocks only.
        """
        files = [file for file in self._list_files() if file.mtime + 1 >= since / 1e9]
        service_files = [file for file in files if name in (file.service_id, file.service_name)]
        seen = set[tuple[str, int]]()
        for file in service_files or files:
            for block, read_body, _ in _scan_blocks(file.path):
                key = block.container_id, block.number
                if key in seen or block.last < since or 0 < until < block.first:
                    continue
                if not service_files and not is_block_match(block, name):
                    continue
                with suppress(zlib.error, msgspec.DecodeError):
                    lines = msgspec.msgpack.decode(zlib.decompress(read_body()), type=list[StoredLine])
                    seen.add(key)
                    yield block, lines


def _encode_block(block: BlockHeader, lines: Sequence[StoredLine]) -> bytes:
    header = msgspec.msgpack.encode(block)
    body = zlib.compress(msgspec.msgpack.encode(lines), _COMPRESSION_LEVEL)
    return _BLOCK_PREAMBLE.pack(_MAGIC, len(header), len(body)) + header + body


def _drop_oldest_blocks(files: Sequence[LogFileInfo], excess: int) -> None:
    """Free `excess` bytes by trimming the oldest blocks from the start of the files."""
    block_ends = (
        [(block.last, file_index, end) for block, _, end in _scan_blocks(file.path)]
        for file_index, file in enumerate(files)
    )
    cut_offsets = dict[int, int]()
    for _, file_index, end in heapq.merge(*block_ends):
        if excess <= 0:
            break
        excess -= end - cut_offsets.get(file_index, 0)
        cut_offsets[file_index] = end
    # Rewrite the smallest remainders first, to free space for the larger ones.
    for file_index in sorted(
        cut_offsets, key=lambda file_index: files[file_index].size - cut_offsets[file_index]
    ):
        file, temporary = files[file_index], files[file_index].path.with_name("shortened")
        if cut_offsets[file_index] >= file.path.stat().st_size:
            file.path.unlink()
            continue
        try:
            temporary.touch(mode=0o600)
            with file.path.open("rb") as source, temporary.open("wb") as target:
                source.seek(cut_offsets[file_index])
                shutil.copyfileobj(source, target)
                target.flush()
                os.fsync(target.fileno())
            os.utime(temporary, (file.mtime, file.mtime))
            temporary.replace(file.path)
        finally:
            temporary.unlink(missing_ok=True)


def is_block_match(block: BlockHeader, name: str) -> bool:
    """Return True if `name` identifies the block's stack, task or container. Accepts ID prefixes."""
    if name and name == block.origin.stack:
        return True
    ids, id_prefix = (block.origin.task_id, block.container_id), name.rpartition(".")[2]
    return len(id_prefix) >= MIN_ID_PREFIX_LENGTH and any(full_id.startswith(id_prefix) for full_id in ids)


def _scan_blocks(path: Path) -> Iterator[tuple[BlockHeader, Callable[[], bytes], int]]:
    """Yield (header, body reader, end offset) for each block in a file."""
    try:
        file = path.open("rb")
    except FileNotFoundError:  # deleted concurrently
        return
    with file:
        size, end = os.fstat(file.fileno()).st_size, 0
        while len(preamble := file.read(_BLOCK_PREAMBLE.size)) == _BLOCK_PREAMBLE.size:
            magic, header_length, body_length = _BLOCK_PREAMBLE.unpack(preamble)
            end += _BLOCK_PREAMBLE.size + header_length + body_length
            if magic != _MAGIC or end > size:
                return
            with suppress(msgspec.DecodeError):
                block = msgspec.msgpack.decode(file.read(header_length), type=BlockHeader)
                yield block, partial(file.read, body_length), end
            file.seek(end)
