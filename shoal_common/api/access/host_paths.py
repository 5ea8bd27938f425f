"""Detection of host access through volumes and mounts.

Managers check service specs. Nodes also check existing volumes, because a volume's name does not reveal what
backs it.
"""

import posixpath
from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import NamedTuple

from shoal_common.api.specs import DriverConfig

_NON_HOST_FS_TYPES = ("nfs", "nfs4", "cifs", "tmpfs")
"""Filesystem types that a volume can mount without exposing the host's filesystems."""
_BIND_OPTIONS = frozenset(("bind", "rbind"))
"""Mount options that make the volume a bind mount, regardless of its type."""
_TEMPLATE_START = "{{"


class HostAccess(NamedTuple):
    """An option that grants host access, as the user wrote it. `path` is set for host paths."""

    description: str
    path: str = ""


def host_access_for_path(description: str, path: str) -> HostAccess:
    """Describe the host access granted by mounting a path.

    A path that may resolve differently on the node, through a template or a symlink followed by `..`, gets an
    empty `path` and so cannot be allowlisted.
    """
    normalized = posixpath.normpath(path)
    is_canonical = _TEMPLATE_START not in path and normalized == (path.rstrip("/") or "/")
    return HostAccess(f"{description} {path}", normalized if is_canonical else "")


def host_access_for_volume(driver: DriverConfig) -> HostAccess | None:
    """Describe the host access that a volume grants; None unless a host directory or device backs it."""
    # A template could expand to `local` on the node.
    if not (driver.name in ("", "local") or _TEMPLATE_START in driver.name):
        return None
    fs_type, device, raw_options = (driver.options.get(name, "") for name in ("type", "device", "o"))
    mount_options = frozenset(raw_options.split(","))
    if (
        fs_type in _NON_HOST_FS_TYPES
        and not mount_options & _BIND_OPTIONS
        and _TEMPLATE_START not in driver.name + raw_options
    ):
        return None
    # This may be a host block device, which no path pattern can allow.
    if fs_type not in ("", "none", "bind") or mount_options - _BIND_OPTIONS - {"", "ro", "rw"}:
        return HostAccess(f"a volume of type {fs_type}")
    return host_access_for_path("a mount of", device) if device else None


def is_host_access_allowed(access: HostAccess, patterns: Iterable[str]) -> bool:
    """Return True if this exact path matches one of the allowed patterns.

    Subpaths are not allowed, because anyone who can write to a directory can create a symlink in it to any
    path.
    """
    return bool(access.path) and any(PurePosixPath(access.path).match(pattern) for pattern in patterns)
