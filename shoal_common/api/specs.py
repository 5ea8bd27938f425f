"""User-supplied specs, mirroring the Docker Engine API v1.51. Durations are in nanoseconds."""

import enum
from collections.abc import Mapping

from msgspec import field

from shoal_common.api.secret_references import ConfigReference, SecretReference
from shoal_common.api.states import Availability, Role
from shoal_common.api.values import Value
from shoal_common.api.variable_uses import ServiceUses

SECOND = 1_000_000_000  # ns, the unit of every duration below
DEFAULT_STOP_GRACE_PERIOD = 10 * SECOND
"""Same default as Docker."""

Labels = Mapping[str, str]
STACK_LABEL = "com.docker.stack.namespace"
"""Label on every object in a stack. Its value is the stack name."""


# -- containers ----------------------------------------------------------------------------------------------
class CredentialSpec(Value, frozen=True, kw_only=True):
    config: str = ""
    file: str = ""
    registry: str = ""


class SELinuxContext(Value, frozen=True, kw_only=True):
    disable: bool = False
    user: str = ""
    role: str = ""
    type: str = ""
    level: str = ""


class SecurityProfile(Value, frozen=True, kw_only=True):
    """A seccomp (`default`, `unconfined`, or `custom` with a profile) or AppArmor (`default`, `disabled`)
    mode.
    """

    mode: str = ""
    profile: str = ""


class Privileges(Value, frozen=True, kw_only=True):
    credential_spec: CredentialSpec | None = None
    selinux_context: SELinuxContext | None = None
    seccomp: SecurityProfile | None = None
    app_armor: SecurityProfile | None = None
    no_new_privileges: bool = False


class DriverConfig(Value, frozen=True, kw_only=True):
    name: str = ""
    options: Labels = {}


class BindOptions(Value, frozen=True, kw_only=True):
    propagation: str = ""
    non_recursive: bool = False
    create_mountpoint: bool = False
    read_only_non_recursive: bool = False
    read_only_force_recursive: bool = False


class VolumeOptions(Value, frozen=True, kw_only=True):
    no_copy: bool = False
    labels: Labels = {}
    driver_config: DriverConfig | None = None
    subpath: str = ""


class ImageOptions(Value, frozen=True, kw_only=True):
    subpath: str = ""


class TmpfsOptions(Value, frozen=True, kw_only=True):
    size_bytes: int = 0
    mode: int = 0
    options: tuple[tuple[str, ...], ...] = ()


MAX_PLACEMENT_PREFERENCES = 100
"""The scheduler recurses once for each."""
NO_CLUSTER_VOLUMES = (
    "Shoal doesn't support cluster volumes (CSI). Use a named volume, with a volume driver for shared storage"
)


class Mount(Value, frozen=True, kw_only=True):
    type: str = ""
    source: str = ""
    target: str = ""
    read_only: bool = False
    consistency: str = ""
    bind_options: BindOptions | None = None
    volume_options: VolumeOptions | None = None
    image_options: ImageOptions | None = None
    tmpfs_options: TmpfsOptions | None = None

    @property
    def labels(self) -> Labels:
        """Labels to set on the volume if the engine creates it."""
        if self.volume_options is None:
            return {}
        return self.volume_options.labels

    @property
    def driver(self) -> DriverConfig | None:
        """The volume driver and its options; None for the engine's default driver."""
        if self.volume_options is None:
            return None
        return self.volume_options.driver_config


class HealthConfig(Value, frozen=True, kw_only=True):
    test: tuple[str, ...] = ()
    interval: int = 0
    timeout: int = 0
    retries: int = 0
    start_period: int = 0
    start_interval: int = 0


class DNSConfig(Value, frozen=True, kw_only=True):
    nameservers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


class Ulimit(Value, frozen=True, kw_only=True):
    name: str = ""
    soft: int = 0
    hard: int = 0


