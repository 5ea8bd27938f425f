"""Objects in the cluster store. Each combines a user's spec with an ID, a version and observed state.

`version` is the Raft index of the last entry that modified the object. Timestamps are Unix time in ns on the
leader's clock. docs/design/controllers.md lists the decisions that depend on them.
"""

from collections.abc import Mapping

from msgspec import field
from msgspec.structs import replace

from shoal_common.api.access.root_ca import JoinTokens, RootCA, RootRotation
from shoal_common.api.access.teams import Teams
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.ids import Id
from shoal_common.api.images.image_updates import ImageUpdateState
from shoal_common.api.ingress.certificates import AcmeAccount, ChallengeRecord, IssuanceAttempt
from shoal_common.api.ingress.dns_failover import DnsState
from shoal_common.api.ingress.traefik import TraefikSettings
from shoal_common.api.ingress.traffic import ErrorCheck
from shoal_common.api.ingress.web import Web, WebSite
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.network.endpoint import DataKey, NetworkAttachment
from shoal_common.api.network.port_mismatch import PortHistory
from shoal_common.api.network.wireguard import LEGACY_WIREGUARD_PORT, WireGuardPhase
from shoal_common.api.operations.maintenance import Maintenance
from shoal_common.api.operations.notifications import NotificationState
from shoal_common.api.operations.recoveries import Outage, Recovery
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.canaries import CanaryState
from shoal_common.api.services.exit_reasons import (
    ENDED_BY_ENGINE,
    ENDED_BY_NODE,
    ENDED_BY_OPERATOR,
    ENDED_BY_RESTART,
    ENDED_UNSTARTED,
    UNHEALTHY,
    translate_legacy_error,
)
from shoal_common.api.services.extensions import Device, DeviceRequest, Extensions, Readiness
from shoal_common.api.services.fencing import NodeOutage
from shoal_common.api.services.hooks import Hook, HookRun
from shoal_common.api.services.rollback_decisions import RollbackDecision
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.schedules import JobRuns
from shoal_common.api.services.secret_versions import DataVersions
from shoal_common.api.services.verdicts import Verdict
from shoal_common.api.specs import (
    IPAM,
    ConfigSpec,
    EndpointSpec,
    Labels,
    NamedResource,
    NetworkSpec,
    NodeSpec,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from shoal_common.api.stacks.deployments import Deployment, Revision
from shoal_common.api.stacks.gitops import GitOpsState
from shoal_common.api.stacks.runs import RunChange, StackRun
from shoal_common.api.stacks.value_changes import ValueChange
from shoal_common.api.stacks.variables import Environment
from shoal_common.api.states import (
    NODE_LEFT_MESSAGE,
    InvalidTransition,
    NodeMembership,
    NodeState,
    Role,
    TaskState,
    UpdateState,
)
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.cluster_backups import ClusterBackups, ClusterRestore
from shoal_common.api.storage.file_deliveries import FileDelivery
from shoal_common.api.storage.volume_copies import VolumeCopy
from shoal_common.api.storage.volume_replicas import VolumeFailover, VolumeReplica
from shoal_common.api.storage.volumes import (
    BackupPolicy,
    BackupRun,
    MovePhase,
    MoveResult,
    PreviousFiles,
    RestorePhase,
    RestoreSignal,
    SkippedBackup,
    StaleCopy,
    VolumeBackup,
    VolumeClaim,
    VolumeJobResult,
    VolumeMove,
    VolumeOwner,
    VolumeRestore,
)
from shoal_common.api.values import Value

LOOPBACK = "127.0.0.1"


# -- nodes ---------------------------------------------------------------------------------------------------
class NodeStatus(Value, frozen=True, kw_only=True):
    state: NodeState = NodeState.UNKNOWN
    message: str = ""
    addr: str = ""
    restart_window: int = field(default=0, name="Away")
    """Duration of an announced restart in ns; 0 once the node is back. Each new leader restarts the timer."""
    outage: NodeOutage | None = None
    """Set while the node is down, if it has a lease, a presumed writer or a replicated volume's primary."""
    silent_since: int = 0
    """Unix time in ns at which a ready node had missed its heartbeats; 0 once it is back or down."""


class RaftMember(Value, frozen=True, kw_only=True):
    """A manager's Raft membership. Leadership and reachability change too often to be stored."""

    addr: str = ""
    """host:port that the other managers dial."""


class Node(Value, frozen=True, kw_only=True, tag="node", tag_field="t"):
    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    spec: NodeSpec = NodeSpec()
    spec_version: int = 0
    """Index of the last entry that modified `spec`. Client updates must supply it."""
    description: NodeDescription = NodeDescription()
    status: NodeStatus = NodeStatus()
    membership: NodeMembership = NodeMembership.ACCEPTED
    certified_role: Role = Role.WORKER
    """Role in the node's current certificate. Catches up with `spec.role` when the certificate is renewed."""
    number: int = 0
    """Immutable node number (1..4094), or 0 until allocated. Used in packet marks and routing mesh addresses.
    """
    data_path_addr: str = ""
    """Destination address for overlay traffic."""
    member: RaftMember | None = None
    drained_at: int = 0
    """When the current drain began, or 0. Set by the store."""
    carried: Mapping[str, str] = {}
    """The volumes that the current drain moves without being asked to, each with why it gave up, or ""."""

    @property
    def called(self) -> str:
        """The user-assigned name, falling back to the hostname and then the ID."""
        return self.spec.name or self.description.hostname or self.id

    @property
    def is_silent(self) -> bool:
        """True if the node has missed its heartbeats, but keeps its tasks. Its state is still READY."""
        return bool(self.status.silent_since)

    @property
    def is_responsive(self) -> bool:
        """True if the node is ready and not silent."""
        return self.status.state is NodeState.READY and not self.status.silent_since

    @property
    def has_left(self) -> bool:
        """True if the node left the swarm voluntarily. If its host rejoins, it becomes a new node with the
        same name.
        """
        return self.status.state is NodeState.DOWN and self.status.message == NODE_LEFT_MESSAGE


# -- services and tasks --------------------------------------------------------------------------------------
class VirtualIP(Value, frozen=True, kw_only=True):
    network_id: str = ""
    addr: str = ""
    """Address with prefix length, such as `10.0.1.2/24`.

    Empty for a dnsrr service, which is attached to the network but has no VIP.
    """
    role_addrs: Mapping[str, str] = {}
    """For a service with a primary check, one more VIP for each role, with prefix length."""


class Endpoint(Value, frozen=True, kw_only=True):
    """Addresses and ports allocated to a service.

    The service needs reallocation if `spec` differs from its endpoint spec.
    """

    spec: EndpointSpec = EndpointSpec()
    ports: tuple[PortConfig, ...] = ()
    virtual_ips: tuple[VirtualIP, ...] = field(default=(), name="VirtualIPs")
    web: WebSite | None = None
    """HTTP ingress hostnames, and the loopback ports that forward to the service's tasks.

    Passwords are not copied here from their secret.
    """
    web_secrets: tuple[str, str] = ("", "")
    """The `Web.auth` and `Web.cert` that are in force. They outlast the spec's while old tasks run."""
    replica_addresses: Mapping[Id, Mapping[int, str]] = {}
    """Network ID -> slot -> the address of the slot's tasks, with prefix length. Only for a stateful service,
    or on a LAN network.
    """
    closed_ports: tuple[int, ...] = ()
    """See `Exposure.closed_ports`."""

    @property
    def all_ports(self) -> tuple[PortConfig, ...]:
        """Ports published on every node, including the HTTP ingress backend ports."""
        if self.web is None:
            return self.ports
        # Bound to loopback, because only the node's local proxy connects to them.
        http_ports = [
            PortConfig(
                protocol="tcp",
                target_port=target,
                published_port=published_port,
                publish_mode="ingress",
                host_ip=LOOPBACK,
            )
            for target, published_port in self.web.ports.items()
        ]
        return (*self.ports, *http_ports)


class Exposure(Value, frozen=True, kw_only=True):
    """The routes and published ports that one version of a service requests, with their access rules."""

    web: Web | None = None
    ports: tuple[PortConfig, ...] = ()
    closed_ports: tuple[int, ...] = ()
    """The container ports whose host-mode ports only the task's own host may reach."""


class UpdateStatus(Value, frozen=True, kw_only=True):
    state: UpdateState = UpdateState.UPDATING
    started_at: int = 0
    completed_at: int = 0
    message: str = ""
    code: str = ""
    """The `UpdateCode` of the failure that paused the update or started its rollback. See
    `get_update_failure`.
    """
    task_id: Id = ""
    """The task that caused that failure."""
    had_reserve: bool = False
    """Only in stored state. Nothing reads it."""


class JobStatus(Value, frozen=True, kw_only=True):
    job_iteration: int = 0
    last_execution: int = 0
    skipped_iteration: int | None = None
    """The iteration that a stack rollback created. Its tasks are complete without having run."""


class PastSpec(Value, frozen=True, kw_only=True):
    """A previous revision of a service, available for inspection and rollback."""

    version: int
    """Index at which this revision took effect. `service rollback --to` takes this number."""
    at: int = 0
    """Time at which it was replaced."""
    spec: ServiceSpec = ServiceSpec()
    extensions: Extensions = Extensions()
    commit: str = ""
    """See `Service.commit`."""


class Rebalance(Value, frozen=True, kw_only=True):
    """State of a rebalance in progress."""

    parallelism: int = field(default=1, name="AtOnce")
    """Number of tasks that move concurrently."""
    moves_left: int = field(default=0, name="Left")
    """Remaining move budget. Guarantees that rebalancing terminates even if the nodes keep changing."""


class ScaleEvent(Value, frozen=True, kw_only=True):
    """The autoscaler's most recent change to a service's replica count."""

    at: int = 0
    reason: str = ""


class Service(Value, frozen=True, kw_only=True, tag="service", tag_field="t"):
    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    spec: ServiceSpec = ServiceSpec()
    spec_version: int = 0
    """Index of the last entry that modified `spec`. Client updates must supply it."""
    changed_version: int = field(default=0, name="Since")
    """Index of the last entry that modified `spec` or `extensions`; 0 if a build before 1.0 wrote it.

    A change sets -1 to make its own entry count as that.
    """
    template_version: int = 0
    """Index at which the current template was first stored. Tasks with equal templates share this version."""
    previous_spec: ServiceSpec | None = None
    endpoint: Endpoint | None = None
    update_status: UpdateStatus | None = None
    job_status: JobStatus | None = None
    extensions: Extensions = Extensions()
    registry_auth: str = ""
    """The saved registry logins. Read them with `get_saved_login`. Never sent to clients."""
    pending_reason: str = ""
    """Reason the allocator could not satisfy the service's request."""
    previous_extensions: Extensions | None = None
    """Extensions that belong to `previous_spec`; None means the current extensions."""
    history: tuple[PastSpec, ...] = ()
    """Previous revisions, newest first. Maintained by `apply`, so changes can omit it."""
    rebalance: Rebalance | None = None
    canaries: CanaryState | None = None
    """Set while canary tasks are testing the current template."""
    error_check: ErrorCheck | None = None
    runs: JobRuns | None = None
    """Run state of a scheduled or manually triggered job."""
    skipped_data_versions: Mapping[Id, int] = field(default={}, name="PassedOver")
    """Maps each rolled-back secret or config to the version it was rolled back from. Only later versions are
    tracked.
    """
    files_in_place: tuple[str, ...] = ()
    """Hot reload action chosen by the client that changed the data. Applies if the extensions specify none.
    """
    client_version: int = field(default=0, name="AskedVersion")
    """The `spec_version` that clients last saw, if all later changes were automatic secret or config updates;
    otherwise 0.
    """
    last_scale: ScaleEvent | None = field(default=None, name="Scaled")
    commit: str = ""
    """Git commit that the spec was deployed from; empty if a user has modified the service since."""
    confined: bool = False
    """True if a team member modified the service and no administrator has set its mounts since. Nodes then
    reject host-backed volumes.
    """
    was_confined: bool = False
    """True once an administrator has ended `confined`, which approves the mounts but not the hostnames."""
    hook_run: HookRun | None = field(default=None, name="Step")
    """Set on a job that runs another service's pre-start hooks."""
    image_updates: ImageUpdateState | None = None
    adopted_hostnames: Mapping[str, str] = {}
    """Earlier hostnames that replicas keep, by slot number or node ID.

    The engine generated them for a project, or they predate a change of `stateful`.
    """
    exposures: Mapping[int, Exposure] = {}
    """By template version. See `manager.web.version_rules`."""
    kept_checks: Mapping[int, Readiness | None] = {}
    """Earlier readiness checks that tasks keep, by template version. See
    `manager.queries.availability.readiness_checks`.
    """
    rollback_decision: RollbackDecision | None = None
    """Read it with `manager.queries.services.rollback_decisions`."""
    verdict: Verdict | None = None
    """Which versions work. Only the judge writes it. Read it with `manager.queries.services.verdicts`."""
    hooks_edited_at: int = 0
    """The `force_update` count that an edit of the pre-start hooks has set. Read `hook_generation`."""
    run_change: RunChange | None = None
    omitted_build: str = ""
    """The build that it shared with a hook's service, which its last `docker stack deploy` left out."""

    @property
    def web_secrets(self) -> tuple[str, str]:
        """The names of the secrets with the site's passwords and its certificate, or "" for none."""
        web, (auth, cert) = self.extensions.web, self.endpoint.web_secrets if self.endpoint else ("", "")
        return (auth, cert) if web is None else (web.auth or auth, web.cert or cert)

    @property
    def job_iteration(self) -> int:
        """A job's latest iteration; 0 for other services."""
        return 0 if self.job_status is None else self.job_status.job_iteration

    @property
    def hook_generation(self) -> int:
        """Templates with a lower `force_update` count predate the pre-start hooks. 0 after a rollback."""
        return self.hooks_edited_at if self.hooks_edited_at <= self.spec.task_template.force_update else 0

    @property
    def is_job_skipped(self) -> bool:
        return self.job_status is not None and self.job_status.skipped_iteration == self.job_iteration

    @property
    def update_started_at(self) -> int:
        """Start time of the latest update; 0 if there has been none."""
        if self.update_status is None:
            return 0
        return self.update_status.started_at

    @property
    def state_version(self) -> int:
        """The revision number under which the current spec and extensions appear in the history."""
        return self.changed_version or self.spec_version

    @property
    def is_from_member(self) -> bool:
        """True if a team member may have chosen the service's names."""
        return self.confined or self.was_confined


class Template(Value, frozen=True, kw_only=True):
    """The part of a service from which tasks are created.

    Stored once per (service, version) and shared by all of its tasks.
    """

    service_name: str = ""
    service_labels: Labels = {}
    spec: TaskSpec = TaskSpec()
    host_ports: tuple[PortConfig, ...] = ()
    """Host-mode ports, which are published per task."""
    devices: tuple[Device, ...] = ()
    device_requests: tuple[DeviceRequest, ...] = ()
    run: RunOptions | None = None
    image_from: str = ""
    post_start: tuple[Hook, ...] = ()
    pre_stop: tuple[Hook, ...] = ()
    secret_env: Mapping[str, str] = {}
    companion_of: str = ""
    sticky_paths: tuple[str, ...] = ()
    stateful: bool = False
    egress: tuple[str, ...] | None = None


class Attachment(Value, frozen=True, kw_only=True):
    """A task's attachment to a network."""

    network_id: str = ""
    address: str = ""
    """Address with prefix length."""
    aliases: tuple[str, ...] = ()


# Looking up an enum's member takes longer than the rest of the properties that use these.
_RUNNING, _COMPLETE = TaskState.RUNNING, TaskState.COMPLETE


class Task(Value, frozen=True, kw_only=True, tag="task", tag_field="t"):
    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    service_id: Id = ""
    template_version: int = 0
    slot: int = 0
    """1-based in replicated services and jobs; 0 in global ones."""
    node_id: Id = ""
    desired_state: TaskState = TaskState.RUNNING
    status: TaskStatus = TaskStatus()
    attachments: tuple[Attachment, ...] = ()
    job_iteration: int = 0
    restarts: int = 0
    """Number of consecutive task failures in this slot before this task."""
    start_after: int = 0
    """Shoal extension: delay from creation to desired state RUNNING, in ns on the leader's monotonic clock.
    """
    quick_failures: int = 0
    """Number of consecutive tasks in this slot that exited soon after starting. Drives the restart backoff.
    """
    replaces: Id = ""
    """The task in the same slot to stop once this one is serving, for a move without downtime."""
    resources: tuple[NamedResource, ...] = ()
    """Named generic resources assigned by the scheduler."""
    canary_of: int = 0
    """For a canary task, the `CanaryState.base_version` of its update; otherwise 0."""
    files_version: int = 0
    """Template version whose secrets and configs were hot reloaded; 0 if the task still has its original
    ones.
    """
    may_start: bool = field(default=False, name="Continues")
    """Shoal extension: True if this service version had already run, or was not blocked, when the task was
    created.
    """
    main_task_id: Id = field(default="", name="Beside")
    """For a sidecar task, its main task. The sidecar runs on the same node and stops with it."""
    hostname: str = ""
    """Shoal extension: the default hostname of a project's replica. See `manager.data.replicas`.
    """
    peer_count: int = 0
    """For a stateful task, the service's replica count when the task was created."""
    port_history: PortHistory | None = None
    """Shoal extension: see `manager.orchestrator.port_history`."""
    affinity_index: int = 0
    """Distinguishes tasks that share a slot, such as a canary and its predecessor, for session affinity."""
    stands_in_for: Id = ""
    """The task on a silent node of which this is an extra copy.

    See `manager.orchestrator.moves.extra_copies`.
    """
    unchanged_since: int = 0
    """`state_since` of a running task, if that is earlier than `updated_at`. Set by the store."""

    @property
    def state_since(self) -> int:
        """The leader's time at which a running task last became ready or unready. Otherwise, `updated_at`."""
        return self.unchanged_since or self.updated_at

    has_recovered: bool = False
    """True once a task with `quick_failures` has run for too long to become another one."""
    is_successor: bool = False
    """True if the task takes over from one of its version that ran. Set only if restarts are limited."""
    was_ready: bool = False
    """True once the task has stopped being ready, even for a moment. Set by the store."""
    is_reserve: bool = False
    """True while the task's shutdown is postponed. See `manager.queries.availability.reserves`."""
    was_reserve: bool = False
    """True once a reserve has been told to stop. Set by the store."""
    was_excluded: bool = False
    """True if the task was shut down on a node that no longer met its constraints."""
    stop_reason: str = ""
    """Why the managers stopped the task. Empty if it ended by itself, which `status` explains."""

    @property
    def state(self) -> TaskState:
        return self.status.state

    @property
    def is_desired(self) -> bool:
        """True if the task should run or complete. Other tasks are stopped, then retained as history or
        removed.
        """
        return self.desired_state <= _COMPLETE

    @property
    def assigned_state(self) -> TaskState:
        """The desired state that the task's node receives."""
        return _RUNNING if self.is_reserve else self.desired_state

    @property
    def is_ready(self) -> bool:
        """True if the task is running and may receive traffic."""
        return self.status.state is _RUNNING and self.status.ready

    @property
    def is_on_standby(self) -> bool:
        """True if the task is not ready, but gets the traffic that no other task can take."""
        return self.status.state is TaskState.RUNNING and self.status.standby is not None

    @property
    def awaited_ports(self) -> tuple[int, ...]:
        """The internal ports whose bounded wait is all that keeps the task from being ready."""
        return self.status.standby.awaited_ports if self.status.standby and self.is_on_standby else ()

    @property
    def closed_ports(self) -> tuple[int, ...]:
        """The ports that an unready task has closed, if its other ports keep their traffic."""
        return self.status.standby.closed_ports if self.status.standby and self.is_on_standby else ()

    @property
    def is_partly_ready(self) -> bool:
        return bool(self.closed_ports)

    @property
    def is_unhealthy(self) -> bool:
        """True if the task is left running despite a failing health check, as project replicas are."""
        return self.status.state is TaskState.RUNNING and self.status.err.startswith(UNHEALTHY)

    @property
    def has_current_files(self) -> bool:
        """True if the container has the secrets and configs of the task's template."""
        return self.files_version in (0, self.status.files_version)

    @property
    def was_rejected(self) -> bool:
        """True if the node lacks a prerequisite such as an image, path or port. Other nodes may succeed."""
        # REJECTED only occurs before the start. Some missing prerequisites surface only when starting.
        return self.state is TaskState.REJECTED or (self.state is TaskState.FAILED and self.status.rejected)

    @property
    def end_cause(self) -> str:
        """Why the task completed, failed or was rejected, as a code from `exit_reasons`. Otherwise empty."""
        if self.state is TaskState.REJECTED:
            return ENDED_UNSTARTED
        if self.state not in (TaskState.COMPLETE, TaskState.FAILED):
            return ""
        return self.status.end_cause or translate_legacy_error(self.status.err)

    @property
    def never_ran(self) -> bool:
        """True if the process never started: the task was rejected, or its command does not exist."""
        return self.end_cause == ENDED_UNSTARTED or (self.was_rejected and not self.status.end_cause)

    @property
    def has_run(self) -> bool:
        """True if the task is running, or got as far as having a container and did not fail to start."""
        return self.state is TaskState.RUNNING or (
            self.state.is_terminal and self.status.container is not None and not self.never_ran
        )

    @property
    def uptime(self) -> int:
        """How long an ended task was running, in ns. Without its node's report, this includes its start."""
        if self.status.uptime is not None:
            return self.status.uptime
        return max(0, self.updated_at - self.created_at - self.start_after)

    @property
    def was_stopped_by_node(self) -> bool:
        """True if the node stopped the task through no fault of its own, as on a host or engine shutdown."""
        return self.state is TaskState.FAILED and self.end_cause in (ENDED_BY_ENGINE, ENDED_BY_NODE)

    @property
    def was_stopped_by_operator(self) -> bool:
        """True if someone stopped, killed, removed or restarted the container."""
        return self.end_cause in (ENDED_BY_OPERATOR, ENDED_BY_RESTART)

    @property
    def was_interrupted(self) -> bool:
        """True if the task should keep running, so it is replaced at once, unless it may not be retried."""
        return self.was_stopped_by_node or self.end_cause == ENDED_BY_RESTART

    def advance(self, status: TaskStatus) -> Task:
        """Return a copy with a new status. Raises InvalidTransition if the state would regress."""
        # As in Swarm, states are numbered in lifecycle order.
        if status.state < self.status.state:
            raise InvalidTransition(
                f"task {self.id} cannot transition from {self.status.state.api_name} to "
                f"{status.state.api_name}"
            )
        return replace(self, status=status)


# -- networks, secrets, configs ------------------------------------------------------------------------------
class Network(Value, frozen=True, kw_only=True, tag="network", tag_field="t"):
    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    spec: NetworkSpec = NetworkSpec()
    subnet: str = ""
    """Allocated CIDR; empty until allocation."""
    gateway: str = ""
    """The subnet's first address, identical on every node."""
    ipv6_subnet: str = field(default="", name="IPv6Subnet")
    """CIDR; empty for an IPv4-only network."""
    vni: int = 0
    """VXLAN network identifier, 4097 or higher."""
    pending_reason: str = ""
    pending_delete: bool = field(default=False, name="Leaving")
    """Shoal extension: True if removal was requested. The network is deleted once no task has an address on
    it.
    """
    # The wire name predates a rename, and is kept for compatibility with other versions.
    attachments: tuple[NetworkAttachment, ...] = field(default=(), name="Guests")
    """Shoal extension: attached standalone containers, sorted by ID. They hold their addresses until they are
    removed.
    """

    @property
    def ipv6_gateway(self) -> str:
        """The configured IPv6 gateway, or one derived from the IPv4 gateway; empty without IPv6."""
        if not self.ipv6_subnet:
            return ""
        configured = (self.spec.ipam or IPAM()).ipv6.gateway
        return configured.partition("/")[0] or derive_ipv6(self.ipv6_subnet, self.gateway.partition("/")[0])


class Secret(Value, frozen=True, kw_only=True, tag="secret", tag_field="t"):
    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    spec: SecretSpec = SecretSpec()
    versions: DataVersions = DataVersions()


class Config(Value, frozen=True, kw_only=True, tag="config", tag_field="t"):
    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    spec: ConfigSpec = ConfigSpec()
    versions: DataVersions = DataVersions()


class DeployedService(Value, frozen=True, kw_only=True):
    """A service as defined in the stack file. Used as the baseline for drift detection."""

    spec: ServiceSpec = ServiceSpec()
    extensions: Extensions = Extensions()


class Stack(Value, frozen=True, kw_only=True, tag="stack", tag_field="t"):
    """The stored file of a stack. The stack's resources are identified by their stack label."""

    id: Id
    """The stack name."""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    spec: StackSpec = StackSpec()
    deployed_at: int = 0
    services: bytes = b""
    """Map of service name to `DeployedService`, packed by `manager.queries.stacks.stack_compression`."""
    gitops: GitOpsState | None = field(default=None, name="Following")
    previous: Stack | None = field(default=None, name="Before")
    """The rollback target that builds before 1.0 stored for a Git commit. Dropped by the next deploy."""
    registry_auth: Mapping[str, str] = {}
    """Latest credentials for each image repository that a rollback may pull from. Never sent to clients."""
    sync_logins: Mapping[str, str] = {}
    """The logins of the user who set up the sync, by registry, until a deploy saves them in the services."""
    values: Mapping[str, ValueChange] = {}
    run: StackRun | None = None


class Volume(Value, frozen=True, kw_only=True, tag="volume", tag_field="t"):
    """A sticky volume. Tasks that use it are pinned to its primary node, which holds the data.

    Also represents a sticky host path; see `shoal_common.api.storage.sticky_paths`.
    """

    id: Id
    """The volume name after template expansion, or the host path."""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    primary_node: Id = field(default="", name="Home")
    """ID of the node that holds the data. The node may have been removed.

    Empty if a user abandoned the data, in which case the next task's node becomes the primary.
    """
    hostname: str = ""
    """Hostname of the primary node, for use in messages after the node is removed."""
    has_data: bool = False
    """True once a container on the primary node has used the volume.

    From then on, tasks do not start if the volume is missing there.
    """
    placed_tasks: tuple[Id, ...] = field(default=(), name="Placed")
    """Tasks scheduled to the primary node while the volume had no data.

    The volume is still empty if none of them got a container.
    """
    stale_copies: tuple[StaleCopy, ...] = field(default=(), name="Fenced")
    move: VolumeMove | None = None
    last_move: MoveResult | None = field(default=None, name="Moved")
    """Result of the last finished move."""
    backup: VolumeBackup | None = None
    """The last successful backup."""
    backup_run: BackupRun | None = field(default=None, name="Saving")
    backup_result: VolumeJobResult | None = field(default=None, name="Saved")
    """Result of the last backup attempt."""
    scheduled_through: int = field(default=0, name="Decided")
    """All scheduled backup times up to this timestamp have been processed."""
    pruned_at: int = field(default=0, name="Pruned")
    """Time of the last repository prune, if it followed a backup of this volume."""
    restore: VolumeRestore | None = None
    restore_result: VolumeJobResult | None = field(default=None, name="Restored")
    """Result of the last restore."""
    previous_files: tuple[PreviousFiles, ...] = field(default=(), name="Formers")
    """Files that recent restores replaced."""
    last_good_backup: VolumeBackup | None = field(default=None, name="Trusted")
    """Set while the latest backup is suspect."""
    retention_failure: VolumeJobResult | None = field(default=None, name="Thinned")
    """Set if the last attempt to remove expired backups failed."""
    prune_failure: VolumeJobResult | None = field(default=None, name="Freed")
    """Set if the last repository prune failed and was run by this volume's primary node."""
    missing_since: int = field(default=0, name="Missing")
    """Time since which the volume has been missing on its primary node although `has_data` is set."""
    project_path: str = field(default="", name="Beside")
    """For a path relative to a Compose file: the project name and the relative path, as in `shop/data`.

    Used to locate the data when the project is started from another machine.
    """
    primary_set_at: int = field(default=0, name="Named")
    """Time at which a user last set the primary node explicitly.

    Data that other nodes had before then is disregarded. In a change, -1 means the time of that change.
    """
    replica: VolumeReplica | None = field(default=None, name="Second")
    """Replication settings and state, for failover if the primary node is lost."""
    last_failover: VolumeFailover | None = field(default=None, name="Used")
    is_automatic: bool = False
    """True if nobody asked for the record, so that it pins only the replicas that use its primary copy.

    Read it through `manager.data.claims`, like the `legacy` fields, in which 2.0.0 stored its claims.
    """
    is_advisory: bool = False
    """True if a drain made the record only for its move. See `manager.data.pins.pins_nobody`."""
    legacy_owner: VolumeOwner | None = field(default=None, name="Owner")
    legacy_claim: VolumeClaim | None = field(default=None, name="Claim")
    legacy_pinned_for: VolumeClaim | None = field(default=None, name="PinnedFor")
    legacy_used_by: Mapping[str, Id] = field(default={}, name="UsedBy")
    stacks: tuple[str, ...] = ()
    """Stacks whose data the volume holds. Read it through `manager.data.volume_stacks`."""
    project: str | None = None
    """The project whose `down --volumes` deletes it. Empty once that project has made it external."""
    task_hostnames: Mapping[str, str] = {}
    """The stable hostname under which each service last used the data, by service name."""
    backup_policy: BackupPolicy | None = None
    """Read it through `manager.queries.backups.backup_policies`, which adds the services' current settings.
    """
    restore_signal: RestoreSignal | None = None
    """Set if the data of a stateful replica derives from a restore of its service or of the cluster."""
    skipped_backup: SkippedBackup | None = None
    """Set in a restored cluster until the user restores that backup."""
    damaged_backups: tuple[str, ...] = ()
    """The IDs of backups that could not be read. See `manager.queries.backups.damaged_backups`."""
    suspect_backups: Mapping[str, str] = {}
    """The reasons for the suspect backups before the latest one, by backup ID."""
    delivery: FileDelivery | None = None
    """Set until the volume has the files of its project's current revision."""

    @property
    def is_blocked(self) -> bool:
        """True if no task may use the primary copy, because its node or its data is about to change."""
        if self.restore is None:
            return self.move is not None and self.move.phase is MovePhase.SWITCHING
        if self.restore.phase is RestorePhase.FILLING:
            # Tasks keep using the old data in this phase, unless a superseded restore has left partial data
            # in the volume. This is also true with no primary, because the target will be the first.
            return self.restore.undo_node == self.primary_node
        return self.restore.phase in (RestorePhase.HOLDING, RestorePhase.UNDOING)


class Certificate(Value, frozen=True, kw_only=True, tag="certificate", tag_field="t"):
    """An ACME certificate for a hostname, and its renewal state. As sensitive as a secret."""

    id: Id
    """The hostname, such as `app.example.org` or `*.example.org`."""
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    server: str = ""
    """ACME directory URL of the issuing CA."""
    pem: bytes = field(default=b"", name="PEM")
    """The chain (leaf first) followed by the private key; empty until first issued."""
    not_before: int = field(default=0, name="Begins")
    expires: int = 0
    renew_at: int = 0
    """Unix time in ns, like `not_before` and `expires`."""
    attempt: IssuanceAttempt | None = None
    """State of the pending issuance or renewal; None if none is needed."""
    challenge_records: tuple[ChallengeRecord, ...] = ()

    @property
    def escalate_at(self) -> int:
        """Time at which a failing renewal needs user attention: halfway between `renew_at` and expiry."""
        return (self.expires + self.renew_at) // 2

    # The default repr would leak the private key into logs.
    def __repr__(self) -> str:
        return f"Certificate(id={self.id}, expires={self.expires})"


# -- the cluster ---------------------------------------------------------------------------------------------
class Cluster(Value, frozen=True, kw_only=True, tag="cluster", tag_field="t"):
    id: Id
    version: int = 0
    created_at: int = 0
    updated_at: int = 0
    spec: ClusterSpec = ClusterSpec()
    spec_version: int = 0
    root_ca: RootCA = RootCA()
    root_rotation_in_progress: bool = False
    join_tokens: JoinTokens = JoinTokens()
    # Docker's `swarm init` defaults for the address pool, subnet size and data path port.
    default_addr_pool: tuple[str, ...] = ("10.0.0.0/8",)
    subnet_size: int = 24
    data_path_port: int = 4789
    feature_level: int = 1
    mark_base: int = 20
    """First bit of the packet-mark field that carries node numbers."""
    root_rotation: RootRotation | None = None
    last_forced_rotation: int = 0
    """Value of `CAConfig.ForceRotate` at the last root rotation."""
    unlock_key: str = ""
    """Autolock key (`SWMKEY-1-...`) with which each manager encrypts its own keys. As sensitive as the CA
    key.
    """
    fenced: tuple[Id, ...] = ()
    """Managers excluded by a forced quorum recovery. They are not accepted as managers until they rejoin."""
    data_keys: tuple[DataKey, ...] = ()
    """Previous, current and next key for encrypted networks, sorted by ID."""
    recoveries: tuple[Recovery, ...] = ()
    """Oldest first."""
    outages: tuple[Outage, ...] = ()
    """Stored by releases before 1.5. Nothing reads them."""
    notifications: NotificationState | None = field(default=None, name="Notices")
    """Cluster-wide notification state; None if there are no receivers."""
    team_notifications: Mapping[str, NotificationState] = field(default={}, name="TeamNotices")
    """Notification state of each team that has receivers."""
    acme_account: AcmeAccount | None = None
    teams: Teams | None = None
    """None until the first team is created."""
    wireguard: str = ""
    """The /20 subnet of the WireGuard mesh; empty if the mesh is disabled."""
    wireguard_phase: WireGuardPhase = field(default=WireGuardPhase.COMPLETE, name="WireguardStep")
    """Progress of the migration into or out of the WireGuard mesh."""
    wireguard_port: int = LEGACY_WIREGUARD_PORT
    """The UDP port that a node takes when it enters the mesh, unless it asks for another."""
    wireguard_encrypts: bool = False
    """True if encrypted networks rely on WireGuard instead of their own keys, as in a cluster initialized
    with it.

    Other clusters keep their network keys, because replacing the devices of running tasks would briefly
    disconnect them.
    """
    maintenance: Maintenance | None = None
    """The current or most recent rolling maintenance."""
    backups: ClusterBackups | None = None
    restore: ClusterRestore | None = None
    predecessors: Mapping[Id, int] = {}
    """The clusters that this one was restored from, each with the time of the restored state, or 0."""
    dns: DnsState | None = None
    traefik: TraefikSettings | None = None
    """The settings of the Traefik that was last removed or stopped. Read them with `get_traefik_settings`."""


# Each class has a tag that identifies its type in the Raft log and in snapshots.
Object = (
    Cluster
    | Node
    | Service
    | Task
    | Network
    | Secret
    | Config
    | Stack
    | Volume
    | Certificate
    | Revision
    | Deployment
    | Environment
    | Claim
    | VolumeCopy
)
