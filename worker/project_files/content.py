"""Converts between listings and the archives of content images, which have one layer. All functions block."""

import json
import os
from collections.abc import Collection, Iterator
from typing import IO
lazy import tarfile

from msgspec.structs import replace

from shoal_common.api.images.images import DIRECTORY_IMAGE_SUBPATH
from shoal_common.api.stacks.project_files import (
    OWNED,
    UNWANTED_NAMES,
    Entries,
    Entry,
    Listing,
    get_parent,
    hash_block,
    iter_ancestors,
    read_blocks,
    sign_immutable,
)
from worker.project_files.spool import Spool

_CHECKOUT_USER, _OTHER_USER = "shoal-checkout", "shoal-other"
"""User names that store the OWNED flag. Engines use only the numeric IDs."""
_CHUNK_SIZE = 1 << 20


def iter_members(saved: IO[bytes]) -> Iterator[tuple[tarfile.TarInfo, Iterator[bytes]]]:
    """Yield the entries of the image in a `docker save` archive, each with its blocks."""
    saved.seek(0)
    with tarfile.open(fileobj=saved, mode="r:") as archive:
        manifest = archive.extractfile("manifest.json")
        assert manifest is not None
        with tarfile.open(fileobj=archive.extractfile(json.load(manifest)[0]["Layers"][0])) as layer:
            for member in layer:
                file = layer.extractfile(member) if member.isreg() else None
                yield member, iter(()) if file is None else read_blocks(file, member.size)


def list_image(saved: IO[bytes]) -> Entries:
    entries: dict[bytes, Entry] = {}
    for member, blocks in iter_members(saved):
        path = _to_path(member.name)
        # Version 1.0.0 stored no names. The owner of the root is the best guess.
        is_owned = (
            member.uname == _CHECKOUT_USER if member.uname else member.uid == entries.get(b"", member).uid
        )
        entry = Entry(path, mode=member.mode, uid=member.uid, gid=member.gid, flags=OWNED * is_owned)
        if member.isreg():
            content, mtime = b"".join(map(hash_block, blocks)), int(member.mtime)
            entries[path] = replace(entry, kind="file", size=member.size, mtime=mtime, content=content)
        elif member.islnk():
            entries[path] = replace(entries[_to_path(member.linkname)], path=path)
        elif member.issym():
            entries[path] = replace(entry, kind="link", mode=0o777, content=os.fsencode(member.linkname))
        elif member.isdir():
            entries[path] = entry
    return entries


def _to_path(name: str) -> bytes:
    return os.fsencode(name).partition(b"/")[2]


def reuse_unchanged(local: Entries, base: Entries) -> Entries:
    """Keep the times of unchanged files and advance the others, because ETags depend on them."""
    entries = dict(local)
    for path in local.keys() & base.keys():
        if sign_immutable(local[path]) == sign_immutable(base[path]):
            entries[path] = base[path]
        elif local[path].mtime == base[path].mtime:
            entries[path] = replace(local[path], mtime=base[path].mtime + 1)
    return entries


def add_kept(local: Entries, base: Entries, kept: Collection[bytes]) -> Entries:
    """Add the deployed contents of those `kept` paths that the checkout lacks."""
    directories = {path for path, entry in local.items() if entry.kind == "directory"}
    roots = {path for path in kept if path not in local and get_parent(path) in directories}
    return {
        **{p: entry for p, entry in base.items() if not roots.isdisjoint((p, *iter_ancestors(p)))},
        **local,
    }


def omit_hidden(entries: Entries, listing: Listing) -> Entries:
    hidden = {*listing.hidden}
    return {
        path: entry
        for path, entry in entries.items()
        if UNWANTED_NAMES.isdisjoint(path.split(b"/")) and hidden.isdisjoint((path, *iter_ancestors(path)))
    }


def is_equivalent(local: Entries, base: Entries, listing: Listing) -> bool:
    """Return True if an image with another name, such as one from a release before 1.2, has the local
    content.
    """
    if not local.keys() & listing.hidden <= base.keys():
        return False  # a mount point is missing
    local, base = omit_hidden(local, listing), omit_hidden(base, listing)

    def is_same(ours: Entry, theirs: Entry) -> bool:
        return sign_immutable(ours) == sign_immutable(theirs) or (
            sign_immutable(replace(ours, flags=0)) == sign_immutable(replace(theirs, flags=0))
        )

    def apply_umask(entry: Entry) -> Entry:
        return replace(entry, mode=entry.mode & ~listing.umask)

    return local.keys() == base.keys() and all(
        is_same(entry, base[path]) or is_same(apply_umask(entry), base[path]) for path, entry in local.items()
    )


def build_layer(entries: Entries, spool: Spool) -> Iterator[bytes]:
    """Yield a tar archive for `docker import`."""
    types = {"file": tarfile.REGTYPE, "directory": tarfile.DIRTYPE, "link": tarfile.SYMTYPE}
    buffer = bytearray()
    for path in sorted(entries):
        entry = entries[path]
        member = tarfile.TarInfo(f"{DIRECTORY_IMAGE_SUBPATH}/{os.fsdecode(path)}")
        member.type, member.mode, member.size = types[entry.kind], entry.mode, entry.size
        member.uid, member.gid, member.mtime = entry.uid, entry.gid, entry.mtime
        member.uname = _CHECKOUT_USER if entry.flags & OWNED else _OTHER_USER
        member.linkname = os.fsdecode(entry.content) if entry.kind == "link" else ""
        buffer += member.tobuf(tarfile.PAX_FORMAT)
        for block in spool.read(entry):
            buffer += block
            if len(buffer) >= _CHUNK_SIZE:
                yield bytes(buffer)
                buffer.clear()
        buffer += bytes(-entry.size % tarfile.BLOCKSIZE)
    yield bytes(buffer) + bytes(2 * tarfile.BLOCKSIZE)
