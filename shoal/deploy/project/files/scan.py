"""Lists a local tree and reads its blocks.

Contents are always hashed, because an edit can preserve a file's size and times. The tree is first walked
without reading anything, so one that exceeds the limits is rejected quickly.
"""

from __future__ import annotations

import os
import re
import stat
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec.structs import replace

from shoal.client.builder.dockerignore import IgnoreMatcher
from shoal.client.errors import CliError
from shoal.client.util.humanize import format_decimal_size
from shoal.deploy.project.files.sources import format_project_path
from shoal_common.api.stacks.project_files import (
    BINARY,
    HELD,
    MAX_TREE_BYTES,
    MAX_TREE_ENTRIES,
    OWNED,
    UNWANTED_NAMES,
    Entries,
    Entry,
    get_parent,
    hash_block,
    is_database_directory,
    iter_ancestors,
    read_blocks,
)

MAX_READ_ONLY_DEPTH = 256
"""An image with much deeper paths takes minutes to import."""
_RECOVERY_FILE = re.compile(rb'(?s).{0,8}\{\s*"ClusterID"\s*:.*"Key"\s*:\s*"AGE-SECRET-KEY-')
"""The key to all backups of a cluster. The guide has users write it to their current directory."""
_DATABASE_HEADERS = (b"SQLite format 3\0", b"\x37\x7f\x06", b"REDIS00")
"""SQLite, its write-ahead log, and Redis."""
_DATABASE_FILE = re.compile(rb"(\.(aof|mdb|duckdb|mv\.db)|(db|sqlite3?)-(wal|shm|journal))$")


class TreeTooLarge(Exception):
    def __init__(self, largest: Sequence[str]) -> None:
        super().__init__(
            f"exceeds the upload limit of {MAX_TREE_BYTES // 10**9} GB or {MAX_TREE_ENTRIES:,} files, mostly "
            f"because of {', '.join(largest)}"
        )


class FileChanged(CliError):
    """A file was saved after it had been compared with the cluster."""

    def __init__(self, path: bytes) -> None:
        self.problem = f"{os.fsdecode(path)} changed during the deployment"
        super().__init__(f"{self.problem}. Rerun the command")


class LocalTree(NamedTuple):
    root: str
    owner: int
    """The UID that owns the checkout."""
    file_name: bytes = b""
    """If `root` is a file, its name in the tree."""
    included: Collection[bytes] = (b"",)
    """The mounted paths. Nothing else leaves this computer."""
    nested: Collection[bytes] = ()
    """Directories whose contents belong to other trees."""
    is_writable: bool = False
    is_live: bool = False
    """True if the cluster has the volume. Databases and unreadable paths are then listed without contents."""
    hidden: Set[bytes] = frozenset()
    """Paths that other mounts cover. They are listed as empty mount points."""
    patterns: IgnoreMatcher | None = None
    """The project's exclusions."""
    prefix: str = "."
    """The path of the root in the project."""
    spellings: Mapping[bytes, bytes] = {}
    """See `GitTree.spellings`."""

    def locate(self, path: bytes) -> bytes:
        root = os.fsencode(self.root)
        return root if self.file_name or not path else root + b"/" + self.spellings.get(path, path)

    def get_project_path(self, path: bytes) -> str:
        return os.path.normpath(os.path.join(self.prefix, "" if self.file_name else os.fsdecode(path)))

    def is_excluded(self, path: bytes, *, is_directory: bool = False) -> bool:
        if self.patterns is None or not self.patterns.is_excluded(name := self.get_project_path(path)):
            return False
        return not (is_directory and self.patterns.may_include_descendants(name))


class Scan(NamedTuple):
    entries: Entries
    skipped: Sequence[bytes] = ()
    """Paths that exist, but must not leave this computer."""
    recovery_files: Sequence[bytes] = ()
    has_crlf: bool = False


def scan_tree(tree: LocalTree) -> Scan:
    """List the tree, without sockets, pipes and devices. Raises TreeTooLarge or CliError."""
    entries, size = dict[bytes, Entry](), 0
    skipped, recovery_files, crlf_files = list[bytes](), list[bytes](), list[bytes]()
    try:
        for entry in _walk(tree, skipped):
            entries[entry.path] = entry
            size += entry.size
            if not tree.is_writable and entry.path.count(b"/") > MAX_READ_ONLY_DEPTH:
                raise CliError(
                    f"cannot mount {format_project_path(tree.prefix)} read-only: it is more than "
                    f"{MAX_READ_ONLY_DEPTH} directories deep. Remove `:ro`, or mount a smaller directory"
                )
            if size > MAX_TREE_BYTES or len(entries) > MAX_TREE_ENTRIES:
                raise TreeTooLarge(_name_largest(tree, entries, by_size=size > MAX_TREE_BYTES))
        for path, entry in [*entries.items()]:
            if entry.kind != "file" or path in tree.hidden:
                continue
            if (hashed := _hash_file(tree, entry, crlf_files)) is None:
                recovery_files.append(entries.pop(path).path)
            else:
                entries[path] = hashed
    except OSError as error:
        raise _build_read_error(error) from error
    root = {b"": Entry(b"")} if tree.file_name else {}
    return Scan(root | entries, (*skipped, *recovery_files), recovery_files, bool(crlf_files))


