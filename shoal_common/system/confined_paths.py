"""Opens paths in a directory that containers can modify, without ever following a symlink."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def open_beneath(root: str, path: bytes) -> Iterator[int]:
    """Yield an O_PATH descriptor for a normalized relative path. If that is a symlink, it refers to the link.

    Raises NotADirectoryError if a parent is a symlink. O_PATH has no effect on a device or a pipe.
    """
    descriptor = os.open(root, os.O_PATH | os.O_DIRECTORY)
    try:
        for name in filter(None, path.split(b"/")):
            parent, descriptor = descriptor, os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=descriptor)
            os.close(parent)
        yield descriptor
    finally:
        os.close(descriptor)


def format_descriptor_path(descriptor: int) -> str:
    """Return a path to the open file, which remains valid if the file is renamed or replaced."""
    return f"/proc/self/fd/{descriptor}"
