"""Decides whether a manager may open a path in a commit's files, whose symlinks can point anywhere."""

import os

from shoal_common.api.storage.sticky_paths import is_subpath


def is_within(root: str, path: str) -> bool:
    """Return True if the path is under `root` after resolving symlinks."""
    real = os.path.realpath(path)
    # After a symlink loop, `realpath` leaves the rest of the path unresolved.
    return is_subpath(real, root) and os.path.realpath(real) == real
