"""Reads the part of a local tree that a project's mounts show, and lists it for a volume or an image."""

import hashlib
import os
import posixpath
import socket
from collections.abc import Collection, Iterator, Mapping, Sequence, Set

from msgspec.structs import replace

from shoal.deploy.git_query import (
    Unknown,
)
from shoal.deploy.project.files.git import GitTree, filter_ignored, read_git_tree
from shoal.deploy.project.files.notes import EXCLUDE_HINT
from shoal.deploy.project.files.scan import LocalTree, Scan, TreeTooLarge, scan_tree
from shoal.deploy.project.files.sources import Bind, Checkout, Source
from shoal.deploy.project.files.sync import Transfer
from shoal.deploy.project.files.work_tree import find_work_tree
from shoal_common.api.stacks.project_files import (
    IGNORED,
    OWNED,
    TRACKED,
    UNWANTED_NAMES,
    Entries,
    Entry,
    Listing,
    get_parent,
    hash_buckets,
    iter_ancestors,
    sign_immutable,
    sign_writable,
)
from shoal_common.api.storage.file_deliveries import format_paths
from shoal_common.api.storage.sticky_paths import is_subpath

FILE_NAME = "file"
"""The name of a single file in its content image."""
Mounts = Mapping[Bind, bytes]
"""The mounts of one tree, each with its path in the tree."""


def list_content(
    checkout: Checkout, binds: Sequence[Bind], mount_points: Sequence[bytes], base_image: str
) -> Transfer:
    """List a read-only source. `mount_points` are directories that it must contain. Raises FieldError."""
    source = binds[0].source
    file_name = FILE_NAME.encode() * (source.kind == "file")
    mounts = dict.fromkeys(binds, file_name)
    tree = LocalTree(source.real, checkout.owner, file_name, hidden=_find_hidden(mounts))
    tree, scan, git = _read(checkout, binds[0], tree)
    entries = {**git.entries}
    for point in mount_points:
        for path in (point, *iter_ancestors(point)):
            entries.setdefault(path, Entry(path))
    listing = Listing(
        buckets=hash_buckets(entries.values(), sign_immutable),
        base_image=base_image,
        hidden=tuple(sorted(tree.hidden)),
        umask=git.umask & ~0o022,
    )
    return Transfer(
        source,
        tree,
        entries,
        listing,
        mounts,
        is_in_git=git.is_repository,
        git_failure=git.unknown,
        unfetched=git.unfetched,
        has_crlf=scan.has_crlf,
        recovery_files=scan.recovery_files,
    )


def keep_missing(checkout: Checkout, transfer: Transfer) -> bool:
    """Keep the deployed read-only files that this checkout never had. Return True if there are any.

    These are the ignored ones, and all of them if the source is empty. An ignored directory with files, such
    as build output, is replaced as a whole.
    """
    deleted, entries = transfer.comparison.deleted, transfer.entries
    if not deleted or transfer.tree.file_name or not checkout.root:
        return False
    deleted = tuple(
        path
        for path in deleted
        if not transfer.tree.is_excluded(path) and posixpath.basename(path) not in UNWANTED_NAMES
    )
    lacking = _require_ignored(transfer, deleted, checkout.root)
    filled = {get_parent(path) for path in entries if path and not posixpath.basename(path).startswith(b".")}
    kept = [
        path
        for path in deleted
        if (path in lacking and (entries[get_parent(path)].is_revisioned or get_parent(path) not in filled))
        or (transfer.source.is_empty and not transfer.is_in_git)
        or not {path, get_parent(path)}.isdisjoint(transfer.unfetched)
        if get_parent(path) in entries
    ]
    transfer.kept, transfer.listing = kept, replace(transfer.listing, excluded=tuple(kept))
    return bool(kept)


def keep_excluded(transfer: Transfer, root: str = "/") -> bool:
    """Leave excluded and ignored paths alone although the checkout lacks them. Return True if there are any.

    After `git rm --cached`, the volume's record still calls an ignored file tracked.
    """
    paths = (*transfer.comparison.deleted, *transfer.comparison.conflicts)
    excluded = [path for path in paths if transfer.tree.is_excluded(path)]
    if not transfer.tree.file_name:
        # A file cannot stay if its directory has become a file or a link.
        leaves = {path for path, entry in transfer.entries.items() if entry.kind != "directory"}
        missing = {p for p in paths if p not in transfer.entries and leaves.isdisjoint(iter_ancestors(p))}
        transfer.kept = sorted(_require_ignored(transfer, missing - {*excluded}, root, are_files=True))
        excluded += transfer.kept
    transfer.listing = replace(transfer.listing, excluded=(*transfer.listing.excluded, *excluded))
    return bool(excluded)


def _require_ignored(
    transfer: Transfer, paths: Collection[bytes], root: str, *, are_files: bool = False
) -> set[bytes]:
    """Return the paths that Git ignores. The others are deleted, so no answer raises CliError."""
    if not (paths and root) or not (transfer.is_in_git or transfer.git_failure):
        return set()
    ignored = transfer.git_failure or filter_ignored(
        transfer.tree.root, paths, root=root, are_files=are_files
    )
    if isinstance(ignored, Unknown):
        names = format_paths(transfer.name_paths(sorted(paths)))
        raise ignored.make_error(f"whether the deployed {names} must stay because Git ignores it")
    return ignored


