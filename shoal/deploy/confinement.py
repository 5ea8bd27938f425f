"""Decides whether a manager may open a path in a commit's files, whose symlinks can point anywhere."""

import os

from shoal_common.api.storage.sticky_paths import is_subpath


def is_within(root: str, path: str) -> bool:
    """Return True if the path is under `root` after resolving symlinks."""
    # Some programs, such as buildx, remove `..` before they resolve symlinks.
    targets = {os.path.realpath(path), os.path.realpath(os.path.normpath(path))}
    # After a symlink loop, `realpath` leaves the rest of the path unresolved.
    return all(is_subpath(real, root) and os.path.realpath(real) == real for real in targets)
