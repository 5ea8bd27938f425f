"""Asks Git which of a checkout's files are code, and removes what differs between checkouts of one commit."""

from __future__ import annotations

import os
import re
import stat
import subprocess
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from shoal_common.api.stacks.project_files import (
    HELD,
    IGNORED,
    TRACKED,
    Entries,
    Entry,
    get_parent,
    iter_ancestors,
)

STANDARD_UMASK = 0o022
_KEY_FILE = re.compile(rb"(.*/)?(id_[a-z0-9]+|acme\.json|\.pgpass|.*\.(key|pem))")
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


def read_git_tree(source: str, entries: Entries, *, is_file: bool = False) -> GitTree:
    """Describe the scanned entries of `source`. Outside a repository, they are returned as they are."""
    directory, name = os.path.split(source) if is_file else (source, ".")
    if (umask := find_umask(directory)) is None:
        return GitTree(entries)
    # Without files, Git need not run.
    listed = _list_files(os.fsencode(directory), name, entries) if len(entries) > 1 else {}
    if listed is None:
        return GitTree(entries)
    flags: dict[bytes, int] = {}
    for path, tag in listed.items():
        for own in (path, *iter_ancestors(path)):
            flags[own] = flags.get(own, 0) | (0 if tag == b"?" else TRACKED)
    # macOS opens a file under either Unicode form of its name, but Linux does not.
    composed = {path: _compose(path) for path in entries if not path.isascii()}
    names = {
        path: name
        for path, name in composed.items()
        if flags.get(name, 0) & TRACKED and name not in entries and not flags.get(path, 0) & TRACKED
    }
    described = {}
    for path in sorted(entries):
        if (parent := get_parent(path)) in names and path not in names:
            names[path] = names[parent] + path.removeprefix(parent)
        own = names.get(path, path)
        entry = replace(
            entries[path], path=own, flags=entries[path].flags | flags.get(own, flags.get(path, IGNORED))
        )
        is_private = entry.flags & HELD or (entry.flags & IGNORED and (is_file or _KEY_FILE.fullmatch(own)))
        described[own] = entry if is_private else undo_umask(entry, umask)
    parents = {*map(get_parent, filter(None, entries))}
    unfetched = {path for path in listed if path in entries and entries[path].kind == "directory"} - parents
    unfetched |= {
        own for path, tag in listed.items() if tag == b"S" for own in (path, *iter_ancestors(path))
    } - described.keys()
    spellings = {name: path for path, name in names.items()}
    return GitTree(described, spellings, tuple(sorted(unfetched)), umask, is_repository=True)


def find_umask(directory: str) -> int | None:
    """Return the umask that the checkout around a directory was made with, or None if there is none."""
    for parent in (Path(directory), *Path(directory).parents):
        for name in (".git/HEAD", ".git"):  # a worktree or a submodule has only a file
            with suppress(OSError):
                if stat.S_ISREG(mode := (parent / name).stat().st_mode):
                    return ~(mode | (mode & 0o044) >> 2) & 0o077
    return None


def undo_umask(entry: Entry, umask: int) -> Entry:
    """Return the entry with the mode that the standard umask gives it, unless someone has chosen its mode."""
    full = 0o777 if entry.mode & 0o100 else 0o666
    is_default = entry.kind != "link" and entry.mode == full & ~umask
    return replace(entry, mode=full & ~STANDARD_UMASK) if is_default else entry


def filter_ignored(directory: str, paths: Iterable[bytes]) -> set[bytes]:
    """Return the paths that Git ignores. They need not exist, so each is also tried as a directory."""
    candidates = b"".join(b"./%b\0./%b/\0" % (path, path) for path in paths)
    output = (
        _run(os.fsencode(directory), "check-ignore", "-z", "--stdin", stdin=candidates)
        if candidates
        else None
    )
    return {path[2:].rstrip(b"/") for path in (output or b"").split(b"\0")[:-1]}


def _list_files(
    directory: bytes, name: str, entries: Entries, prefix: bytes = b""
) -> dict[bytes, bytes] | None:
    """Return the status tags of the files that Git does not ignore, also in nested repositories."""
    output = _run(
        directory, "ls-files", "-zt", "--cached", "--others", "--exclude-standard", "--", f":(literal){name}"
    )
    if output is None:
        return None
    listed = {prefix + line[2:].rstrip(b"/"): line[:1] for line in output.split(b"\0")[:-1]}
    for path in [path for path in listed if path in entries and entries[path].kind == "directory"]:
        nested = os.path.join(directory, path.removeprefix(prefix))
        if path != b"." and os.path.lexists(nested + b"/.git"):
            files = _list_files(nested, ".", entries, path + b"/") or {}
            listed |= dict.fromkeys(files, b"?") if listed[path] == b"?" else files
    return listed


def _run(directory: bytes, *arguments: str, stdin: bytes = b"") -> bytes | None:
    # Without a file system monitor, these commands run nothing that the repository names. It is therefore
    # safe to read another user's checkout, as CI jobs in containers do.
    options = ("-c", "core.fsmonitor=", "-c", "safe.directory=*")
    with suppress(OSError, subprocess.CalledProcessError):
        command = ("git", "-C", os.fsdecode(directory), *options, *arguments)
        return subprocess.run(command, input=stdin, capture_output=True, check=True).stdout
    return None


def _compose(path: bytes) -> bytes:
    return os.fsencode(unicodedata.normalize("NFC", os.fsdecode(path)))