class ContainerSpec(Value, frozen=True, kw_only=True):
    image: str = ""
    labels: Labels = {}
    command: tuple[str, ...] = ()
    args: tuple[str, ...] = ()
    hostname: str = ""
    env: tuple[str, ...] = ()
    dir: str = ""
    user: str = ""
    groups: tuple[str, ...] = ()
    privileges: Privileges | None = None
    stop_signal: str = ""
    tty: bool = False
    open_stdin: bool = False
    read_only: bool = False
    mounts: tuple[Mount, ...] = ()
    stop_grace_period: int | None = None
    healthcheck: HealthConfig | None = None
    hosts: tuple[str, ...] = ()
    dns_config: DNSConfig | None = None
    secrets: tuple[SecretReference, ...] = ()
    configs: tuple[ConfigReference, ...] = ()
    isolation: str = ""
    init: bool | None = None
    sysctls: Labels = {}
    capability_add: tuple[str, ...] = ()
    capability_drop: tuple[str, ...] = ()
    ulimits: tuple[Ulimit, ...] = ()
    oom_score_adj: int = 0

    @property
    def short_image(self) -> str:
        """The image's name and tag, without registry and digest."""
        return self.image.partition("@")[0].rpartition("/")[2]

    @property
    def grace(self) -> int:
        """The effective stop grace period: nanoseconds between the stop signal and SIGKILL."""
        return DEFAULT_STOP_GRACE_PERIOD if self.stop_grace_period is None else self.stop_grace_period

    @property
    def stop_timeout(self) -> int | None:
        """The grace period for stops that bypass the worker: seconds, rounded up, or None if it is unset."""
        return None if self.stop_grace_period is None else -(-self.stop_grace_period // SECOND)


_EMPTY_CONTAINER_SPEC = ContainerSpec()


# -- tasks ---------------------------------------------------------------------------------------------------
class NamedResource(Value, frozen=True, kw_only=True):
    kind: str = ""
    value: str = ""


class DiscreteResource(Value, frozen=True, kw_only=True):
    kind: str = ""
    value: int = 0


class GenericResource(Value, frozen=True, kw_only=True):
    named_resource_spec: NamedResource | None = None
    discrete_resource_spec: DiscreteResource | None = None


class Limits(Value, frozen=True, kw_only=True):
    nano_cpus: int = field(default=0, name="NanoCPUs")
    memory_bytes: int = 0
    pids: int = field(default=0, name="Pids")


class Reservations(Value, frozen=True, kw_only=True):
    """Resource reservations. Also used for node capacity in `NodeDescription.Resources`."""

    nano_cpus: int = field(default=0, name="NanoCPUs")
    memory_bytes: int = 0
    generic_resources: tuple[GenericResource, ...] = ()


class Resources(Value, frozen=True, kw_only=True):
    limits: Limits | None = None
    reservations: Reservations | None = None


class RestartPolicy(Value, frozen=True, kw_only=True):
    condition: str = ""
    """`none`, `on-failure` or `any` (default)."""
    # These fields are pointers in Docker: None selects the default, and 0 is an explicit value.
    delay: int | None = None
    max_attempts: int | None = None
    window: int | None = None


class SpreadOver(Value, frozen=True, kw_only=True):
    spread_descriptor: str = ""


class PlacementPreference(Value, frozen=True, kw_only=True):
    spread: SpreadOver | None = None


class Platform(Value, frozen=True, kw_only=True):
    architecture: str = ""
    os: str = ""


class Placement(Value, frozen=True, kw_only=True):
    constraints: tuple[str, ...] = ()
    preferences: tuple[PlacementPreference, ...] = ()
    max_replicas: int = 0
    platforms: tuple[Platform, ...] = ()


PREDEFINED_NETWORKS = frozenset({"host", "bridge", "none"})
"""Networks that are built into every engine, so the cluster does not create them."""


class NetworkAttachmentConfig(Value, frozen=True, kw_only=True):
    target: str = ""
    """Network ID. Requests may use the name instead."""
    aliases: tuple[str, ...] = ()
    driver_opts: Labels = {}


class LogDriver(Value, frozen=True, kw_only=True):
    name: str = ""
    options: Labels = {}


class TaskSpec(Value, frozen=True, kw_only=True):
    container_spec: ContainerSpec | None = None
    resources: Resources | None = None
    restart_policy: RestartPolicy | None = None
    placement: Placement | None = None
    force_update: int = 0
    runtime: str = ""
    networks: tuple[NetworkAttachmentConfig, ...] = ()
    log_driver: LogDriver | None = None

    @property
    def container(self) -> ContainerSpec:
        """The container spec, or an empty one if the client sent none."""
        return self.container_spec or _EMPTY_CONTAINER_SPEC


# -- services ------------------------------------------------------------------------------------------------
class ReplicatedMode(Value, frozen=True, kw_only=True):
    replicas: int | None = None


class GlobalMode(Value, frozen=True, kw_only=True):
    """Runs one task on every eligible node."""


class ReplicatedJobMode(Value, frozen=True, kw_only=True):
    max_concurrent: int | None = None
    total_completions: int | None = None


class GlobalJobMode(Value, frozen=True, kw_only=True):
    """Runs one task to completion on every eligible node."""


class ServiceMode(Value, frozen=True, kw_only=True):
    """Exactly one field is set. A request that sets none defaults to one replica."""

    replicated: ReplicatedMode | None = None
    global_: GlobalMode | None = field(default=None, name="Global")
    replicated_job: ReplicatedJobMode | None = None
    global_job: GlobalJobMode | None = None


STOP_FIRST = "stop-first"
START_FIRST = "start-first"
"""Update and drain `order` in which the old task stops once its replacement is serving."""


# omit_defaults=False here and below, because Docker's responses include these fields even if they are 0 or
# empty.
class UpdateConfig(Value, frozen=True, kw_only=True, omit_defaults=False):
    parallelism: int = 0
    """Number of tasks to update concurrently; 0 for unlimited."""
    delay: int = 0
    failure_action: str = ""
    monitor: int | None = None
    max_failure_ratio: float = 0
    order: str = ""


class PortConfig(Value, frozen=True, kw_only=True):
    name: str = ""
    protocol: str = ""
    """`tcp`, `udp` or `sctp`. Defaulted to `tcp` during admission."""
    target_port: int = 0
    published_port: int = 0
    publish_mode: str = ""
    """`ingress` or `host`. Defaulted to `ingress` during admission."""
    host_ip: str = ""
    """Shoal extension: the host address to publish on; empty for all. Copied from `Extensions.publish_on`,
    because Docker clients would drop this field.
    """


class EndpointSpec(Value, frozen=True, kw_only=True):
    mode: str = ""
    """`vip` (default) or `dnsrr`."""
    ports: tuple[PortConfig, ...] = ()


class ServiceSpec(Value, frozen=True, kw_only=True):
    name: str = ""
    labels: Labels = {}
    task_template: TaskSpec = TaskSpec()
    mode: ServiceMode = ServiceMode()
    update_config: UpdateConfig | None = None
    rollback_config: UpdateConfig | None = None
    networks: tuple[NetworkAttachmentConfig, ...] = ()
    """Deprecated in API v1.44 in favor of `TaskTemplate.Networks`. The API layer moves the entries there."""
    endpoint_spec: EndpointSpec | None = None


class Mode(enum.StrEnum):
    """A service's mode, as displayed by `service ls`."""

    REPLICATED = "replicated"
    GLOBAL = "global"
    REPLICATED_JOB = "replicated job"
    GLOBAL_JOB = "global job"


def service_mode(spec: ServiceSpec) -> Mode:
    """Return the service's mode, defaulting to replicated."""
    mode = spec.mode
    if mode.global_ is not None:
        return Mode.GLOBAL
    if mode.replicated_job is not None:
        return Mode.REPLICATED_JOB
    return Mode.GLOBAL_JOB if mode.global_job is not None else Mode.REPLICATED


def replica_count(spec: ServiceSpec) -> int:
    """Return the desired replica count of a replicated service, defaulting to 1."""
    replicated = spec.mode.replicated
    # 0 is distinct from unset: the service is scaled to zero.
    return 1 if replicated is None or replicated.replicas is None else replicated.replicas


# -- other objects -------------------------------------------------------------------------------------------
class NodeSpec(Value, frozen=True, kw_only=True, omit_defaults=False):
    name: str = ""
    labels: Labels = {}
    role: Role = Role.WORKER
    availability: Availability = Availability.ACTIVE


class SecretSpec(Value, frozen=True, kw_only=True):
    name: str = ""
    labels: Labels = {}
    data: bytes = b""
    driver: DriverConfig | None = None
    templating: DriverConfig | None = None


class ConfigSpec(Value, frozen=True, kw_only=True):
    name: str = ""
    labels: Labels = {}
    data: bytes = b""
    templating: DriverConfig | None = None


class StackSpec(Value, frozen=True, kw_only=True):
    """The file that a stack was deployed from."""

    name: str = ""
    text: str = ""
    """Original source text. Multiple files are merged into one."""
    variables: Mapping[str, str | None] = {}
    """Variables from the client's environment. Values that look like secrets are stored as None."""
    author: str = ""
    """The deploying user, as reported by the client, such as `ann@laptop`."""
    is_project: bool = False
    """True if the file uses Compose semantics rather than stack file semantics."""
    directory: str = ""
    """Directory of a project's last `up`, as HOST:PATH; empty if unknown."""
    env_files: tuple[str, ...] | None = None
    """The files that supplied its variables, relative to the directory if inside it. None if unknown."""
    stored_digests: Mapping[str, str] = {}
    """The stored values that it was deployed with, by key. Empty for one that a service may lack.

    No route returns them, because a weak password can be guessed from its digest.
    """
    stored_uses: Mapping[str, ServiceUses] = {}
    """Where they go, by service. No route returns these either. Empty if that is not known."""


class IPAMConfig(Value, frozen=True, kw_only=True):
    subnet: str = ""
    ip_range: str = field(default="", name="IPRange")
    gateway: str = ""
    auxiliary_addresses: Labels = {}


class IPAM(Value, frozen=True, kw_only=True):
    driver: str = "default"
    options: Labels = {}
    config: tuple[IPAMConfig, ...] = ()

    @property
    def ipv4(self) -> IPAMConfig:
        """The IPv4 pool, wherever it appears in `config`."""
        # Dual-stack files often list the IPv6 subnet first.
        return next((pool for pool in self.config if ":" not in pool.subnet), IPAMConfig())

    @property
    def ipv6(self) -> IPAMConfig:
        """The IPv6 pool."""
        return next((pool for pool in self.config if ":" in pool.subnet), IPAMConfig())


class ConfigFrom(Value, frozen=True, kw_only=True):
    network: str = ""


class NetworkSpec(Value, frozen=True, kw_only=True):
    """The body of `POST /networks/create`."""

    name: str = ""
    labels: Labels = {}
    driver: str = "overlay"
    scope: str = "swarm"
    internal: bool = False
    attachable: bool = False
    ingress: bool = False
    enable_ipv4: bool | None = field(default=None, name="EnableIPv4")
    enable_ipv6: bool = field(default=False, name="EnableIPv6")
    ipam: IPAM | None = None
    options: Labels = {}
    config_from: ConfigFrom = ConfigFrom()
    """The config-only network that the settings were copied from. Each node's own may name another parent."""
