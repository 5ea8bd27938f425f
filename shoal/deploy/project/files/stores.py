"""Finds the volumes and host paths that already hold a project's trees. Pure.

The cluster records the path of each volume that is created for a tree. Version 1.0.0 did not: it derived the
name from the path, which merged some directories, and it mounted outside paths as the client resolved them.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from shoal.deploy.project.files.sources import Bind, Source
from shoal.deploy.project.files.state import ClusterFiles, format_volume_name
from shoal_common.api.stacks.project_data import DIRECTORY_LABEL, format_tree_claim
from shoal_common.api.storage.sticky_paths import is_host_path, is_subpath
from shoal_common.text.suggestion import Suggestion

Locate = Callable[[str], Source]
"""Returns the local source with an identity."""


class Store(NamedTuple):
    """The place in the cluster that holds a tree."""

    root: Source
    name: str
    """A volume, or a path on a node."""
    is_file: bool = False
    """True for a volume that holds a single file."""
    is_legacy: bool = False
    """True for a volume from 1.0.0, which has its own copy of any nested tree."""

    @property
    def is_volume(self) -> bool:
        return not is_host_path(self.name)

    def get_subpath(self, real: str) -> str:
        if self.is_file:
            return posixpath.basename(self.root.path)
        return real.removeprefix(self.root.real).lstrip("/")


def find_volume_stores(binds: Sequence[Bind], cluster: ClusterFiles, locate: Locate) -> list[Store]:
    project, prefix = cluster.project, format_tree_claim(cluster.project, "")
    mounted = {
        mount.source: mount.labels[DIRECTORY_LABEL]
        for mount in cluster.mounts.values()
        if mount.kind == "volume" and DIRECTORY_LABEL in mount.labels
    }
    existing = {volume.name for volume in cluster.volumes if volume.has_data} | mounted.keys()
    claimed = {
        volume.name: volume.project_path.removeprefix(prefix)
        for volume in cluster.volumes
        if volume.project_path.startswith(prefix) and volume.name in existing
    }
    unclaimed = existing - claimed.keys()
    pairs = {*{**mounted, **claimed}.items()}
    for bind in binds:
        path, name = bind.source.path, format_volume_name(project, bind.source.path)
        had_it = name not in mounted or cluster.get_mount(bind).source == name or path in cluster.last_file
        if name in unclaimed and had_it and path not in claimed.values():
            pairs.add((name, path))
    unclaimed -= {name for name, _ in pairs}
    for bind in binds:
        for parent in map(str, PurePosixPath(bind.source.path).parents):
            if (name := format_volume_name(project, parent)) in unclaimed:
                pairs.add((name, parent))

    sources = {bind.source.path: bind.source for bind in binds}
    stores = [
        Store(
            sources.get(path) or locate(path), name, name.startswith(f"{project}_file-"), name not in claimed
        )
        for name, path in sorted(pairs)
    ]
    # A missing file is first mounted as a directory, as in Compose. The file later gets a new volume.
    return [store for store in stores if store.root.kind != ("directory" if store.is_file else "file")]


def find_host_path(bind: Bind, cluster: ClusterFiles, locate: Locate) -> str:
    """Return the path on a node that has the mount's data, if any. Raises FieldError if that is unclear."""
    source, deployed = bind.source, cluster.get_mount(bind)
    if DIRECTORY_LABEL in deployed.labels:
        return ""
    # On the node that has the data, the local path counts, as in Compose. The user may have moved both.
    prefers_local = not (source.is_outside and source.is_empty)
    for volume in cluster.volumes:
        project, _, path = volume.project_path.partition("/")
        if project != cluster.project or not volume.node_id:
            continue
        if is_subpath(source.absolute, parent := locate(path).absolute):
            is_here = volume.node_id == cluster.local_node_id and prefers_local
            return source.absolute if is_here else volume.name + source.absolute.removeprefix(parent)

    if deployed.kind != "bind":
        is_recorded = any(volume.name == source.absolute and volume.has_data for volume in cluster.volumes)
        has_data = source.absolute in cluster.paths_with_data or (is_recorded and not bind.read_only)
        return source.absolute if source.is_outside and has_data else ""
    if cluster.local_node_id and prefers_local:
        return source.absolute
    if deployed.source == source.absolute or may_be_same_path(source, deployed.source):
        # Version 1.0.0 mounted an empty directory in place of read-only files outside the project.
        is_blank = source.is_outside and bind.read_only and deployed.source not in cluster.paths_with_data
        return "" if is_blank and not source.is_empty else deployed.source
    if cluster.local_node_id or bind.read_only or not bind.is_enabled:
        return ""
    raise bind.make_error(
        f"would replace {deployed.source}, which {bind.service} mounts at {bind.target} on its node",
        f"to keep that data, change the mount's source to {deployed.source}. To stop using it, first run "
        f"`{Suggestion('down', bind.service)}`",
    )


def may_be_same_path(source: Source, host_path: str) -> bool:
    """Return True if another client could have resolved an outside source to `host_path`."""
    tail = re.sub(r"^(~|\.\.)(/\.\.(?=/|$))*", "", source.path)
    return source.is_outside and is_host_path(host_path) and host_path.endswith(tail)
