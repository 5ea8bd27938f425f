"""Asks Git which of a checkout's files are code, and removes what differs between checkouts of one commit."""

from __future__ import annotations

import os
import re
import stat
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Literal, NamedTuple

from msgspec.structs import replace

from shoal.deploy.git_query import (
    Unknown,
    ask_git,
    ask_without_repository,
    find_repository,
    get_label,
)
from shoal.deploy.project.files.work_tree import STANDARD_UMASK, WorkTree, find_work_tree
from shoal_common.api.stacks.project_files import (
    GROUP_CHOSEN,
    HELD,
    IGNORED,
    TRACKED,
    Entries,
    Entry,
    get_parent,
    iter_ancestors,
)

Status = Literal["tracked", "untracked", "ignored"]
_KEY_FILE = re.compile(rb"(.*/)?(id_[a-z0-9]+|acme\.json|\.pgpass)|.*\.(key|pem)")
"""Programs refuse such a file if others can read it, so its mode is deliberate whatever the umask."""


class GitTree(NamedTuple):
    """A tree's entries, with Git's flags, names and modes."""

    entries: Entries
    spellings: dict[bytes, bytes] = {}
    """The names on disk of the paths that Git spells differently."""
    unfetched: tuple[bytes, ...] = ()
    """Submodules that are not initialized, and paths that a sparse checkout leaves out."""
    umask: int = STANDARD_UMASK
    is_repository: bool = False
    unknown: Unknown | None = None
    """Set if Git did not describe the files of this checkout."""
    narrowed: dict[bytes, Entry] = {}
    """The entries that lose a write permission with the umask, as they are on disk."""


class _Listed(NamedTuple):
    """A file that Git does not ignore."""

    tag: bytes = b"?"
    mode: int = 0


def read_git_tree(
    source: str, entries: Entries, *, is_file: bool = False, is_writable: bool = False
) -> GitTree:
    """Describe the scanned entries of `source`. Outside a repository, they are returned as they are."""
    directory, name = os.path.split(source) if is_file else (source, ".")
    if not (root := find_repository(directory)):
        return GitTree(entries)
    work_tree = find_work_tree(directory) or WorkTree(root)
    # Without files, Git need not run.
    listed = _list_files(work_tree, directory, [name], entries) if len(entries) > 1 else {}
    if isinstance(listed, Unknown):
        return GitTree(entries, unknown=listed)
    if is_file and not work_tree.has_case:  # the mount names the file
        listed = {os.fsencode(name): file for file in listed.values()}
    flags: dict[bytes, int] = {}
    for path, file in listed.items():
        for own in (path, *iter_ancestors(path)):
            flags[own] = flags.get(own, 0) | (0 if file.tag == b"?" else TRACKED)
    # macOS opens a file under either Unicode form of its name, but Linux does not.
    fold = _compose if work_tree.has_case else _fold_case
    lacking = [path for path in flags if flags[path] and path not in entries]
    indexed = {path if work_tree.has_case else fold(path): path for path in lacking}
    untracked = {fold(path) for path in flags if not flags[path]}
    names, described, narrowed = dict[bytes, bytes](), dict[bytes, Entry](), dict[bytes, Entry]()
    for path in sorted(entries):
        if not flags.get(path) and fold(path) in indexed:
            names[path] = indexed[fold(path)]
        elif not flags.get(path) and (parent := get_parent(path)) in names:
            names[path] = names[parent] + path.removeprefix(parent)
        own = names.get(path, path)
        status = flags.get(own) or (0 if fold(path) in untracked else IGNORED)
        entry = replace(entries[path], path=own, flags=entries[path].flags | status)
        is_private = entry.flags & HELD or (entry.flags & IGNORED and (is_file or _KEY_FILE.fullmatch(own)))
        if not work_tree.has_modes:
            location = source if is_file else os.path.join(source, os.fsdecode(path))
            entry = _restore_mode(entry, listed.get(own, _Listed()).mode, location, can_link=not is_file)
        is_shared = is_writable and entry.kind != "link" and entry.mode & 0o020
        if is_shared and entry.gid != work_tree.gid and has_foreign_group(entry):
            described[own] = replace(entry, flags=entry.flags | GROUP_CHOSEN)
        elif is_private or (is_shared and work_tree.was_chmodded):
            described[own] = entry
        else:
            described[own] = undo_umask(entry, work_tree.umask)
        if entry.mode & ~described[own].mode:
            narrowed[own] = entry
    # The index can spell one directory in several ways.
    for own in {above for path in names.values() for above in iter_ancestors(path)} - described.keys():
        described[own] = replace(described[b""], path=own)
    parents = {*map(get_parent, filter(None, entries))}
    unfetched = {path for path in listed if path in entries and entries[path].kind == "directory"} - parents
    # Of two files whose names differ only in case, such a checkout has only one.
    present = set() if work_tree.has_case else {*map(fold, described)}
    unfetched |= {
        own
        for path in lacking
        if path in listed and (listed[path].tag == b"S" or fold(path) in present)
        for own in (path, *iter_ancestors(path))
    } - described.keys()
    spellings = {name: path for path, name in names.items()}
    return GitTree(
        described, spellings, tuple(sorted(unfetched)), work_tree.umask, is_repository=True, narrowed=narrowed
    )


