"""Writing to a user-specified output path.

Regular files are replaced atomically. Devices, FIFOs and /dev/stdout are written directly, and symlinks are
followed, because renaming over them would break them for other processes.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from shoal_common.api.errors import InvalidArgument

STDOUT = 1


class OutputIsTerminal(InvalidArgument):
    """Binary output cannot be written to a terminal."""

    code = "output_is_terminal"

    def __init__(self, name: str) -> None:
        super().__init__(
            f"cannot write binary data to {name}: it is a terminal. Specify a file or redirect the output"
        )


def is_stdout(name: str) -> bool:
    """Return True for `-` or any path that refers to standard output."""
    if name == "-":
        return True
    try:
        return os.path.samestat(os.stat(name), os.fstat(STDOUT))
    except OSError:
        return False


@contextmanager
def open_output(name: str) -> Iterator[BinaryIO]:
    """Open an output path for binary writing.

    A regular file is left unchanged if the block raises. Raises OutputIsTerminal or OSError.
    """
    # Replace a symlink's target, not the symlink.
    path = Path(os.path.realpath(name))
    if is_stdout(name):
        # Duplicate the descriptor, so that closing the file leaves stdout open.
        with _open_descriptor(os.dup(STDOUT), "standard output") as file:
            yield file
    elif _is_regular_or_missing(name):
        with _open_atomic(path) as file:
            yield file
    else:
        # O_NOCTTY: don't acquire a controlling terminal.
        with _open_descriptor(os.open(name, os.O_WRONLY | os.O_NOCTTY), name) as file:
            yield file


def _is_regular_or_missing(name: str) -> bool:
    try:
        return stat.S_ISREG(os.stat(name).st_mode)
    except FileNotFoundError:
        return True


@contextmanager
def _open_descriptor(descriptor: int, name: str) -> Iterator[BinaryIO]:
    with open(descriptor, "wb") as file:
        if file.isatty():
            raise OutputIsTerminal(name)
        yield file


@contextmanager
def _open_atomic(path: Path) -> Iterator[BinaryIO]:
    """Write to an owner-only temporary file, and rename it over `path` on success."""
    # Same directory, because rename does not work across filesystems.
    temp_path = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with open(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            yield file
            file.flush()
            # Otherwise a power failure after the rename could leave an empty file.
            os.fsync(file.fileno())
        temp_path.replace(path)
    finally:
        temp_path.unlink(missing_ok=True)
