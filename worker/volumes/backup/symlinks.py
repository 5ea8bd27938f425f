"""Finds the symbolic links that restic doesn't preserve.

Before 0.16, restic stores a link's target only as JSON text, in which U+FFFD replaces each byte that isn't
valid UTF-8. It reports no error, either in the backup or in the restore.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

from worker.subprocesses import spawn_subprocess

RAW_TARGETS_VERSION = (0, 16)
"""The first restic version that preserves every link's target."""
_REPLACEMENT = "\ufffd".encode()


async def find_unsupported_links(directory: Path) -> Sequence[str]:
    """Return the relative paths of the links whose targets an older restic would alter."""
    return await _find_links(directory, lambda target: target.decode(errors="replace").encode() != target)


async def find_altered_links(directory: Path) -> Sequence[str]:
    """Return the relative paths of the restored links whose targets show that they were altered."""
    return await _find_links(directory, lambda target: _REPLACEMENT in target)


async def _find_links(directory: Path, matches: Callable[[bytes], bool]) -> Sequence[str]:
    async with spawn_subprocess(("find", str(directory), "-type", "l", "-printf", r"%P\0%l\0")) as child:
        fields = (await child.stdout.read()).split(b"\0")
    links = zip(fields[::2], fields[1::2], strict=False)
    return sorted(os.fsdecode(name) for name, target in links if matches(target))
