"""Sticky paths: host files and directories that have a primary node, like sticky volumes.

A service lists them in its `sticky_paths` option, and its tasks are pinned to the node that holds them. Each
is stored as a `shoal_common.api.objects.Volume` with the path as its ID. All other host paths are independent
on each node.
"""

import posixpath
from collections.abc import Iterable

_SYSTEM_DIRS = (
    *("/bin", "/boot", "/dev", "/lib", "/lib32", "/lib64", "/libx32", "/proc", "/run", "/sbin", "/sys"),
    *("/usr", "/var/lib/containerd", "/var/lib/containers", "/var/lib/docker", "/var/lib/shoal", "/var/run"),
)
"""System directories. Neither they nor anything below them can be sticky."""
_SHARED_DIRS = (
    *("/", "/etc", "/home", "/media", "/mnt", "/opt", "/root", "/srv", "/tmp"),
    *("/var", "/var/lib", "/var/log"),
)
"""Directories shared by many applications. Only paths below them can be sticky."""


def is_host_path(name: str) -> bool:
    """Return True if a volume ID refers to a host path."""
    return name.startswith("/")


def describe_volume(name: str) -> str:
    """Format a volume ID for messages: `volume data` or `host path /srv/data`."""
    return f"host path {name}" if is_host_path(name) else f"volume {name}"


def sticky_path_error(path: str) -> str:
    """Return the reason a path cannot be sticky, or an empty string if it can."""
    is_absolute = path.startswith("/") and not path.startswith("//") and "\0" not in path
    if not is_absolute or posixpath.normpath(path) != path:
        return f"{path!r} is not a normalized absolute path"
    if path in _SHARED_DIRS or is_system_path(path):
        return f"{path} is a system path and cannot be sticky. Specify an application-specific directory"
    return ""


def is_system_path(path: str) -> bool:
    return any(is_subpath(path, directory) for directory in _SYSTEM_DIRS)


def is_subpath(path: str, directory: str) -> bool:
    """Return True if `path` is `directory` or is below it."""
    return path == directory or path.startswith(f"{directory.rstrip('/')}/")


def list_parents(path: str) -> list[str]:
    """Return the directories that contain the path, including the root. It may begin with a volume's name."""
    return [path[:end] or "/" for end, character in enumerate(path) if character == "/"]


class PathIndex[T]:
    """Finds the items at, above and below a path, without visiting the others."""

    def __init__(self, items: Iterable[tuple[str, T]]) -> None:
        self._at: dict[str, list[T]] = {}
        self._below: dict[str, list[T]] = {}
        for path, item in items:
            self._at.setdefault(path.rstrip("/") or "/", []).append(item)
            for parent in list_parents(path):
                self._below.setdefault(parent, []).append(item)

    def find_overlapping(self, path: str) -> list[T]:
        """An item can occur twice."""
        above = (item for each in (*list_parents(path), path) for item in self._at.get(each, ()))
        return [*above, *self._below.get(path, ())]
