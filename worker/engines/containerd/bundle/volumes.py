"""Selection of a container's volumes, and population of empty volumes from the image."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

import msgspec

from shoal_common.api.specs import VolumeOptions
from shoal_common.api.values import Value
from worker.engines.containerd.bundle.context import normalize_mount_target
from worker.engines.containerd.bundle.image_config import ImageConfig
from worker.interfaces import ContainerPlan, EngineError

_MAX_SYMLINKS = 40
"""Matches the kernel's MAXSYMLINKS."""


class VolumeMountSpec(Value, frozen=True, kw_only=True):
    """A volume that a container mounts."""

    target: str
    """Container path, which is also the key in `BundleContext.volume_paths`."""
    name: str = ""
    """Empty for an anonymous volume, which is removed with the container."""
    driver: str = "local"
    """Only `local` is supported."""
    driver_options: Mapping[str, str] = {}
    labels: Mapping[str, str] = {}
    subpath: str = ""
    """Directory within the volume to mount instead of its root."""
    copy_from_image: bool = msgspec.field(default=True, name="Copies")
    """Whether to populate an empty volume with the image's content at `target`."""


def list_required_volumes(plan: ContainerPlan, image: ImageConfig) -> tuple[VolumeMountSpec, ...]:
    """Return the task's volumes, plus the image's volumes that no other mount overrides."""
    volumes = [
        _build_volume_spec(
            normalize_mount_target(mount.target), mount.source, mount.volume_options or VolumeOptions()
        )
        for mount in plan.spec.mounts
        if mount.type in ("", "volume")
    ]
    targets = [target for _, target in plan.sandbox.binds]
    targets += [target for _, target, _ in plan.files]
    targets += [mount.target for mount in plan.spec.mounts]
    mounted_targets = set(map(normalize_mount_target, targets))
    for path in map(normalize_mount_target, image.volumes):
        if path not in mounted_targets:
            volumes.append(VolumeMountSpec(target=path))
    return tuple(volumes)


def _build_volume_spec(target: str, name: str, options: VolumeOptions) -> VolumeMountSpec:
    """Describe a task's volume mount. As in Docker, a subpath mount is not populated from the image."""
    driver = options.driver_config
    return VolumeMountSpec(
        target=target,
        name=name,
        driver=(driver.name if driver is not None else "") or "local",
        driver_options=driver.options if driver is not None else {},
        labels=options.labels,
        subpath=options.subpath,
        copy_from_image=not options.no_copy and not options.subpath,
    )


def populate_volume(volume: Path, *, root: Path, target: str) -> bool:
    """Copy the image's content at `target` into an empty volume, preserving ownership and modes.

    `root` is the mounted image filesystem. Returns False if nothing was copied.
    """
    source = resolve_in_root(root, target)
    if not source.is_dir() or any(volume.iterdir()):
        return False
    result = subprocess.run(
        # `/.` makes cp copy the directory's contents and apply its owner and mode to the volume.
        ("cp", "-a", f"{source}/.", str(volume)),
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise EngineError(f"failed to populate volume at {target}: {result.stderr.strip()}")
    return True


def resolve_in_root(root: Path, path: str) -> Path:
    """Resolve `path` as if chrooted to `root`, and return the host path.

    Symlinks cannot escape `root`. Raises EngineError on a symlink loop.
    """
    remaining = [part for part in reversed(path.split("/")) if part not in ("", ".")]
    resolved: list[str] = []
    link_count = 0
    while remaining:
        part = remaining.pop()
        if part == "..":
            resolved = resolved[:-1]
            continue
        try:
            link = os.readlink(root.joinpath(*resolved, part))
        except OSError:  # missing, or not a symlink
            resolved.append(part)
            continue
        link_count += 1
        if link_count > _MAX_SYMLINKS:
            raise EngineError(
                f"too many levels of symbolic links at {path} in the image",
                code="symlink_loop",
                path=str(path),
            )
        # Absolute symlinks resolve against the image root.
        resolved = [] if link.startswith("/") else resolved
        remaining += [name for name in reversed(link.split("/")) if name not in ("", ".")]
    return root.joinpath(*resolved)
