"""Lists a local tree and reads its blocks.

Contents are always hashed, because an edit can preserve a file's size and times. The tree is first walked
without reading anything, so one that exceeds the limits is rejected quickly.
"""

from __future__ import annotations

import os
import re
import stat
import subprocess
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from client.errors import CliError
from cluster.api.project_files import (
    BINARY,
    DATABASE_MARKERS,
    HELD,
    IGNORED,
    MAX_TREE_BYTES,
    MAX_TREE_ENTRIES,
    OWNED,
    TRACKED,
    Entries,
    Entry,
    hash_block,
    iter_ancestors,
    read_blocks,
)

_DATABASE_HEADERS = (b"SQLite format 3\0", b"\x37\x7f\x06", b"REDIS00")
"""SQLite, its write-ahead log, and Redis."""
_DATABASE_FILE = re.compile(rb"(\.(aof|mdb|duckdb|mv\.db)|(db|sqlite3?)-(wal|shm|journal))$")


class TreeTooLarge(Exception):
    def __init__(self) -> None:
        super().__init__(
            f"exceeds the upload limit of {MAX_TREE_BYTES // 10**9} GB or {MAX_TREE_ENTRIES:,} files"
        )


class LocalTree(NamedTuple):
    root: str
    owner: int
    """The UID that owns the checkout."""
    file_name: bytes = b""
    """If `root` is a file, its name in the tree."""
    included: Collection[bytes] = (b"",)
    """The mounted paths. Nothing else leaves this computer."""
    excluded: Collection[bytes] = ()
    """Directories whose contents belong to other trees."""
    is_writable: bool = False
    is_live: bool = False
    """True if the cluster has the volume. Databases and unreadable paths are then listed without contents."""

    def locate(self, path: bytes) -> bytes:
        root = os.fsencode(self.root)
        return root if self.file_name or not path else root + b"/" + path


def scan_tree(tree: LocalTree) -> dict[bytes, Entry]:
    """Return the entries, without sockets, pipes and devices. Raises TreeTooLarge or CliError."""
    entries, size = {}, 0
    try:
        for entry in _walk(tree):
            entries[entry.path] = entry
            size += entry.size
            if size > MAX_TREE_BYTES or len(entries) > MAX_TREE_ENTRIES:
                raise TreeTooLarge
        for path, entry in entries.items():
            if entry.kind == "file":
                entries[path] = _hash_file(tree, entry)
    except OSError as error:
        raise _build_read_error(error) from error
    return {b"": Entry(b""), **entries} if tree.file_name else entries


def _walk(tree: LocalTree) -> Iterator[Entry]:
    needed = {path for included in tree.included for path in (included, *iter_ancestors(included))}
    pending = [(tree.file_name, False, 0)]
    while pending:
        path, is_mounted, held = pending.pop()
        try:
            status = os.lstat(tree.locate(path))
        except (FileNotFoundError, NotADirectoryError):
            continue
        flags = held | OWNED * (status.st_uid == tree.owner)
        entry = Entry(
            path, "directory", stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid, flags=flags
        )
        if stat.S_ISREG(status.st_mode):
            yield replace(entry, kind="file", size=status.st_size, mtime=max(int(status.st_mtime), 0))
        elif stat.S_ISLNK(status.st_mode):
            yield replace(entry, kind="link", mode=0o777, content=os.readlink(tree.locate(path)))
        elif stat.S_ISDIR(status.st_mode):
            try:
                names = [] if path in tree.excluded else os.listdir(tree.locate(path))
            except PermissionError:
                if not tree.is_live:
                    raise
                names, held = [], HELD
            if tree.is_writable and _is_database(names):
                names, held = [] if tree.is_live else names, HELD
            if tree.is_writable and path.endswith(b"__pycache__"):
                names = []  # both sides regenerate these, so they would always conflict
            yield replace(entry, flags=flags | held)
            is_mounted = is_mounted or path in tree.included
            children = (os.path.join(path, name) for name in names)
            pending += ((child, is_mounted, held) for child in children if is_mounted or child in needed)


def _is_database(names: Collection[bytes]) -> bool:
    is_leveldb = b"CURRENT" in names and any(name.startswith(b"MANIFEST-") for name in names)
    return is_leveldb or not DATABASE_MARKERS.isdisjoint(names)


def _hash_file(tree: LocalTree, entry: Entry) -> Entry:
    held = replace(entry, size=0, flags=entry.flags | HELD)
    digests, size, flags = [], 0, entry.flags
    flags |= HELD if tree.is_writable and _DATABASE_FILE.search(entry.path) else 0
    try:
        with open(tree.locate(entry.path), "rb") as file:
            for block in filter(None, read_blocks(file, entry.size)):
                if tree.is_writable and not size:
                    flags |= HELD * block.startswith(_DATABASE_HEADERS) | BINARY * (b"\0" in block)
                if tree.is_live and flags & HELD:
                    return held
                digests.append(hash_block(block))
                size += len(block)
    except (PermissionError, FileNotFoundError):
        if not tree.is_live:
            raise
        return held
    return replace(entry, size=size, content=b"".join(digests), flags=flags)


def read_git_flags(source: str, *, is_file: bool = False) -> Mapping[bytes, int] | None:
    """Return the flags of the paths that Git does not ignore, or None outside a repository."""
    directory, name = os.path.split(source) if is_file else (source, ".")
    listing = ("ls-files", "-zt", "--cached", "--others", "--exclude-standard", "--", name)
    with suppress(OSError, subprocess.CalledProcessError):
        command = ("git", "-C", directory, "-c", "core.fsmonitor=", *listing)
        output = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=True).stdout
        flags: dict[bytes, int] = {}
        for line in output.split(b"\0")[:-1]:
            for path in (line[2:], *iter_ancestors(line[2:])):
                flags[path] = flags.get(path, 0) | (0 if line.startswith(b"?") else TRACKED)
        return flags
    return None


def add_git_flags(entries: Entries, flags: Mapping[bytes, int]) -> dict[bytes, Entry]:
    return {
        path: replace(entry, flags=entry.flags | flags.get(path, IGNORED)) for path, entry in entries.items()
    }


def iter_blocks(tree: LocalTree, entries: Entries, digests: Collection[bytes]) -> Iterator[bytes]:
    """Yield each of the blocks once. Raises CliError if a file no longer has it."""
    wanted = {*digests}
    for entry in entries.values():
        if wanted.isdisjoint(entry.blocks):
            continue
        try:
            with open(tree.locate(entry.path), "rb") as file:
                for digest, block in zip(entry.blocks, read_blocks(file, entry.size), strict=True):
                    if digest not in wanted:
                        continue
                    if hash_block(block) != digest:
                        name = os.fsdecode(tree.locate(entry.path))
                        raise CliError(f"{name} changed during the deployment. Rerun the command")
                    wanted.remove(digest)
                    yield block
        except OSError as error:
            raise _build_read_error(error) from error


def _build_read_error(error: OSError) -> CliError:
    return CliError(f"cannot read {os.fsdecode(error.filename or 'a mounted file')}: {error.strerror}")
