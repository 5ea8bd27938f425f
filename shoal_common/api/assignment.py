"""Dispatcher session messages: assignments from the leader and reports from nodes."""

from collections.abc import Mapping

import msgspec
from msgspec import Struct

from shoal_common.api.ids import Id
from shoal_common.api.ingress.traffic import NodeTraffic
from shoal_common.api.network.endpoint import EndpointUpdate, OverlayNetwork
from shoal_common.api.network.traffic_checks import TrafficCheck
from shoal_common.api.operations.upgrades import Package, UpgradeAction
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.autoscale import MetricsRequest
from shoal_common.api.services.extensions import Device, DeviceRequest, Readiness
from shoal_common.api.services.hooks import Hook
from shoal_common.api.services.log_retention import LogOrigin
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import Labels, LogDriver, NamedResource, PortConfig, TaskSpec
from shoal_common.api.states import Role, TaskState
from shoal_common.api.values import Value


class AssignedAttachment(Value, frozen=True, kw_only=True):
    network_id: Id
    address: str
    """IP address in CIDR notation."""
    aliases: tuple[str, ...] = ()


class WatchedDirectory(Value, frozen=True, kw_only=True):
    """A writable host directory of an only replica. The node reports whether it has files."""

    filled_on: str = ""
    """The other node on which the replica has left files. The task then waits while this one has none."""
    only_warns: bool = False
    """True if the task starts without those files, as for logs."""


