"""Cluster membership: the init and join requests, and the node status reported to clients."""

import enum

from msgspec import Struct

from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.storage.cluster_backups import RecoveryFile
from shoal_common.api.values import wire_name


class LocalState(enum.StrEnum):
    """`Swarm.LocalNodeState` in /info."""

    INACTIVE = "inactive"
    PENDING = "pending"
    """The node is joining, and no manager has accepted it yet."""
    ACTIVE = "active"
    ERROR = "error"
    LOCKED = "locked"
    """The manager is waiting for the unlock key."""


class ManagerView(Struct, frozen=True, kw_only=True):
    """A manager's current status as observed by another manager. Not persisted."""

    addr: str
    leader: bool = False
    reachable: bool = True
    behind: int | None = None
    """Replication lag in log entries; None if the observer cannot determine it."""


class RestoreRequest(Struct, frozen=True, kw_only=True, rename=wire_name):
    """Selects the backup that a new cluster is created from."""

    recovery: RecoveryFile
    backup: str = ""
    """ID of a cluster backup. Defaults to the latest."""
    nodes: int = 0
    """Number of nodes to wait for before the data is placed."""
    skip_damaged: bool = False
    """Restore volumes without the files that cannot be read."""


class InitRequest(Struct, frozen=True, kw_only=True):
    """The body of `POST /swarm/init`."""

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    data_path_port: int = 0
    default_addr_pool: tuple[str, ...] = ()
    subnet_size: int = 0
    force_new_cluster: bool = False
    overrule: bool = False
    """Force a new cluster even if other managers are reachable."""
    availability: str = ""
    spec: ClusterSpec = ClusterSpec()
    wireguard_endpoint: str = ""
    """Public WireGuard endpoint as NAME[:PORT], if it differs from the node's own addresses."""
    wireguard_port: int = 0
    wireguard_subnet: str = ""
    restore: RestoreRequest | None = None


class JoinRequest(Struct, frozen=True, kw_only=True, rename=wire_name):
    """The body of `POST /swarm/join`."""

    listen_addr: str = ""
    advertise_addr: str = ""
    data_path_addr: str = ""
    remote_addrs: tuple[str, ...] = ()
    join_token: str = ""
    availability: str = ""
    wireguard_endpoint: str = ""
    wireguard_port: int = 0
