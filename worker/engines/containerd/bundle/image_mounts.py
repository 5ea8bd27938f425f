"""Image subpath mounts.

The kernel cannot mount part of an overlay, so the mount is assembled from the layers that contain the
subpath.
"""

import os
import stat
from collections.abc import Sequence
from pathlib import Path

from worker.engines.containerd.bundle.context import ImageMount
from worker.engines.containerd.messages import Mount
from worker.interfaces import EngineError

_LOWERDIR_OPTION = "lowerdir="
_OPAQUE_XATTR = "trusted.overlay.opaque"
"""Marks an overlay directory that hides the lower layers instead of merging with them."""


def build_subpath_mount(image_mount: Mount, path: str) -> ImageMount:
    """Return a read-only mount of `path` within the image mounted by `image_mount`.

    `path` is relative to the image root, with symlinks resolved. Raises EngineError if it does not exist.
    """
    layers = next(
        (
            option.removeprefix(_LOWERDIR_OPTION).split(":")
            for option in image_mount.options
            if option.startswith(_LOWERDIR_OPTION)
        ),
        [image_mount.source],
    )
    layer_paths = find_in_layers([Path(layer) for layer in layers], path)
    if not layer_paths:
        raise EngineError(
            f"cannot access path {path} in the image: no such file or directory",
            code="subpath_not_found",
            path=path,
        )
    # An overlay without an upperdir needs at least two lowerdirs.
    if len(layer_paths) == 1:
        return ImageMount(type="bind", source=str(layer_paths[0]), options=("rbind", "ro"))
    other_options = [option for option in image_mount.options if not option.startswith(_LOWERDIR_OPTION)]
    return ImageMount(
        type="overlay",
        source="overlay",
        options=(*other_options, _LOWERDIR_OPTION + ":".join(map(str, layer_paths)), "ro"),
    )


def find_in_layers(layers: Sequence[Path], path: str) -> Sequence[Path]:
    """Return the location of `path` in each layer that contributes to it.

    Both `layers` and the result are ordered topmost first. A file or opaque directory hides the lower layers.
    """
    layer_paths = list[Path]()
    for layer in layers:
        current, hides_lower = layer, False
        for component in [name for name in path.split("/") if name]:
            current /= component
            try:
                mode = current.lstat().st_mode
            except FileNotFoundError, NotADirectoryError:
                break
            if stat.S_ISCHR(mode):  # whiteout
                return layer_paths
            hides_lower = hides_lower or not stat.S_ISDIR(mode) or _is_opaque(current)
        else:
            if current.is_dir() or not layer_paths:
                layer_paths.append(current)
        if hides_lower:
            return layer_paths
    return layer_paths


def _is_opaque(directory: Path) -> bool:
    """Return True if the directory hides its counterparts in lower layers."""
    try:
        return os.getxattr(directory, _OPAQUE_XATTR, follow_symlinks=False) == b"y"
    except OSError:
        return False