class AssignedTask(Value, frozen=True, kw_only=True):
    """Everything a node needs to run a task. Secrets, configs and networks are sent separately, once each."""

    id: Id
    service_id: Id
    service_name: str
    slot: int
    node_id: Id
    spec: TaskSpec
    desired_state: TaskState
    state: TaskState = TaskState.NEW
    """Observed state when the leader first sends the task. Prevents a node that has lost its journal from
    rerunning a finished task.
    """
    attachments: tuple[AssignedAttachment, ...] = ()
    host_ports: tuple[PortConfig, ...] = ()
    has_ingress_ports: bool = msgspec.field(default=False, name="Publishes")
    """True if the service publishes ingress ports, so the task needs an address that the node can forward to.
    """
    listen_ports: tuple[int, ...] = msgspec.field(default=(), name="Listens")
    """TCP target ports of the service's ingress ports and routes. Readiness waits briefly for them."""
    required_ports: tuple[int, ...] = ()
    """Ports that readiness waits for without a timeout, unless the task has a readiness probe."""
    route_ports: tuple[int, ...] = ()
    """Ports of ingress routes, on which readiness also waits for the process to accept a connection."""
    watched_ports: tuple[int, ...] = ()
    """Ports that must stay open once the task has served them, whatever its own checks say."""
    declared_ports: tuple[int, ...] = ()
    """TCP ports that the service exposes in addition to those of its image."""
    inherited_ports: tuple[int, ...] = ()
    """Internal ports that a task without checks waits for, up to a timeout."""
    service_labels: Labels = {}
    registry_auth: str = ""
    # 5 s, the default of `--drain-timeout`.
    drain_timeout: int = 5_000_000_000
    is_reserve: bool = False
    has_fallback: bool = False
    """True if an old task can take over, so a closed port counts at once."""
    request_timeout: int = 0
    """For a stopping task, the time until which open HTTP ingress requests extend `drain_timeout`."""
    endpoint_version: int = 0
    """For a stopping task, the first endpoint version that excludes it. The task stops only after every ready
    node has applied that version.
    """
    readiness: Readiness | None = None
    trial_check: Readiness | None = None
    """A changed readiness check, whose result is only reported."""
    previous_check: Readiness | None = None
    """Set while no task has passed `readiness`: the check that it replaces, with an empty test if there was
    none. A task that passes it is on standby.
    """
    route_hosts: tuple[str, ...] = ()
    """Hostnames for an HTTP readiness check to try if the task rejects `localhost`."""
    primary: Readiness | None = None
    """The service's primary check."""
    devices: tuple[Device, ...] = ()
    device_requests: tuple[DeviceRequest, ...] = ()
    run: RunOptions | None = None
    egress: tuple[str, ...] | None = None
    """See `Extensions.egress`."""
    resources: tuple[NamedResource, ...] = ()
    """Named generic resources allocated to this task."""
    on_disconnect: str = ""
    image_from: str = ""
    """Image source, as defined in `shoal_common.api.images.images`. Empty means registry only."""
    secret_env: Mapping[str, str] = {}
    """The name of the secret for each variable, and never its value."""
    files_version: int = 0
    """If this differs from the version in the task status, the node refreshes the container's secrets and
    configs.
    """
    reload_action: tuple[str, ...] = msgspec.field(default=(), name="FilesNotice")
    """How to notify the process of a hot reload. See `Extensions.files_in_place`."""
    load: MetricsRequest | None = None
    """Metrics to collect for autoscaling."""
    pinned_volumes: Mapping[str, bool] = msgspec.field(default={}, name="Follows")
    """Volumes that the task is pinned to, mapped to whether they hold data. If a volume with data is missing
    on the node, the task must not start with an empty one.
    """
    expected_shares: Mapping[str, str] = {}
    """For a database, its predecessor's `TaskStatus.shares`. It waits while one of those mounts is absent."""
    contested_paths: tuple[str, ...] = ()
    """The sources of a new database's mounts that another server has on another node. They must be local."""
    post_start: tuple[Hook, ...] = ()
    """Hooks run in the container after it starts and before the task is RUNNING."""
    pre_stop: tuple[Hook, ...] = ()
    """Hooks run in the container before the stop signal."""
    host_paths: tuple[str, ...] | None = None
    """For a task without host access, the allowlist of host path patterns that its volumes may resolve to.
    Enforced on the node, because only the node can resolve a volume name.
    """
    main_task_id: Id = msgspec.field(default="", name="Beside")
    """For a sidecar, the ID of its main task. The sidecar starts after it on the same node and stops with it.
    """
    shared_namespaces: tuple[str, ...] = msgspec.field(default=(), name="Shares")
    """Namespaces shared with the main task. See `shoal_common.api.services.sidecars`."""
    default_log_driver: LogDriver | None = None
    """The cluster's, if it applies to the task. Its options can hold credentials."""
    keep_logs: str = ""
    """Per-service log retention limits. See `Extensions.keep_logs`."""
    in_project: bool = False
    """True for a Compose project replica, which uses Compose semantics for volumes and health checks."""
    anonymous_volumes: Mapping[str, str] = {}
    """Anonymous volumes inherited from the replica's earlier tasks, keyed by mount target."""
    data_path: str = ""
    """For a database, the path that gets a volume if its image declares none."""
    guarded_targets: tuple[str, ...] = ()
    """The keys of `anonymous_volumes` that may hold a database. The task waits if it would mount none."""
    watched_directories: Mapping[str, WatchedDirectory] = {}
    """By the source of their mounts."""
    has_replica_volumes: bool = False
    """True outside projects if the task's anonymous volumes belong to a replica of a stateful service."""
    # The node's API resolves the next two names to the container.
    compose_name: str = ""
    """The name that Compose would give the container, such as `shop-web-1`."""
    replica_hostname: str = ""
    """The hostname that Shoal chose in place of the container's short ID."""
    allowed_name: str | None = None
    """For a team member's service, the only `container_name` that counts, whatever the container's label."""

    @property
    def keeps_volumes(self) -> bool:
        """True if the task's anonymous volumes outlive its container."""
        return self.in_project or self.has_replica_volumes

    @property
    def name(self) -> str:
        """SERVICE.SLOT.TASKID. Global services use the node ID as the slot."""
        return f"{self.service_name}.{self.slot or self.node_id}.{self.id}"


class AssignedSecret(Value, frozen=True, kw_only=True):
    id: Id
    version: int
    name: str
    data: bytes
    templated: bool = False


class AssignedConfig(Value, frozen=True, kw_only=True):
    id: Id
    version: int
    name: str
    data: bytes
    templated: bool = False


class ManagerAddr(Value, frozen=True, kw_only=True):
    node_id: Id
    addr: str
    leader: bool = False


# -- Manager to node -----------------------------------------------------------------------------------------
# These messages are internal, so they do not derive from `Value`, which uses Docker's field names.
class Welcome(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=1, tag_field="t"):
    """First message from the manager in a session."""

    session: Id
    heartbeat_ms: int
    managers: tuple[ManagerAddr, ...]
    role: Role
    """Desired role. The node renews its certificate if it has a different role."""
    cluster_id: Id = ""
    hostname: str = ""
    roots: str = ""
    """PEM bundle of trusted root CAs. A certificate not issued by the first must be renewed."""
    spread_ms: int = 0
    """Estimated time for all nodes to register. After losing its session, a node waits a random fraction of
    this time before reconnecting.
    """
    keep_logs: str = ""
    """Cluster-wide retention limits for the logs of removed tasks."""