def read_git_file(source: str, entry: Entry) -> Entry:
    """Describe a file that is mounted by itself."""
    name = os.fsencode(os.path.basename(source))
    described = read_git_tree(source, {b"": Entry(b""), name: entry}, is_file=True).entries
    return replace(described.get(name, entry), path=entry.path)


def _restore_mode(entry: Entry, indexed_mode: int, location: str, *, can_link: bool) -> Entry:
    """Return the entry as on a file system with modes.

    A program is executable whatever the index says, because such a checkout commits new files as 0644.
    """
    if entry.kind != "file":
        return replace(entry, mode=0o755) if entry.kind == "directory" else entry
    head = b""
    if not indexed_mode & 0o100:
        with suppress(OSError), open(location, "rb") as file:
            head = file.read(4096)
    if stat.S_ISLNK(indexed_mode) and can_link and head and b"\0" not in head and b"\n" not in head:
        return replace(entry, kind="link", mode=0o777, size=0, mtime=0, content=head)
    is_program = head.startswith((b"#!/", b"#! /", b"\x7fELF"))
    return replace(entry, mode=0o755 if indexed_mode & 0o100 or is_program else 0o644)


def has_foreign_group(entry: Entry) -> bool:
    """Return True if the entry's group is not one that its owner or this user would give it by default."""
    return entry.gid not in (entry.uid, os.getegid())


def undo_umask(entry: Entry, umask: int) -> Entry:
    """Return the entry with the mode that the standard umask gives it, unless someone has chosen its mode."""
    full = 0o777 if entry.mode & 0o100 else 0o666
    is_default = entry.kind != "link" and entry.mode == full & ~umask
    return replace(entry, mode=full & ~STANDARD_UMASK) if is_default else entry


def read_statuses(paths: Iterable[str]) -> dict[str, Status]:
    """Return how Git treats the files that the paths lead to. Without an answer, none counts as code."""
    groups: dict[WorkTree, dict[str, str]] = {}
    statuses: dict[str, Status] = dict.fromkeys(paths, "untracked")
    for path in statuses:
        if work_tree := find_work_tree(os.path.dirname(real := os.path.realpath(path))):
            groups.setdefault(work_tree, {})[path] = os.path.relpath(real, work_tree.root)
    for work_tree, names in groups.items():
        if not isinstance(listed := _list_files(work_tree, work_tree.root, names.values(), {}), Unknown):
            fold = _compose if work_tree.has_case else _fold_case
            tags = {fold(path): file.tag for path, file in listed.items()}
            for path, name in names.items():
                tag = tags.get(fold(os.fsencode(name)))
                statuses[path] = "ignored" if tag is None else "untracked" if tag == b"?" else "tracked"
    return statuses


