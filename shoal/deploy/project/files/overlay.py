"""Turns a node's overlay into the image and the mounts of a one-off container. Pure.

`worker.project_files.overlay` decides what is copied and what is shared.
"""

import os
import posixpath
from collections.abc import Iterator

from msgspec.structs import replace

from shoal.client.errors import CliError
from shoal.deploy.project.files.sources import Bind
from shoal.deploy.project.files.sync import Transfer
from shoal_common.api.images.images import DIRECTORY_IMAGE_SUBPATH
from shoal_common.api.stacks.project_files import (
    Entry,
    Listing,
    get_parent,
    hash_buckets,
    iter_ancestors,
    sign_immutable,
)
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.text.suggestion import Suggestion
from stack_specs.compose.model import ImageOptions, Mount

MAX_SHARED_PATHS = 200
"""Each is a mount of its own."""


def list_copy(volume: Transfer) -> Transfer:
    """Return the content image for a compared volume. It has a mount point for each shared path."""
    overlay = volume.comparison.overlay
    if len(overlay.shared) > MAX_SHARED_PATHS:
        (directory,) = volume.name_paths([get_parent(overlay.shared[len(overlay.shared) // 2].path)])
        raise CliError(
            f"cannot give the container its own copy of {directory}, which has too many files that exist "
            f"only in the cluster. Deploy the changes first with `{Suggestion('up')}`"
        )
    entries = {entry.path: entry for entry in (*overlay.shared, *overlay.copied)}
    directories = {entry.path for entry in overlay.copied if entry.kind == "directory"}
    for bind, subpath in volume.mounts.items():
        for target in bind.service_targets:
            path = os.path.join(subpath, os.fsencode(posixpath.relpath(target, bind.target)))
            if is_subpath(target, bind.target) and target != bind.target and get_parent(path) in directories:
                entries.setdefault(path, Entry(path))
    for above in {above for path in entries for above in iter_ancestors(path)}:
        entries.setdefault(above, Entry(above))
    listing = Listing(buckets=hash_buckets(entries.values(), sign_immutable))
    return Transfer(volume.source, volume.tree._replace(is_writable=False, is_live=False), entries, listing)


def iter_mounts(mount: Mount, bind: Bind, volume: Transfer, image: str) -> Iterator[Mount]:
    """Yield the mounts that replace a service's mount of the volume."""
    assert mount.volume is not None
    overlay, root = volume.comparison.overlay, os.fsencode(mount.volume.subpath)
    copied = {entry.path for entry in overlay.copied}
    paths = {path for path in copied if not path or get_parent(path) not in copied}
    paths |= {entry.path for entry in overlay.shared}
    inner = [other for other in bind.service_targets if not is_subpath(bind.target, other)]
    for path in (root, *sorted(path for path in paths if root in iter_ancestors(path))):
        subpath = os.fsdecode(path)
        target = posixpath.normpath(f"{mount.target}/{os.fsdecode(path.removeprefix(root))}")
        if any(is_subpath(target, other) for other in inner):
            continue
        if path in copied:
            options = ImageOptions(subpath=posixpath.normpath(f"{DIRECTORY_IMAGE_SUBPATH}/{subpath}"))
            yield Mount(type="image", source=image, target=target, read_only=True, image=options)
        else:
            yield replace(mount, target=target, volume=replace(mount.volume, subpath=subpath))


def list_read_only(volume: Transfer) -> list[bytes]:
    """Return the paths that the container cannot write to."""
    copied = volume.comparison.overlay.copied
    directories = {entry.path for entry in copied if entry.kind == "directory"}
    return sorted(e.path for e in copied if not e.path or get_parent(e.path) not in directories)
