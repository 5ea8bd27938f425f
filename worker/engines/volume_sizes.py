"""Size of volumes that are stored on the local host."""

import os
from contextlib import suppress


def measure_directory_size(root: str) -> int:
    """Return the total size in bytes of the files under `root`, tolerating concurrent removals.

    As in Docker, a file with several names counts once.
    """
    size, linked, directories = 0, {}, [root]
    while directories:
        with suppress(OSError), os.scandir(directories.pop()) as entries:
            for entry in entries:
                with suppress(OSError):
                    if entry.is_dir(follow_symlinks=False):
                        directories.append(entry.path)
                    elif (file := entry.stat(follow_symlinks=False)).st_nlink > 1:
                        linked[file.st_dev, file.st_ino] = file.st_size
                    else:
                        size += file.st_size
    return size + sum(linked.values())