def list_volume(
    checkout: Checkout,
    source: Source,
    listing: Listing,
    mounts: Mounts,
    selected: Mounts,
    *,
    nested: Set[bytes],
    file_name: bytes,
    is_live: bool,
) -> Transfer:
    """Complete the listing of a writable tree. `nested` has the directories that other volumes hold.

    A new volume gets the files of all `mounts`, because databases can be copied only then.
    """
    shown = selected if is_live else mounts
    exists = source.kind in ("file", "directory")
    hidden = _find_hidden(shown)
    tree = LocalTree(source.real, checkout.owner, file_name, {*shown.values()}, nested, True, is_live, hidden)
    scan, git = Scan({}), GitTree({})
    if exists:
        tree, scan, git = _read(checkout, next(iter(selected))._replace(source=source), tree)
    visible = {path for path in nested if not {*selected.values()}.isdisjoint(iter_ancestors(path))}
    listing = replace(
        listing,
        buckets=hash_buckets(git.entries.values(), sign_writable),
        checkout=_identify_checkout(checkout) if exists else "",
        mount_points=tuple(
            sorted({*listing.mount_points, *selected.values(), *visible, *hidden & git.entries.keys()})
        ),
        selected=tuple(sorted({*shown.values()})),
        excluded=tuple(sorted({*hidden, *scan.skipped, *git.unfetched})),
    )
    return Transfer(
        source,
        tree,
        git.entries,
        listing,
        selected,
        narrowed=git.narrowed,
        is_in_git=git.is_repository,
        git_failure=git.unknown,
        has_crlf=scan.has_crlf,
        recovery_files=scan.recovery_files,
    )


def _read(checkout: Checkout, bind: Bind, tree: LocalTree) -> tuple[LocalTree, Scan, GitTree]:
    source = bind.source
    tree = tree._replace(patterns=None if tree.file_name else checkout.exclusions, prefix=source.path)
    try:
        scan = scan_tree(tree)
    except TreeTooLarge as error:
        remedy = f"{EXCLUDE_HINT}, or copy the files to a node and specify their absolute path"
        raise bind.make_error(str(error), remedy) from error
    entries: Entries = scan.entries
    if source.path == "." and (root := entries.get(b"")) and root.flags & OWNED:
        # `mktemp -d` and home directories are private, which says nothing about the project.
        entries = {**entries, b"": replace(root, mode=root.mode | 0o755)}
    if checkout.root != "/":  # a commit
        local = {*map(os.fsencode, checkout.untracked)}
        tracked = {
            path: replace(entry, flags=entry.flags | (IGNORED if tree.locate(path) in local else TRACKED))
            for path, entry in entries.items()
        }
        return tree, scan, GitTree(tracked, is_repository=True)
    if tree.file_name and not tree.is_writable:
        name = os.fsencode(os.path.basename(source.real))
        git = read_git_tree(source.real, {b"": entries[b""], name: entries[tree.file_name]}, is_file=True)
        file = replace(git.entries.get(name, entries[tree.file_name]), path=tree.file_name)
        return tree, scan, git._replace(entries={**entries, tree.file_name: file})
    git = read_git_tree(source.real, entries, is_file=bool(tree.file_name), is_writable=tree.is_writable)
    return tree._replace(spellings=git.spellings), scan, git


def _find_hidden(mounts: Mounts) -> set[bytes]:
    """Return the paths that none of the mounts shows, because its service mounts something else there."""
    covered = {bind: {*_iter_covered(bind, subpath)} for bind, subpath in mounts.items()}

    def is_shown(path: bytes, bind: Bind) -> bool:
        above = {path, *iter_ancestors(path)}
        return mounts[bind] in above and above.isdisjoint(covered[bind])

    candidates = {path for paths in covered.values() for path in paths}
    return {path for path in candidates if not any(is_shown(path, bind) for bind in mounts)}


def _iter_covered(bind: Bind, subpath: bytes) -> Iterator[bytes]:
    for target in map(posixpath.normpath, bind.service_targets):
        if target != posixpath.normpath(bind.target) and is_subpath(target, posixpath.normpath(bind.target)):
            yield os.path.join(subpath, os.fsencode(posixpath.relpath(target, bind.target)))


def _identify_checkout(checkout: Checkout) -> str:
    if checkout.root != "/":
        return "git"  # every commit is extracted into a new directory
    directory = checkout.project.directory
    work_tree = find_work_tree(directory)
    # File systems without modes, such as exFAT, make up new inode numbers at each mount.
    inode = os.stat(directory).st_ino if work_tree is None or work_tree.has_modes else 0
    identity = (socket.gethostname(), directory, inode)
    return hashlib.sha256(ascii(identity).encode()).hexdigest()[:12]