def _name_largest(tree: LocalTree, entries: Entries, *, by_size: bool) -> list[str]:
    """Name the innermost paths that hold much of what has been seen so far."""
    totals = Counter[bytes]()
    for entry in entries.values():
        for path in (entry.path, *iter_ancestors(entry.path)):
            totals[path] += entry.size if by_size else 1
    large = {path for path, total in totals.items() if total * 4 > totals[b""]}
    large -= {above for path in large for above in iter_ancestors(path)}
    return [
        f"{format_project_path(tree.get_project_path(path))} "
        + (f"({format_decimal_size(totals[path])})" if by_size else f"({totals[path]:,} files or more)")
        for path in sorted(large, key=lambda path: -totals[path])
    ]


def _walk(tree: LocalTree, skipped: list[bytes]) -> Iterator[Entry]:
    needed = {path for included in tree.included for path in (included, *iter_ancestors(included))}
    named = {path.lower(): path for path in (*tree.hidden, *tree.nested, *needed)}

    def respell(path: bytes, siblings: Collection[bytes]) -> bytes:
        """Use the Compose file's spelling if the file system ignores case."""
        other = named.get(path.lower(), path)
        is_alias = (
            other != path
            and get_parent(other) == get_parent(path)
            and os.path.basename(other) not in siblings
        )
        return other if is_alias and os.path.lexists(tree.locate(other)) else path

    pending = [(tree.file_name, False, 0)]
    while pending:
        path, is_mounted, held = pending.pop()
        try:
            status = os.lstat(tree.locate(path))
        except FileNotFoundError, NotADirectoryError:
            continue
        flags = held | OWNED * (status.st_uid == tree.owner)
        entry = Entry(
            path, "directory", stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid, flags=flags
        )
        is_excluded = tree.is_excluded(path, is_directory=stat.S_ISDIR(status.st_mode))
        if path in tree.hidden and path not in needed:
            if not stat.S_ISLNK(status.st_mode):
                yield entry if stat.S_ISDIR(status.st_mode) else replace(entry, kind="file")
        elif is_excluded or (os.path.basename(path) in UNWANTED_NAMES and path not in needed):
            skipped.append(path)
            if not path and not tree.is_writable:
                yield Entry(path)
        elif stat.S_ISREG(status.st_mode):
            yield replace(entry, kind="file", size=status.st_size, mtime=max(int(status.st_mtime), 0))
        elif stat.S_ISLNK(status.st_mode):
            yield replace(entry, kind="link", mode=0o777, content=os.readlink(tree.locate(path)))
        elif stat.S_ISDIR(status.st_mode):
            try:
                names = [] if path in tree.nested else os.listdir(tree.locate(path))
            except PermissionError:
                if not tree.is_live:
                    raise
                names, held = [], HELD
            if tree.is_writable and is_database_directory(set(names).__contains__, names.copy):
                names, held = [] if tree.is_live else names, HELD
            if tree.is_writable and path.endswith(b"__pycache__"):
                names = []  # both sides regenerate these, so they would always conflict
            yield replace(entry, flags=flags | held)
            is_mounted = (is_mounted and path not in tree.hidden) or path in tree.included
            children = (respell(os.path.join(path, name), names) for name in names)
            pending += ((child, is_mounted, held) for child in children if is_mounted or child in needed)


def _hash_file(tree: LocalTree, entry: Entry, crlf_files: list[bytes]) -> Entry | None:
    """Return None for a recovery file, unless it is mounted by itself."""
    is_source = bool(tree.file_name) or entry.path in tree.included
    held = replace(entry, size=0, flags=entry.flags | HELD)
    digests, size, flags = [], 0, entry.flags
    flags |= HELD if tree.is_writable and _DATABASE_FILE.search(entry.path) else 0
    try:
        with open(tree.locate(entry.path), "rb") as file:
            for block in filter(None, read_blocks(file, entry.size)):
                if not size and not is_source and _RECOVERY_FILE.match(block):
                    return None
                if not size and b"\0" not in block and b"\r\n" in block:
                    crlf_files.append(entry.path)
                if tree.is_writable and not size:
                    flags |= HELD * block.startswith(_DATABASE_HEADERS) | BINARY * (b"\0" in block)
                if tree.is_live and flags & HELD:
                    return held
                digests.append(hash_block(block))
                size += len(block)
    except PermissionError, FileNotFoundError:
        if not tree.is_live:
            raise
        return held
    return replace(entry, size=size, content=b"".join(digests), flags=flags)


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
                        raise FileChanged(tree.locate(entry.path))
                    wanted.remove(digest)
                    yield block
        except FileNotFoundError as error:
            raise FileChanged(tree.locate(entry.path)) from error
        except OSError as error:
            raise _build_read_error(error) from error


def _build_read_error(error: OSError) -> CliError:
    message = f"cannot read {os.fsdecode(error.filename or 'a mounted file')}: {error.strerror}"
    if isinstance(error, PermissionError):
        message += (
            ". To upload it, deploy as a user who can read it. To leave it on this computer, list it under "
            "`x-shoal: {exclude: [...]}` in the Compose file"
        )
    return CliError(message)