class Assignments(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=2, tag_field="t"):
    """Tasks that the node should run.

    If `complete` is set, unlisted tasks are removed. Otherwise, this is a delta against version `applies_to`.

    A set over the 4 MiB message limit is split, with `more` set on all but the last message. It takes effect
    when the last message arrives.
    """

    version: int
    applies_to: int = 0
    complete: bool = False
    more: bool = False
    tasks: tuple[AssignedTask, ...] = ()
    secrets: tuple[AssignedSecret, ...] = ()
    configs: tuple[AssignedConfig, ...] = ()
    networks: tuple[OverlayNetwork, ...] = ()
    """Networks used by the tasks in this message, so that a task never arrives before its network."""
    recovery: int = 0
    """Time of the last cluster recovery, in Unix nanoseconds. Set only if `complete`. Tasks unknown to the
    managers may be newer than the recovered state, so the node keeps their containers.
    """
    removed_tasks: tuple[Id, ...] = msgspec.field(default=(), name="gone_tasks")
    removed_secrets: tuple[Id, ...] = msgspec.field(default=(), name="gone_secrets")
    removed_configs: tuple[Id, ...] = msgspec.field(default=(), name="gone_configs")


class Endpoints(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=3, tag_field="t"):
    """Data plane update.

    If the update is `awaited`, the node replies with EndpointsApplied after programming the kernel.
    """

    update: EndpointUpdate
    more: bool = False


class StatusesAck(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=4, tag_field="t"):
    """Acknowledges that statuses up to this sequence number are committed and need not be resent."""

    sequence: int


class ManagersChanged(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=5, tag_field="t"):
    managers: tuple[ManagerAddr, ...]
    role: Role
    roots: str = ""
    keep_logs: str = ""


class EndpointsSettled(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=6, tag_field="t"):
    """All ready nodes have acknowledged this endpoint version, so tasks waiting on it may stop."""

    version: int


