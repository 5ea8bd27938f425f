"""Parser for /proc/PID/mountinfo; see proc(5). Only `read_process_mounts` does I/O."""

import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

_OCTAL_ESCAPE = re.compile(rb"\\([0-7]{3})")
"""The kernel escapes whitespace and backslashes in paths."""


class MountEntry(NamedTuple):
    root: str
    """The directory within the filesystem that is mounted, or / for the whole filesystem."""
    mount_point: str
    propagation: tuple[str, ...]
    """Propagation flags such as `shared:7`. Empty for a private mount."""
    type: str
    source: str
    options: str
    """Superblock options."""


def parse_mountinfo(table: str | bytes) -> list[MountEntry]:
    """Parse all mounts in table order. Paths may be in any encoding."""
    mounts = []
    for line in os.fsencode(table).splitlines():
        # The hyphen terminates a variable number of optional fields.
        mount_part, _, filesystem_part = line.partition(b" - ")
        # No path contains NUL, so it can separate the fields while the spaces in them are unescaped.
        fields = os.fsdecode(_OCTAL_ESCAPE.sub(_decode_escape, mount_part.replace(b" ", b"\0"))).split("\0")
        type_, source, options = os.fsdecode(filesystem_part).split(" ", 2)
        mounts.append(MountEntry(fields[3], fields[4], tuple(fields[6:]), type_, source, options))
    return mounts


def _decode_escape(match: re.Match[bytes]) -> bytes:
    return bytes((int(match[1], 8),))


def read_process_mounts() -> list[MountEntry]:
    """Read the mount table of the current process."""
    return parse_mountinfo(Path("/proc/self/mountinfo").read_bytes())


def find_containing_mount(path: str, mounts: Iterable[MountEntry]) -> MountEntry:
    """Return the mount that contains an absolute path. If mounts are stacked, return the topmost."""
    candidates = [
        mount
        for mount in mounts
        if mount.mount_point == "/" or f"{path}/".startswith(f"{mount.mount_point}/")
    ]
    fallback = MountEntry("/", "/", (), "", "", "")
    # `max` returns the first of equal items, so reverse the list to prefer the latest mount.
    return max(reversed(candidates), key=lambda mount: len(mount.mount_point), default=fallback)
