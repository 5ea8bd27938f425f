"""Tells where a volume's files really are, so that a manager can see whether two nodes share them.

See `manager.volumes.separation`. Functions block unless they say otherwise.
"""

import os
import posixpath
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path

from shoal_common.api.reports import VolumeKind
from shoal_common.api.storage.filesystems import is_local_filesystem, is_shared_filesystem
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.volume_options import get_bound_path
from shoal_common.api.storage.volume_transfer import DataLocation
from shoal_common.kernel.mountinfo import MountEntry, find_containing_mount
from shoal_common.text.suggestion import Suggestion
from worker.interfaces import LocalVolume
from worker.volumes.host_paths import resolve_network_share


def explain_foreign_storage(volume: LocalVolume, *, is_backup: bool) -> str:
    """Return why the volume's files can't be read from the engine's directory, or "". No I/O."""
    if volume.driver == "local" and not volume.options:
        return ""
    cause = f"volume {volume.name} has its own driver or mount options, so Shoal cannot"
    if not is_backup:
        select = Suggestion("volume set-primary", volume.name, "NODE")
        return f"{cause} copy it. If another node has it with the same files, run `{select}`"
    opt_out = Suggestion("volume backup --schedule off", volume.name)
    return f"{cause} back it up or restore it. Back up its storage instead, and run `{opt_out}`"


def classify_volume(
    volume: LocalVolume, mounts: Sequence[MountEntry], previous: VolumeKind | None = None
) -> VolumeKind:
    """Tell from the volume's driver and options whether other nodes can have its files. No I/O.

    An idle automount hides its filesystem, so a volume on it stays shared if its `previous` kind was.
    """
    if volume.driver != "local":
        return VolumeKind.SHARED
    if not volume.options:
        return VolumeKind.PLAIN
    path = get_bound_path(volume.options)
    filesystem = find_containing_mount(path, mounts).type if path else volume.options.get("type", "")
    if filesystem == "autofs" and previous is VolumeKind.SHARED:
        return previous
    return VolumeKind.SHARED if is_shared_filesystem(filesystem) else VolumeKind.MOUNTED


def locate_volume(
    volume: LocalVolume, mounts: Sequence[MountEntry], markers: Iterable[str] = ()
) -> DataLocation:
    """Describe the volume's storage, and look for another node's marker files."""
    if volume.driver != "local":
        return DataLocation(error=f"it belongs to the volume plugin {volume.driver}")
    # Removing a volume with mount options leaves the files that it refers to.
    if volume.options or not os.path.exists(volume.path):
        return DataLocation()
    # Device numbers identify a filesystem among the nodes that run on one kernel.
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    places, is_local, is_opaque = [], True, False
    for root in _list_roots(volume.path, mounts):
        mount = find_containing_mount(root, mounts)
        inner_path = posixpath.normpath(
            posixpath.join(mount.root, posixpath.relpath(root, mount.mount_point))
        )
        share = resolve_network_share(root, mounts)
        places.append(f"//{share}" if share else f"/{boot_id}/{os.stat(root).st_dev}{inner_path}")
        if not is_local_filesystem(mount.type):
            is_local, is_opaque = False, is_opaque or not share
    directories = _list_marker_directories(volume.path, mounts)
    return DataLocation(
        places=tuple(places),
        is_local=is_local,
        is_opaque=is_opaque,
        has_marker=any(_has_entry(directory, name) for name in markers for directory in directories),
    )


def create_markers(path: str, mounts: Sequence[MountEntry], cleanup: ExitStack) -> tuple[str, ...]:
    """Create an empty file on each filesystem of the volume, and return their names. Raises OSError."""
    files = (
        cleanup.enter_context(tempfile.NamedTemporaryFile(prefix=".shoal-probe-", dir=directory))  # noqa: SIM115
        for directory in _list_marker_directories(path, mounts)
    )
    return tuple(os.path.basename(file.name) for file in files)


def _list_roots(path: str, mounts: Sequence[MountEntry]) -> Sequence[str]:
    """Return the volume's real path and the mount points below it, which a removal would empty too."""
    path = os.path.realpath(path)
    nested = {mount.mount_point for mount in mounts if is_subpath(mount.mount_point, path)}
    return sorted({path, *filter(os.path.exists, nested)})


def _list_marker_directories(path: str, mounts: Sequence[MountEntry]) -> Sequence[str]:
    return [root if os.path.isdir(root) else os.path.dirname(root) for root in _list_roots(path, mounts)]


def _has_entry(directory: str, name: str) -> bool:
    """Unlike `os.path.exists`, raise OSError if the directory is unreadable."""
    try:
        os.lstat(os.path.join(directory, os.path.basename(name)))
    except FileNotFoundError:
        return False
    return True
