"""Node descriptions and task statuses, as reported by nodes.

Managers store them with the node or task. Fields that are not in Docker's API are marked as Shoal extensions.
"""

import enum
from collections.abc import Mapping

from msgspec import field

from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ids import Id
from shoal_common.api.network.lan import LanLinks
from shoal_common.api.network.port_mismatch import PortMismatch
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.operations.recoveries import QuarantinedLog
from shoal_common.api.operations.upgrades import Installation
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.roles import PRIMARY, REPLICA
from shoal_common.api.specs import DriverConfig, Labels, Platform, PortConfig, Reservations
from shoal_common.api.states import TaskState
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.api.values import Value

# Node problems are stored as text, and managers of all versions match on these strings. Do not reword them.
MANAGER_FAILURE_PREFIX = "it cannot run as a manager"
"""Prefix of the problem reported when only the node's manager component is down."""
UNREACHABLE_MANAGERS_PREFIX = "this leader does not reach the managers at "
"""Prefix of the leader's report, followed by the managers' addresses."""
LOST_ADDRESS_PREFIX = "other nodes cannot reach the tasks here: this host no longer has the address "
"""Prefix of the problem reported when the host no longer has its advertised address."""
PORT_CONFLICT = "port {port} of service {service} is not served here: {program} has it"
"""Template of the problem reported when another process is bound to a published port."""
SSH_SERVER = "the host's SSH server"
"""The `program` of a conflict with an SSH port, whether or not the server is running."""
SSH_PROGRAMS = ("sshd", "dropbear")
SSH_PORT_ADVICE = "Publish a different port. Shoal leaves the SSH port free, so that you can always log in"
IPV6_CLOSED_PREFIX = "IPv6 clients are refused on published "
"""Prefix of the note that an IPv4 allowlist closes ports to IPv6."""
DISK_PROBLEM = "the disk of {path} is "
"""Prefix template of the problem reported when a disk is full or read-only."""
LOOP_FAILURE = "the leader's {name} fails, so {impact}: {reason}"
"""Template of the problem reported when a control loop of the leader fails."""
NODE_LOOP_FAILURE = (
    "the daemon's {name} failed and restarts automatically. Until it recovers, {impact} ({reason}). "
    "Run `journalctl -u shoald` on the node for details"
)
"""Template of the problem reported when an auxiliary loop of a node fails."""


class EngineDescription(Value, frozen=True, kw_only=True):
    engine_version: str = ""
    labels: Labels = {}
    plugins: tuple[Mapping[str, str], ...] = ()
    """Each entry is `{"Type": ..., "Name": ...}`."""


class TLSInfo(Value, frozen=True, kw_only=True):
    trust_root: str = ""
    cert_issuer_subject: bytes = b""
    cert_issuer_public_key: bytes = b""


class RebootFailure(Value, frozen=True, kw_only=True):
    order_id: str
    message: str


class VolumeKind(enum.StrEnum):
    PLAIN = "plain"
    MOUNTED = "mounted"
    """It has mount options, for storage that only this node is known to have."""
    SHARED = "shared"
    """It belongs to a plugin, or its options lead to a network filesystem."""


