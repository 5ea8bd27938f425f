"""Claims: the stored facts about which replica last wrote which copy of a volume or directory."""

from shoal_common.api.ids import Id
from shoal_common.api.values import Value

PRIMARY_COPY = ""
"""In place of a node's ID, the copy that the volume's record follows through moves and restores."""


class Claim(Value, frozen=True, kw_only=True, tag="claim", tag_field="t"):
    """A replica has started a task with a copy mounted writable. See `manager.data.claims`."""

    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    name: str = ""
    """The volume's name after template expansion, or the host path."""
    service_name: str = ""
    """A name, because a service that is removed and created again finds its data."""
    slot: int = 0
    """0 for a global service or a job, which has a claim for each node."""
    node_id: Id = PRIMARY_COPY
    """The node that has the copy. It may have been removed."""
    written_at: int = 0
    """The creation time of the newest task that this claim accounts for."""
    earlier: tuple[Id, ...] = ()
    """The copies that the replica has left, oldest first."""
    share: str = ""
    """The mount point of the shared filesystem that holds the copy, if the node has reported one."""
    has_files: bool = False
    """True if the node has reported files in a host directory. See `manager.data.host_directories`."""
    lacking: tuple[Id, ...] = ()
    """The nodes on which that directory was empty or missing since."""
    lacking_version: int = 0
    """The template version of the tasks that found it so."""
    is_only: bool = False
    """True for the claim that the service made while it had one replica, whichever slot that was in."""
    is_owner: bool = False
    """True if the volume exists for this replica: it is anonymous, or the service is stateful."""
    is_stateful: bool = False
    """For an owner. It tells a stateful replica's `data.2` from an unrelated volume of that name."""
    target: str = ""
    """For the owner of an anonymous volume, the path in the container."""
    project: str = ""
    """For the owner of an anonymous volume, its Compose project."""
