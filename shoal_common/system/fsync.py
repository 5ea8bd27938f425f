"""Flushes files and directories to disk, so that they survive a power failure."""

import os
from pathlib import Path


def fsync_paths(*paths: Path) -> None:
    """Call fsync on each path. For a directory, this persists file creations and renames."""
    for path in paths:
        # Read-only is sufficient for fsync, and directories cannot be opened for writing.
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)
