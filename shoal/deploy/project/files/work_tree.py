"""Finds the Git checkout around a directory, and what its file system can store.

Git's own settings don't tell: `core.fileMode` is often turned off by hand, and is copied with a checkout.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
lazy import tempfile

STANDARD_UMASK = 0o022


class WorkTree(NamedTuple):
    root: str
    umask: int = STANDARD_UMASK
    """The umask that the checkout was made with."""
    has_modes: bool = True
    has_case: bool = True
    gid: int = 0
    """The group that the checkout's new files get."""
    was_chmodded: bool = False
    """True if a recursive `chmod` has reached Git's own files, so that `umask` reflects a choice."""


def find_work_tree(directory: str) -> WorkTree | None:
    for root in (Path(directory), *Path(directory).parents):
        for marker in (root / ".git/HEAD", root / ".git"):  # a worktree or a submodule has only a file
            with suppress(OSError):
                if stat.S_ISREG(mode := (status := marker.stat()).st_mode):
                    has_modes = _can_store_modes(marker.parent, mode)
                    umask = ~(mode | (mode & 0o044) >> 2) & 0o077 if has_modes else STANDARD_UMASK
                    has_case, was_chmodded = (
                        not os.path.lexists(root / ".GIT"),
                        has_modes and bool(mode & 0o100),
                    )
                    return WorkTree(str(root), umask, has_modes, has_case, status.st_gid, was_chmodded)
    return None


def _can_store_modes(directory: Path, mode: int) -> bool:
    """Try it if there is a doubt. `mode` is that of a file that Git created, and never as an executable."""
    is_plausible, is_trusted = not mode & 0o100, True
    with suppress(OSError):
        is_trusted = b"filemode = false" not in (directory / "config").read_bytes().lower()
    if is_plausible and is_trusted:
        return True
    with suppress(OSError), tempfile.NamedTemporaryFile(dir=directory, prefix=".shoal-") as probe:
        before = os.stat(probe.name).st_mode
        with suppress(OSError):
            os.chmod(probe.name, stat.S_IMODE(before) ^ 0o100)
        return os.stat(probe.name).st_mode != before
    return is_plausible