class LogFormat(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Log output format requested by the client.

    The node formats the lines, and managers forward them without parsing.
    """

    framed: bool = True
    """True for Docker's multiplexed stream format, False for raw TTY output."""
    timestamps: bool = msgspec.field(default=False, name="stamped")
    """Prefix each line with its timestamp."""
    pattern: str = ""
    """Extended regular expression that filters the lines."""
    context_lines: int = msgspec.field(default=0, name="around")
    """Number of lines to include before and after each match."""


class TaskLogOptions(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Per-task options of a log stream request."""

    prefix: str = msgspec.field(default="", name="context")
    """Prefix that identifies the source of each line."""
    since: int = 0
    """Resume position: the reader has all lines before this timestamp (ns), and `seen` lines at exactly this
    timestamp. 0 starts from the beginning.
    """
    seen: int = 0
    retained_id: str = msgspec.field(default="", name="kept")
    """Service or removed task whose retained logs to read. Set only in entries keyed by node ID instead of
    task ID. A non-empty `prefix` then requests per-task prefixes.
    """
    requests_of: tuple[Id, ...] = ()
    """Services whose HTTP request log to read. Set only in entries keyed by node ID."""
    after: Id = ""
    """The replica's previous task on this node. If that has ended, its log is sent first."""


class LogRange(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Selection of log lines to read."""

    follow: bool = False
    """Keep streaming new lines until the container exits."""
    tail: int = -1
    """Number of lines to read from the end of each task's log, or -1 for all."""
    since: int = 0
    """`since` and `until` are in Unix nanoseconds. 0 means unbounded."""
    until: int = 0
    stdout: bool = True
    stderr: bool = True


class LogStreamRequest(
    LogRange, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=7, tag_field="t"
):
    """Requests that a node publish task logs to the manager at `addr`, with stream ID `stream`."""

    stream: Id
    addr: str
    tasks: tuple[Id, ...]
    """Task IDs. A node ID selects that node's retained logs."""
    stop: bool = False
    """Cancels the stream after the reader has disconnected."""
    format: LogFormat = msgspec.field(name="form")
    task_options: Mapping[Id, TaskLogOptions] = msgspec.field(default={}, name="parts")
    """Keyed by task ID."""


class NodeImageRequest(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Request that authorizes one operation on one image."""

    reference: str
    action: str = msgspec.field(name="does")
    """`tell` reports whether the node has the image, `give` sends it, and `get` fetches it from another node
    and reports progress.
    """


class OpenStreamRequest(
    Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=8, tag_field="t"
):
    """Requests that a node open a stream to the manager at `addr`, with stream ID `stream`.

    By default, the stream proxies the node's Engine API, restricted to one task's container.
    """

    stream: Id
    addr: str
    task_id: Id
    """Empty for the engine's list endpoints."""
    node_id: Id = ""
    """Target node, if no task is specified."""
    image: NodeImageRequest | None = None
    """Set for an image stream instead of an Engine API stream."""
    volume: msgspec.Raw = msgspec.Raw()
    """Like `image`, for a volume stream: an encoded `VolumeRequest`."""
    port: int = 0
    """Set for a TCP connection to this port of the task. The node confirms it in its first chunk."""
    check: TrafficCheck | None = None
    """Set for a stream that has only the check's result. Only for a node of 3.0 or later."""


class RebootOrder(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=20, tag_field="t"):
    """Tells the node to reboot its host. Only sent to a node that reports a boot ID."""

    id: str
    """Identifies the attempt, which the node makes only once."""
    boot_id: str
    """The boot to end. In any other, the node ignores the order."""


class UpgradeOrder(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=21, tag_field="t"):
    """One step of an upgrade. Only sent to a node that reports its installed version."""

    action: UpgradeAction
    attempt: str
    package: Package
    timeout: int
    """Nanoseconds."""


class AwaitRequests(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=22, tag_field="t"):
    """Asks another node to report when the requests that its proxy has open on these ports have ended."""

    node_id: Id
    """The recipient. The leader relays the message, and replaces this with the sender."""
    task_id: Id
    """The stopping task that waits."""
    ports: tuple[int, ...]
    client_ports: frozenset[int] | None = None
    """The source ports of the recipient's connections to the task. Without them, all requests count."""
    until_idle: bool = False
    """Also wait for WebSockets and event streams, so that the answer proves the connections to be idle."""


class RequestsEnded(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=23, tag_field="t"):
    """The answer to `AwaitRequests`, which is relayed in the same way."""

    node_id: Id
    task_id: Id
    is_idle: bool = False
    """True if it answers `until_idle`. The leader doesn't set it on a node's behalf."""


class Ping(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=24, tag_field="t"):
    """Follows all earlier changes. The node sends it back at once, which shows that it has received them."""

    sequence: int
    wants_traffic: bool = False
    """Asks for an extra heartbeat with the requests so far, because a release is waiting for them."""


MaintenanceOrder = RebootOrder | UpgradeOrder
RequestsMessage = AwaitRequests | RequestsEnded

ToNode = (
    Welcome
    | Assignments
    | Endpoints
    | StatusesAck
    | ManagersChanged
    | EndpointsSettled
    | LogStreamRequest
    | OpenStreamRequest
    | RebootOrder
    | UpgradeOrder
    | RequestsMessage
    | Ping
)


# -- Node to manager -----------------------------------------------------------------------------------------
# Tags restart at 1 because each direction is a separate union.
class Hello(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=1, tag_field="t"):
    """First message from the node in a session.

    It lists the running tasks, so that a new leader sends one complete set and only deltas afterwards.
    `assignment_version` is the node's current version, or 0.
    """

    description: NodeDescription
    assignment_version: int = 0
    live_tasks: tuple[Id, ...] = ()
    addr: str = ""
    data_path_addr: str = ""
    availability: str = ""
    """Availability requested at join time. Honored only in the node's first Hello."""
    endpoint_version: int = 0
    """Last fully received endpoint version, from which the leader can resume, or 0."""


SHUTDOWN_AWAY_MS = 1
"""Sentinel `away_ms` value for a host shutdown, which reschedules the node's tasks immediately."""


# Encoded as an array to save space: every node sends one per task every few seconds.
class TaskUsage(Struct, frozen=True, gc=False, array_like=True):
    """Resource usage of a task. CPU usage is averaged over the last few seconds."""

    task_id: Id
    nano_cpus: int
    memory_bytes: int
    oom_kills: int = 0
    """Number of the task's processes that the kernel has killed for lack of memory."""


class TaskLoad(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Additional autoscaling metrics of a task, reported on request."""

    task_id: Id
    connections: int | None = None
    number: float | None = None
    """Custom metric returned by the command or HTTP probe."""
    problem: str = ""
    """Reason the metric is unavailable."""


class DiskUsage(Struct, frozen=True, gc=False, array_like=True):
    """Usage of a filesystem that the node writes to."""

    path: str
    total: int
    """`total` and `free` are in bytes."""
    free: int
    files: float = 0.0
    """Fraction of inodes in use, or 0 if there is no inode limit."""


class RelayedTraffic(Struct, frozen=True, kw_only=True, gc=False):
    """Traffic that a node relays between two other nodes, summed over both directions."""

    nodes: tuple[Id, Id]
    bytes_per_second: int


class NodeUsage(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Resource usage of all processes on a node. Never written to the Raft log."""

    nano_cpus: int
    memory_bytes: int
    tasks: tuple[TaskUsage, ...] = ()
    loads: tuple[TaskLoad, ...] = ()
    disks: tuple[DiskUsage, ...] = ()
    relayed: tuple[RelayedTraffic, ...] = ()


class NodeHeartbeat(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=2, tag_field="t"):
    """Heartbeat from a node.

    A nonzero `away_ms` announces a restart, and the node is not marked down for that long. `SHUTDOWN_AWAY_MS`
    marks it down immediately.
    """

    away_ms: int = 0
    usage: NodeUsage | None = None
    """Included in roughly every fifth heartbeat."""
    traffic: NodeTraffic | None = None
    """Like `usage`, if any service has a hostname."""


class ReportedStatus(Value, frozen=True, kw_only=True):
    task_id: Id
    status: TaskStatus


class Statuses(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=3, tag_field="t"):
    sequence: int
    statuses: tuple[ReportedStatus, ...]


class EndpointsApplied(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=4, tag_field="t"):
    version: int


class DescriptionChanged(
    Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, tag=5, tag_field="t"
):
    """Reports a new node description, for example after the engine recovers or an address is added."""

    description: NodeDescription


FromNode = Hello | NodeHeartbeat | Statuses | EndpointsApplied | DescriptionChanged | RequestsMessage | Ping


# -- Logs ----------------------------------------------------------------------------------------------------
class LogChunk(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, array_like=True):
    """Chunk of one task's log.

    Empty `content` with `end` set marks the end of the task's log. A node's first chunk has no task ID, and
    identifies the stream even if the tasks produce no output.
    """

    stream: Id
    task_id: Id
    source: int = 1
    """1 for stdout, 2 for stderr."""
    timestamp: int = 0
    """Line timestamp, in nanoseconds."""
    content: bytes = b""
    end: bool = False
    error: str = ""
    """Description of a gap at this position. With `end`, the reason the task's log is unreadable."""
    formatted: bool = False
    """True if `content` holds complete lines in the requested `format`. Other chunks have no content."""
    seen: int = 0
    """For a formatted chunk, the number of lines at `timestamp` that the reader has received. 0 if reading
    cannot resume from here.
    """
    writer: LogOrigin | None = None
    """Source of the lines. Set only for retained logs of removed tasks."""

    @property
    def cost(self) -> int:
        """Flow control credit that the chunk consumes, which approximates its size in memory."""
        return len(self.content) + (LOG_CHUNK_OVERHEAD if self.formatted else 0)


LOG_CHUNK_OVERHEAD = 512
"""Bytes charged per formatted chunk in addition to its content. Both ends must agree on this value."""


class Credit(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, array_like=True):
    """Flow control grant: additional bytes that the reader will accept. `stop` cancels the stream."""

    bytes: int = 0
    stop: bool = False


# -- Byte streams --------------------------------------------------------------------------------------------
class StreamChunk(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True, array_like=True):
    """Chunk of a byte stream, in either direction. See `shoal_common.aio.byte_stream` for size limits.

    The node's first chunk carries only the stream ID.
    """

    stream: Id = ""
    content: bytes = b""
    end: bool = False
    """Marks EOF for this direction."""
    credit: int = 0
    """Additional bytes that may be sent in the opposite direction."""
    error: str = ""
    """Reason the stream failed or closed."""
    code: str = ""
    """Error code if the node rejected the stream."""


PORT_CONNECTED = "connected"
"""`StreamChunk.code` of a node's first chunk, if it has connected to `OpenStreamRequest.port`."""
