"""Compose projects: the label of stopped services, and the response of `POST /shoal/data`."""

from collections.abc import Mapping

import msgspec
from msgspec import Struct

from cluster.api.ids import Id

STOPPED_REPLICAS = "shoal.stopped-replicas"
"""The label of a service that `project stop` has stopped, with the number of replicas that it had."""


class HostPath(Struct, frozen=True, kw_only=True, rename="pascal"):
    """What lies at a path."""

    kind: str = ""
    """`folder` or `file`; empty if there is nothing."""
    size: int = 0
    """Bytes. Of a large folder, only the first files count."""
    share: str = ""
    """The place on a network file system, such as `nas:/media/films`; empty on a disk of the host."""
    changed: int = 0
    """Wall clock, ns: the last change of something in it. Of a large folder, only the first files count."""

    @property
    def has_data(self) -> bool:
        return bool(self.kind) and self.size > 0


class NodeData(Struct, frozen=True, kw_only=True, rename="pascal"):
    """What one node has."""

    id: Id = msgspec.field(name="ID")
    name: str = ""
    error: str = ""
    """Why the node cannot tell; empty if it did."""
    is_free: bool = False
    """True if it takes new tasks now."""
    fits: tuple[str, ...] = ()
    """The services whose constraints allow this node."""
    tasks: int = 0
    paths: Mapping[str, HostPath] = {}
    volumes: tuple[str, ...] = ()
    """Volumes that its engine has, and that the swarm does not know."""
    homes: tuple[str, ...] = ()
    """Volumes and paths that the swarm keeps on this node."""
    old_copies: tuple[str, ...] = ()
    """Paths that the data has left, and that no task may mount."""
    keeps_paths: bool = False
    """True if the swarm can remember the homes of paths. Older versions need constraints instead."""
    containers: tuple[str, ...] = ()
    """Running containers of the project that are not the swarm's."""
    found: Mapping[str, HostPath] = {}
    """What its engine has in the volumes."""
    decided: Mapping[str, int] = {}
    """When it was decided that the data of these volumes and paths is on another node, or is given up.

    Wall clock, ns. What has changed here since then is data of its own.
    """
