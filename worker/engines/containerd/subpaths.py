"""Mounts of volume subpaths that a container cannot redirect.

The runtime and `cp` follow the path in a container's spec long after it was checked, and another container
could replace part of it with a symlink to any host path. So the spec names a mount of the opened subpath
instead, next to the volume's data, where no container can write. It lasts as long as the container.

These mounts stay outside the container's directory, so that deleting that directory cannot reach a volume.
"""

from pathlib import Path
from typing import NamedTuple

import msgspec

from worker.engines.docker.subpaths import mount_subpath, unmount_subpath
from worker.engines.docker.volumes import SUBPATH_DIRECTORY
from worker.interfaces import EngineError

_RECORDS_DIR = "subpaths"
"""Subdirectory of a container's directory, with a `Subpath` for each of its mounts."""


class Subpath(NamedTuple):
    volume_dir: str
    root: str
    """The directory that has the volume's data."""
    path: str


def add_subpath(container_dir: Path, number: str, subpath: Subpath) -> Path:
    """Mount a subpath for a container, and return the source for its spec. Raises EngineError."""
    record = container_dir / _RECORDS_DIR / number
    record.parent.mkdir(parents=True, exist_ok=True, mode=0o711)
    record.write_bytes(msgspec.json.encode(subpath))
    return _mount(container_dir.name, number, subpath)


def has_subpaths(container_dir: Path) -> bool:
    return (container_dir / _RECORDS_DIR).exists()


def refresh_subpaths(container_dir: Path) -> None:
    """Mount again before a start. The files may have been replaced, or the host rebooted."""
    for record in (container_dir / _RECORDS_DIR).iterdir():
        _mount(container_dir.name, record.name, msgspec.json.decode(record.read_bytes(), type=Subpath))


def release_unused_subpaths(volumes_dir: Path, containers_dir: Path) -> None:
    for directory in volumes_dir.glob(f"*/{SUBPATH_DIRECTORY}/*"):
        if not (containers_dir / directory.name.rpartition("-")[0]).exists():
            unmount_subpath(directory)


def release_volume_subpaths(volume_dir: Path) -> None:
    """Unmount what a crash has left, before the volume is deleted. Raises EngineError."""
    for directory in volume_dir.glob(f"{SUBPATH_DIRECTORY}/*"):
        unmount_subpath(directory)
        if directory.exists():
            raise EngineError(f"remove {volume_dir.name}: cannot unmount {directory}")


def _mount(container_id: str, number: str, subpath: Subpath) -> Path:
    directory = Path(subpath.volume_dir, SUBPATH_DIRECTORY, f"{container_id}-{number}")
    try:
        return Path(mount_subpath(subpath.root, subpath.path, directory))
    except (OSError, ValueError) as error:
        problem = (getattr(error, "strerror", None) or str(error)).lower()
        raise EngineError(
            f"cannot access path {subpath.path} of volume {Path(subpath.volume_dir).name}: {problem}",
            code="subpath_not_found",
            path=subpath.path,
        ) from error