class NodeDescription(Value, frozen=True, kw_only=True):
    hostname: str = ""
    platform: Platform = Platform()
    resources: Reservations = Reservations()
    engine: EngineDescription = EngineDescription()
    tls_info: TLSInfo = field(default=TLSInfo(), name="TLSInfo")
    subnets: tuple[str, ...] = ()
    """Shoal extension: CIDRs of the host's addresses and routes. The allocator avoids them for overlays."""
    ipv6_addresses: tuple[str, ...] = field(default=(), name="IPv6Addresses")
    """Shoal extension: the host's IPv6 source addresses; see `endpoint.Peer.ipv6`."""
    feature_level: int = 1
    problems: tuple[str, ...] = field(default=(), name="Trouble")
    """Shoal extension: host problems that affect cluster users. Shown in the node's status message."""
    in_routing_mesh: bool = field(default=True, name="Linked")
    """Shoal extension: True if the kernel load-balances connections, so that the node is attached to the
    routing mesh and supports overlays; see `endpoint.Peer`.
    """
    firewalled: bool = field(default=False, name="Deaf")
    """Shoal extension: True if the host firewall drops traffic from other nodes to local tasks."""
    unreachable: tuple[Id, ...] = ()
    """Shoal extension: nodes with tasks that this node cannot connect to, according to
    `worker.data_plane.peer_monitor`.
    """
    path_mtus: Mapping[Id, int] = field(default={}, name="PathMTUs")
    """Shoal extension: the working path MTU for each node that full-size packets do not reach; see
    `worker.data_plane.path_mtu`.
    """
    engine_unavailable: bool = field(default=False, name="EngineAway")
    """Shoal extension: True if the engine is unresponsive. The node gets no new tasks, but running tasks
    continue.
    """
    host_volumes: Mapping[str, DriverConfig] = {}
    """Shoal extension: engine volumes backed by the host, such as by a host directory."""
    volume_stacks: Mapping[str, str] = {}
    """Shoal extension: the stacks of engine volumes, by name; see `shoal_common.api.stacks.volume_stacks`."""
    named_volumes: Mapping[str, VolumeKind] | None = None
    """Shoal extension: the engine's volumes, except anonymous ones. None until the engine has listed them.

    The store has a plain volume only if its name has a driver or options on another node.
    """
    wireguard: WireGuardStatus | None = field(default=None, name="Tunnel")
    """Shoal extension: status of the node's WireGuard device."""
    boot_id: str = ""
    """Shoal extension: changes with each boot of the host. Empty until the node has connected."""
    reboot_required: bool = False
    reboot_unsupported: str = ""
    """Why the daemon cannot reboot its host."""
    reboot_failure: RebootFailure | None = None
    installation: Installation = Installation()
    quarantined_logs: tuple[QuarantinedLog, ...] = ()
    """Shoal extension."""
    lan: LanLinks | None = None
    """Shoal extension. None if the node can't run tasks on macvlan networks."""

    @property
    def can_filter_traffic(self) -> bool:
        """A node of 2.0 ignores egress lists and closed ports, and the userspace datapath has no filter."""
        return self.in_routing_mesh and self.feature_level >= LEVEL_3_0


class ContainerStatus(Value, frozen=True, kw_only=True):
    container_id: str = ""
    pid: int = 0
    exit_code: int = 0
    image_id: str = ""


class TrialResult(Value, frozen=True, kw_only=True):
    """The result of a readiness check that is not yet in effect."""

    check: Readiness
    error: str = ""
    """Empty if the check has passed."""


class Standby(Value, frozen=True, kw_only=True):
    """Marks an unready task that gets traffic if no other task can take it.

    Only the wait for its ports holds it back, or a new readiness check that no task has passed.
    """

    closed_ports: tuple[int, ...] = ()
    """The served ports that the task has closed, provided that it still serves another."""
    awaited_ports: tuple[int, ...] = ()
    """The internal ports of its predecessor that the task has yet to open, if nothing else holds it back."""


class MountWait(Value, frozen=True, kw_only=True):
    """Storage that keeps a task from starting."""

    path: str
    """A host path, unless `remote` or `dropped` is set."""
    absent: str = ""
    """The mount point that held the path's data. Empty if the filesystem doesn't respond."""
    is_covered: bool = False
    """Whether another filesystem is mounted in place of the absent share."""
    remote: tuple[str, ...] = ()
    """The volumes and shared host paths of a container that the engine takes too long to create or start."""
    dropped: str = ""
    """The volume with a database's files, if the task's image has no VOLUME at its target, `path`."""
    filled_on: str = ""
    """The node on which the replica has left files, if the directory `path` has none here."""
    source: str = ""
    """The source of that directory's mount."""

    @property
    def message(self) -> str:
        if self.filled_on:
            return (
                f"host path {self.path} has files on {self.filled_on}, but is empty or missing on this node"
            )
        if self.dropped:
            return (
                f"the database would start empty: its data is in volume {self.dropped}, and this image "
                f"has no VOLUME at {self.path}. Go back to the previous image and export the data. To start "
                f"without it, label the service {STICKY_LABEL}=false"
            )
        if self.remote:
            names = " or ".join(map(describe_volume, self.remote))
            return f"the engine is still mounting {names}, whose storage may not be responding"
        if not self.absent:
            return f"the filesystem of host path {self.path} is not responding"
        cause = "has a local filesystem instead of its share" if self.is_covered else "is not mounted"
        return f"the data of host path {self.path} is missing, because {self.absent} {cause}"


