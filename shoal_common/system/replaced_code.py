"""Detects processes that still run code which an update has replaced on disk."""

import hashlib
import os
from contextlib import suppress
from functools import cache
from pathlib import Path

from shoal_common.system.python import PACKAGE_ROOT

_DELETED = " (deleted)"


def list_replaced_libraries(pid: int) -> list[str]:
    """Return the shared libraries that were deleted or replaced after the process loaded them."""
    try:
        lines = Path(f"/proc/{pid}/maps").read_text(errors="replace").splitlines()
    except OSError:
        return []
    paths = {line.split(maxsplit=5)[5].removesuffix(_DELETED) for line in lines if line.endswith(_DELETED)}
    # Shared memory and generated code also appear as deleted files.
    return sorted(path for path in paths if ".so" in Path(path).suffixes)


@cache
def fingerprint_packages(*packages: str) -> str:
    """Return a value that changes when these packages of Shoal are edited or reinstalled.

    It is cached, so that a running daemon is unaffected by an installation in progress.
    Raises OSError if they cannot be listed, because a partial digest would look like a change.
    """
    digest = hashlib.sha256()
    for package in packages:
        for directory, children, names in os.walk(Path(PACKAGE_ROOT, package), onerror=_raise_unless_missing):
            children[:] = sorted(set(children) - {"__pycache__"})
            for path in sorted(f"{directory}/{name}" for name in names if name.endswith(".py")):
                with suppress(FileNotFoundError):
                    status = os.stat(path)
                    digest.update(b"%b %d %d\n" % (os.fsencode(path), status.st_size, status.st_mtime_ns))
    return digest.hexdigest()[:16]


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error
