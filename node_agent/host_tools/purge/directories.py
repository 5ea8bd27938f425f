"""Deletion of Shoal's directories during a purge. Foreign files and operator-mounted disks are preserved."""

import os
import shutil
import subprocess
from collections.abc import Collection, Sequence
from pathlib import Path

from node_agent.config import Config
from shoal_common.kernel.mountinfo import read_process_mounts

_SHOAL_ENTRIES = frozenset(
    (
        "format",
        "lock",
        "swarm",
        "aside",
        "docker-socket",
        "worker",
        "adoption",
        "shoald.log",
        "engine",
        "engine.address",
        "containerd",
        "images.json",
        "mounts.json",
        "shares.json",
        "repositories",
        "upgrade",
    )
)
"""Every entry that Shoal creates in the state directory."""
_DISK_MOUNT_POINTS = ("engine", "engine/data", "engine/data/volumes", "containerd", "containerd/volumes")
"""Subdirectories of the state directory where an operator may have mounted a disk."""


def find_foreign_files(config: Config) -> Sequence[Path]:
    """Return the state directory entries that Shoal does not own, such as cluster snapshots."""
    files = sorted(config.data.iterdir()) if config.data.is_dir() else ()
    return [path for path in files if path.name.removesuffix(".new") not in _SHOAL_ENTRIES]


def delete_directories(config: Config, preserved: Collection[Path]) -> None:
    """Unmount and delete Shoal's directories, except for the preserved paths.

    A mount that cannot be unmounted is left intact, because it may be on a file server. A dedicated disk is
    emptied and stays mounted, because its files would otherwise reappear after a reboot.
    """
    engine_dirs = (
        [Path(config.engine_root) / name for name in ("engine", "containerd")] if config.engine_root else []
    )
    configured = [config.data, config.runtime, *engine_dirs]
    directories, preserved = _resolve_paths(configured), _resolve_paths(preserved)
    disks = {
        mount_point
        for mount_point in _find_mount_points(directories)
        if _is_dedicated_disk(mount_point, config)
    }
    to_unmount = [
        mount_point
        for mount_point in _find_mount_points(directories)
        if mount_point not in disks and not _is_under(mount_point, preserved)
    ]
    # Unmount nested mounts first.
    for mount_point in sorted(to_unmount, key=lambda path: len(path.parts), reverse=True):
        subprocess.run(("umount", "-l", str(mount_point)), capture_output=True, check=False)
    preserved |= {mount_point for mount_point in _find_mount_points(directories) if mount_point not in disks}
    for directory in directories:
        _remove_tree(directory, preserved)
    for link in configured:
        # Remove symlinks whose target was just deleted.
        if link.is_symlink() and not link.exists():
            link.unlink()
    if config.engine_root:
        _remove_tree(Path(config.engine_root) / "engine.address", preserved)


def _resolve_paths(paths: Collection[Path]) -> set[Path]:
    """Resolve symlinks, because the state directory may be one."""
    return {Path(os.path.realpath(path)) for path in paths}


def _is_dedicated_disk(mount_point: Path, config: Config) -> bool:
    """Return True if a separate filesystem is mounted on one of Shoal's directories.

    dockerd bind-mounts its directory onto itself, which does not count.
    """
    roots = (config.data, Path(config.engine_root or config.data))
    candidates = _resolve_paths(
        [config.data, config.runtime, *(root / name for root in roots for name in _DISK_MOUNT_POINTS)]
    )
    return mount_point in candidates and mount_point.stat().st_dev != mount_point.parent.stat().st_dev


def _find_mount_points(directories: Collection[Path]) -> list[Path]:
    """Return the mount points at or under the given directories."""
    return [
        path
        for path in (Path(mount.mount_point) for mount in read_process_mounts())
        if _is_under(path, directories)
    ]


def _is_under(path: Path, directories: Collection[Path]) -> bool:
    return any(map(path.is_relative_to, directories))


def _remove_tree(path: Path, preserved: Collection[Path]) -> None:
    """Recursively delete a path, skipping the preserved paths in it."""
    if path in preserved:
        return
    if path.is_dir() and any(preserved_path.is_relative_to(path) for preserved_path in preserved):
        for child in path.iterdir():
            _remove_tree(child, preserved)
    elif path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