class TaskStatus(Value, frozen=True, kw_only=True):
    state: TaskState = TaskState.NEW
    timestamp: int = 0
    message: str = ""
    err: str = ""
    container: ContainerStatus | None = None
    ports: tuple[PortConfig, ...] = ()
    """Host-mode ports as published by the engine."""
    ready: bool = True
    """Shoal extension: True if the task may receive traffic while it is RUNNING."""
    rejected: bool = field(default=False, name="Refused")
    """Shoal extension: True if the task failed because this node lacks a prerequisite, so another node may
    succeed.
    """
    files_version: int = 0
    """Shoal extension: the latest `Task.files_version` applied to the container."""
    files_error: str = ""
    """Shoal extension: the error from notifying the process of reloaded files."""
    warning: str = field(default="", name="Notice")
    """Shoal extension: names a service option that was not applied to the task, and the fix."""
    fence_timeout: int = 0
    """Shoal extension: time without a leader, in ns, after which the node kills the task; 0 for never (see
    `shoal_common.api.services.fencing`).
    """
    new_volumes: tuple[str, ...] = ()
    """Shoal extension: names of the volumes created for this task."""
    mount_wait: MountWait | None = None
    """Shoal extension."""
    shares: Mapping[str, str] = {}
    """Shoal extension: the host mount points of shared filesystems, by the source of a writable mount."""
    opaque_mounts: tuple[str, ...] = ()
    """Shoal extension: the sources of writable mounts whose filesystem isn't known to be local or shared."""
    filled_mounts: tuple[str, ...] = ()
    """Shoal extension: the sources of those `AssignedTask.watched_directories` that have files."""
    port_mismatch: PortMismatch | None = None
    """Shoal extension: exposed ports on which the running task refuses connections."""
    open_ports: tuple[int, ...] = ()
    """Shoal extension: the exposed TCP ports that the task has served. They remain listed after they close.
    """
    internal_ports: tuple[int, ...] | None = None
    """Shoal extension: the open ports that are exposed but not published, or None if none has been seen or
    expected.
    """
    anonymous_volumes: Mapping[str, str] = {}
    """Shoal extension: the anonymous volumes of a project's container, by mount target."""
    anonymous_targets: tuple[str, ...] = ()
    """Shoal extension: the paths of the volumes that the engine created for the container, and removes with
    it.
    """
    standby: Standby | None = None
    """Shoal extension."""
    trial: TrialResult | None = None
    """Shoal extension: the result of `AssignedTask.trial_check`, once it is known."""
    primary: bool = False
    """Shoal extension: True if the task passes its service's primary check."""
    replica: bool = False
    """Shoal extension: True if the task answers the primary check with "no". Until the check is answered,
    neither this nor `primary` is set.
    """
    primary_error: str = ""
    """Shoal extension: the reason why the primary check gets no answer."""
    demoted_at: int = 0
    """Shoal extension: the node's time at which the task stopped being the primary, in Unix ns."""
    primary_stale: bool = False
    """Shoal extension: set by the leader if another task passes the primary check and this task's node has
    stopped confirming `primary`. The node's next report clears it.
    """
    end_cause: str = ""
    """Shoal extension: why the task ended (see `exit_reasons`). Read it through `Task.end_cause`."""
    uptime: int | None = None
    """Shoal extension: how long an ended task was running, in ns."""
    oom_kills: int = 0
    """Shoal extension: how many processes were killed for lack of memory while the task ran on."""

    @property
    def may_get_traffic(self) -> bool:
        return self.ready or self.standby is not None


def is_ssh_conflict(port: str, program: str) -> bool:
    """Return True if stopping `program` to free `port`, such as `22/tcp`, could lock out the user."""
    return port == "22/tcp" or program == SSH_SERVER or not set(SSH_PROGRAMS).isdisjoint(program.split())


def get_reported_role(status: TaskStatus) -> str:
    """Return the role that a task's status claims, whatever the state of its node."""
    if status.primary:
        return "" if status.primary_stale else PRIMARY
    return REPLICA if status.replica else ""