def list_ignored(directory: str) -> list[str]:
    """Return the directory's ignored files. A directory that has no others is listed as a whole."""
    output = get_label(
        ask_git(directory, "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
    )
    return [path.decode(errors="replace") for path in output.split(b"\0") if path]


def list_converted(source: str) -> list[str]:
    """Return the files in `source` that are committed with LF but have CRLF, unless an attribute asks for it.

    `core.autocrlf` does not tell, because Git for Windows and Git in WSL have separate settings.
    """
    directory, name = (source, ".") if os.path.isdir(source) else os.path.split(source)
    output = get_label(ask_git(directory, "ls-files", "-z", "--eol", "--", f":(literal){name}"))
    return [
        os.path.join(directory, path.decode(errors="replace"))
        for facts, _, path in (line.partition(b"\t") for line in output.split(b"\0"))
        if facts.split()[:2] == [b"i/lf", b"w/crlf"] and b"eol=crlf" not in facts
    ]


def filter_ignored(
    directory: str, paths: Iterable[bytes], *, root: str = "/", are_files: bool = False
) -> set[bytes] | Unknown:
    """Return the paths that Git ignores. They need not exist, so each is also tried as a directory.

    `root` is the directory of an extracted commit, which has no repository.
    """
    directory, locate = os.path.realpath(directory), cache(find_repository)
    groups: dict[str, dict[bytes, bytes]] = {}
    for path in paths:
        location = os.path.normpath(os.path.join(directory, os.fsdecode(path)))
        parent = os.path.dirname(location)
        # Git rejects a path beyond a symlink, and a submodule has its own rules.
        if os.path.realpath(parent) == parent and (
            top := locate(parent) if root == "/" else os.path.realpath(root)
        ):
            for ending in ("",) if are_files or os.path.islink(location) else ("", "/"):
                groups.setdefault(top, {})[os.fsencode(f"./{os.path.relpath(location, top)}{ending}")] = path
    ask, ignored = ask_git if root == "/" else ask_without_repository, set[bytes]()
    for top, names in groups.items():
        request = b"".join(name + b"\0" for name in names)
        result = ask(top, "check-ignore", "-z", "--stdin", stdin=request)
        if isinstance(result, Unknown):  # with the index, Git also rejects a path in an unfetched submodule
            result = ask(top, "check-ignore", "--no-index", "-z", "--stdin", stdin=request)
        if isinstance(result, Unknown):
            return result
        answers = {*map(_compose, get_label(result).split(b"\0"))}
        ignored.update(path for name, path in names.items() if _compose(name) in answers)
    return ignored


def _list_files(
    work_tree: WorkTree, directory: str, names: Iterable[str], entries: Entries, prefix: bytes = b""
) -> dict[bytes, _Listed] | Unknown:
    """Return the files that Git does not ignore, also in nested repositories."""
    # The directory itself may be spelled differently in the index.
    start, magic = (directory, "literal") if work_tree.has_case else (work_tree.root, "literal,icase")
    above = Path(directory).relative_to(start)
    arguments = ("ls-files", "-zt", "--stage", "--cached", "--others", "--exclude-standard", "--")
    result = ask_git(start, *arguments, *(f":({magic}){above / name}" for name in names))
    if isinstance(result, Unknown):
        return result
    listed = {}
    for line in get_label(result).split(b"\0")[:-1]:
        file = _Listed() if line.startswith(b"?") else _Listed(line[:1], int(line[2:8], 8))
        parts = (line.partition(b"\t")[2] if file.mode else line[2:]).rstrip(b"/").split(b"/")
        listed[prefix + (b"/".join(parts[len(above.parts) :]) or b".")] = file
    for path in [path for path in listed if path in entries and entries[path].kind == "directory"]:
        nested = os.path.join(directory, os.fsdecode(path.removeprefix(prefix)))
        if os.path.lexists(f"{nested}/.git"):
            files = _list_files(work_tree._replace(root=nested), nested, ["."], entries, path + b"/")
            if isinstance(files, Unknown):
                continue  # its files count as ignored, which protects them most
            listed |= dict.fromkeys(files, _Listed()) if listed[path].tag == b"?" else files
    return listed


def _compose(path: bytes) -> bytes:
    return path if path.isascii() else os.fsencode(unicodedata.normalize("NFC", os.fsdecode(path)))


def _fold_case(path: bytes) -> bytes:
    return os.fsencode(os.fsdecode(_compose(path)).lower())
