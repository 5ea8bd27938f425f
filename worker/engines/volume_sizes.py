"""Size of volumes that are stored on the local host."""

import os
from contextlib import suppress


def measure_directory_size(root: str) -> int:
    """Return the total size in bytes of the files under `root`, tolerating concurrent removals."""
    size = 0
    for directory, _, names in os.walk(root):
        for name in names:
            with suppress(OSError):
                size += os.lstat(os.path.join(directory, name)).st_size
    return size
