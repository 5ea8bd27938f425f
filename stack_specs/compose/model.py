"""Canonical model of a Compose project: every key in the specification, with its type and default.

`model_codec` describes how these classes are decoded and encoded. Annotations from `value_types` and
`multiform_values` define the accepted syntax. As in Compose's output, sizes are byte counts as strings, and
durations are strings such as 1m30s.
"""

from functools import cached_property
from typing import Annotated

from shoal_common.text.ports import parse_host_ip
from stack_specs.compose import value_types
from stack_specs.compose.model_codec import (
    ModelStruct,
    all_or_list_of,
    named_map_of,
    one_or_list_of,
    unique_list_of,
)
from stack_specs.compose.multiform_values import (
    ANY_OPTIONS,
    COMMAND,
    EXTERNAL,
    HEALTH_TEST,
    HOSTS,
    LABELS,
    OPTIONS,
    REPEATED_OPTIONS,
    SSH_KEYS,
    STRING_OR_LIST,
    ULIMITS,
    VARIABLES,
)

Integer = Annotated[int, value_types.TRUNCATED_INT]
PlainInteger = Annotated[int, value_types.LITERAL_INT]
Float = Annotated[float, value_types.FLOAT]
Size = Annotated[str, value_types.SIZE]
IntegerSize = Annotated[str, value_types.INTEGER_SIZE]
OptionalDuration = Annotated[str | None, value_types.DURATION]
Delay = Annotated[str, value_types.NONZERO_DURATION]
UniqueStrings = Annotated[list[str], value_types.UNIQUE_STRING_LIST]
StringOrList = Annotated[list[str], STRING_OR_LIST]
Labels = Annotated[dict[str, str], LABELS]
Options = Annotated[dict[str, str], OPTIONS]
Variables = Annotated[dict[str, str | None], VARIABLES]
"""A value of None means that the variable was unset at load time."""
Command = Annotated[list[str] | None, COMMAND]
"""None uses the image's command. An empty list clears it."""
Hosts = Annotated[list[str], HOSTS]
Ulimits = Annotated[dict[str, int | dict[str, int]], ULIMITS]

External = Annotated[bool, EXTERNAL]
"""True for a resource that Compose neither creates nor removes."""

_STRING_SHORT_FORM = (value_types.STRING.shape,)
"""For structs whose short syntax is a string."""
_PULL_POLICIES = "always|never|build|if_not_present|missing|refresh|daily|weekly|every_([0-9]+[wdhms])+"


# -- build ---------------------------------------------------------------------------------------------------


class FileMount(ModelStruct, frozen=True, kw_only=True):
    """A config or secret mounted into a container or build."""

    short_forms = _STRING_SHORT_FORM

    source: str = ""
    target: str = ""
    uid: str = ""
    gid: str = ""
    mode: Annotated[str | None, value_types.FILE_MODE] = None


class Build(ModelStruct, frozen=True, kw_only=True):
    """A service's image build settings."""

    short_forms = _STRING_SHORT_FORM

    context: str = "."
    dockerfile: str = ""
    dockerfile_inline: str = ""
    entitlements: list[str] = []
    args: Variables = {}
    ssh: Annotated[list[str], SSH_KEYS] = []
    labels: Labels = {}
    cache_from: list[str] = []
    cache_to: list[str] = []
    no_cache: bool = False
    no_cache_filter: StringOrList = []
    additional_contexts: Labels = {}
    network: str = ""
    provenance: Annotated[str, value_types.BOOLEAN_OR_STRING] = ""
    sbom: Annotated[str, value_types.BOOLEAN_OR_STRING] = ""
    pull: bool = False
    target: str = ""
    shm_size: IntegerSize = ""
    extra_hosts: Hosts = []
    isolation: str = ""
    privileged: bool = False
    secrets: list[FileMount] = []
    tags: list[str] = []
    ulimits: Ulimits = {}
    platforms: list[str] = []


# -- commands and lifecycle ----------------------------------------------------------------------------------


class Run(ModelStruct, frozen=True, kw_only=True):
    """A command and its execution settings."""

    always_encoded = ("command",)

    command: Command = None
    user: str = ""
    privileged: bool = False
    working_dir: str = ""
    environment: Variables = {}


class Hook(Run, frozen=True, kw_only=True):
    """A `post_start` or `pre_stop` hook, run inside the container."""

    required_keys = ("command",)


class PreStartHook(Run, frozen=True, kw_only=True):
    """A hook that runs in a separate container before the service starts."""

    image: str = ""
    per_replica: bool = False


class Watch(ModelStruct, frozen=True, kw_only=True):
    """A `develop.watch` rule: the action to take when files change."""

    required_keys = ("path", "action")
    always_encoded = ("path", "action", "exec")

    path: str = ""
    action: Annotated[str, value_types.one_of("rebuild", "sync", "restart", "sync+restart", "sync+exec")] = ""
    target: str = ""
    exec: Hook = Hook()
    include: StringOrList = []
    ignore: StringOrList = []
    initial_sync: Annotated[bool, value_types.LITERAL_BOOLEAN] = False


class Develop(ModelStruct, frozen=True, kw_only=True):
    """A service's `develop` section."""

    nullable = True

    watch: list[Watch] = []


class Healthcheck(ModelStruct, frozen=True, kw_only=True):
    """Container health check."""

    test: Annotated[list[str], HEALTH_TEST] = []
    timeout: OptionalDuration = None
    interval: OptionalDuration = None
    retries: Annotated[int | None, value_types.TRUNCATED_INT] = None
    start_period: OptionalDuration = None
    start_interval: OptionalDuration = None
    disable: bool = False


class Dependency(ModelStruct, frozen=True, kw_only=True):
    """A `depends_on` entry."""

    required_keys = ("condition",)
    always_encoded = ("required",)

    condition: Annotated[
        str, value_types.one_of("service_started", "service_healthy", "service_completed_successfully")
    ] = "service_started"
    restart: bool = False
    required: Annotated[bool, value_types.LITERAL_BOOLEAN] = True


class Provider(ModelStruct, frozen=True, kw_only=True):
    """An external provider that manages the service instead of a container."""

    required_keys = ("type",)

    type: str = ""
    options: Annotated[dict[str, list[str]], REPEATED_OPTIONS] = {}


class ServiceModel(ModelStruct, frozen=True, kw_only=True):
    """Names of the variables that pass an AI model's endpoint and name to a service."""

    nullable = True

    endpoint_var: str = ""
    model_var: str = ""


class Logging(ModelStruct, frozen=True, kw_only=True):
    """Logging driver and options."""

    driver: str = ""
    options: Options = {}


class CredentialSpec(ModelStruct, frozen=True, kw_only=True):
    """Credential spec for a Windows container's managed service account."""

    config: str = ""
    file: str = ""
    registry: str = ""


class EnvFile(ModelStruct, frozen=True, kw_only=True):
    """An `env_file` entry."""

    short_forms = _STRING_SHORT_FORM
    required_keys = ("path",)
    extensible = False
    default_true_keys = ("required",)

    path: str = ""
    format: str = ""
    required: bool = True


class Extends(ModelStruct, frozen=True, kw_only=True):
    """Reference to the base service to inherit from."""

    short_forms = _STRING_SHORT_FORM
    required_keys = ("service",)
    extensible = False

    service: str = ""
    file: str = ""


# -- limits and devices --------------------------------------------------------------------------------------


class DeviceLimit(ModelStruct, rename="pascal", frozen=True, kw_only=True):
    """Read or write rate limit for a block device."""

    always_encoded = ("path", "rate")
    extensible = False

    path: str = ""
    rate: IntegerSize = "0"


class DeviceWeight(ModelStruct, rename="pascal", frozen=True, kw_only=True):
    """Relative I/O weight for a block device."""

    always_encoded = ("path", "weight")
    extensible = False

    path: str = ""
    weight: int = 0


class BlockIO(ModelStruct, frozen=True, kw_only=True):
    """Block I/O limits (`blkio_config`)."""

    extensible = False

    weight: int = 0
    weight_device: list[DeviceWeight] = []
    device_read_bps: list[DeviceLimit] = []
    device_read_iops: list[DeviceLimit] = []
    device_write_bps: list[DeviceLimit] = []
    device_write_iops: list[DeviceLimit] = []


class Device(ModelStruct, frozen=True, kw_only=True):
    """A host device mapping."""

    short_forms = _STRING_SHORT_FORM
    required_keys = ("source",)

    source: str = ""
    target: str = ""
    permissions: str = ""


class Gpu(ModelStruct, frozen=True, kw_only=True):
    """A GPU request."""

    capabilities: UniqueStrings = []
    driver: str = ""
    count: Annotated[int, value_types.DEVICE_COUNT] = 0
    device_ids: UniqueStrings = []
    options: Labels = {}


class DeviceRequest(Gpu, frozen=True, kw_only=True):
    """A request for devices by capability."""

    required_keys = ("capabilities",)


# -- deploy section ------------------------------------------------------------------------------------------


class UpdateConfig(ModelStruct, frozen=True, kw_only=True):
    """Rolling update or rollback settings."""

    parallelism: int | None = None
    delay: Delay = ""
    failure_action: str = ""
    monitor: Delay = ""
    max_failure_ratio: Float = 0
    order: Annotated[str, value_types.one_of("start-first", "stop-first")] = ""


class DiscreteResource(ModelStruct, frozen=True, kw_only=True):
    """A quantity of a user-defined resource."""

    always_encoded = ("kind", "value")

    kind: str = ""
    value: Integer = 0


class GenericResource(ModelStruct, frozen=True, kw_only=True):
    """A user-defined resource."""

    discrete_resource_spec: DiscreteResource | None = None


class Limits(ModelStruct, frozen=True, kw_only=True):
    """Resource limits per task."""

    cpus: Float = 0
    memory: Annotated[str, value_types.STRING_SIZE] = ""
    pids: int = 0


class Reservations(ModelStruct, frozen=True, kw_only=True):
    """Resources reserved on the node for each task."""

    cpus: Float = 0
    memory: Annotated[str, value_types.STRING_SIZE] = ""
    generic_resources: list[GenericResource] = []
    devices: list[DeviceRequest] = []


class Resources(ModelStruct, frozen=True, kw_only=True):
    """Resource limits and reservations per task."""

    limits: Limits | None = None
    reservations: Reservations | None = None


class RestartPolicy(ModelStruct, frozen=True, kw_only=True):
    """Policy for replacing tasks that exit."""

    condition: str = ""
    delay: OptionalDuration = None
    max_attempts: int | None = None
    window: OptionalDuration = None


class Preference(ModelStruct, frozen=True, kw_only=True):
    """Placement preference that spreads tasks over the values of a label."""

    spread: str = ""


class Placement(ModelStruct, frozen=True, kw_only=True):
    """Placement constraints and preferences."""

    constraints: list[str] = []
    preferences: list[Preference] = []
    max_replicas_per_node: int = 0


class Deploy(ModelStruct, frozen=True, kw_only=True):
    """A service's `deploy` section."""

    nullable = True
    always_encoded = ("resources", "placement")

    mode: str = ""
    endpoint_mode: str = ""
    replicas: int | None = None
    labels: Labels = {}
    update_config: UpdateConfig | None = None
    rollback_config: UpdateConfig | None = None
    resources: Resources = Resources()
    restart_policy: RestartPolicy | None = None
    placement: Placement = Placement()


# -- ports, networks and mounts ------------------------------------------------------------------------------


class Port(ModelStruct, frozen=True, kw_only=True):
    """A published port."""

    short_forms = (value_types.PORT_OR_GROUP.shape,)

    name: str = ""
    mode: str = "ingress"
    host_ip: Annotated[str, value_types.scalar("string", read=parse_host_ip)] = ""
    target: int = 0
    # A string, because it can be a range.
    published: Annotated[str, value_types.PUBLISHED_PORT] = ""
    protocol: str = "tcp"
    app_protocol: str = ""


class Attachment(ModelStruct, frozen=True, kw_only=True):
    """A service's settings for one network attachment."""

    nullable = True

    aliases: UniqueStrings = []
    interface_name: str = ""
    ipv4_address: str = ""
    ipv6_address: str = ""
    link_local_ips: UniqueStrings = []
    mac_address: str = ""
    driver_opts: Options = {}
    priority: PlainInteger = 0
    gw_priority: PlainInteger = 0


class BindOptions(ModelStruct, frozen=True, kw_only=True):
    """Bind mount options."""

    default_true_keys = ("create_host_path",)

    propagation: str = ""
    create_host_path: bool = True
    recursive: Annotated[str, value_types.one_of("enabled", "disabled", "writable", "readonly")] = ""
    selinux: Annotated[str, value_types.one_of("z", "Z")] = ""


class VolumeOptions(ModelStruct, frozen=True, kw_only=True):
    """Volume mount options."""

    labels: Labels = {}
    nocopy: bool = False
    subpath: str = ""


class TmpfsOptions(ModelStruct, frozen=True, kw_only=True):
    """tmpfs mount options."""

    size: IntegerSize = ""
    mode: Integer = 0


class ImageOptions(ModelStruct, frozen=True, kw_only=True):
    """Image mount options."""

    subpath: str = ""


class Mount(ModelStruct, frozen=True, kw_only=True):
    """An entry in a service's `volumes`."""

    short_forms = _STRING_SHORT_FORM
    required_keys = ("type",)

    type: Annotated[str, value_types.one_of("bind", "volume", "tmpfs", "cluster", "npipe", "image")] = ""
    source: str = ""
    target: str = ""
    read_only: bool = False
    consistency: str = ""
    bind: BindOptions | None = None
    volume: VolumeOptions | None = None
    tmpfs: TmpfsOptions | None = None
    image: ImageOptions | None = None


class Service(ModelStruct, frozen=True, kw_only=True):
    """A service definition."""

    always_encoded = ("command", "entrypoint")
    # `env_file` and `extends` have already been merged into the service.
    never_encoded = ("extensions", "pull_refresh_after", "env_file", "extends")

    # Image and command
    image: str = ""
    build: Build | None = None
    provider: Provider | None = None
    platform: str = ""
    pull_policy: Annotated[
        str, value_types.string_matching(_PULL_POLICIES, "missing, always or every_12h")
    ] = ""
    pull_refresh_after: str = ""
    command: Command = None
    entrypoint: Command = None
    working_dir: str = ""
    user: str = ""
    group_add: Annotated[list[str], value_types.list_of(value_types.PORT_OR_GROUP, unique=True)] = []
    environment: Variables = {}
    env_file: Annotated[list[EnvFile], one_or_list_of(EnvFile)] = []

    # Lifecycle
    profiles: UniqueStrings = []
    depends_on: Annotated[dict[str, Dependency], named_map_of(Dependency)] = {}
    extends: Extends | None = None
    restart: str = ""
    scale: int | None = None
    deploy: Deploy | None = None
    develop: Develop | None = None
    healthcheck: Healthcheck | None = None
    pre_start: list[PreStartHook] = []
    post_start: list[Hook] = []
    pre_stop: list[Hook] = []
    stop_grace_period: OptionalDuration = None
    stop_signal: str = ""

    # Names and metadata
    container_name: Annotated[str, value_types.string_matching("[a-zA-Z0-9][a-zA-Z0-9_.-]+", "shop-web")] = ""
    hostname: str = ""
    domainname: str = ""
    labels: Labels = {}
    label_file: StringOrList = []
    annotations: Labels = {}
    logging: Logging | None = None
    attach: bool | None = None

    # Networking
    networks: Annotated[dict[str, Attachment | None], named_map_of(Attachment)] = {}
    network_mode: str = ""
    ports: Annotated[list[Port], unique_list_of(Port)] = []
    expose: Annotated[list[str], value_types.list_of(value_types.PORT_OR_GROUP, unique=True)] = []
    links: UniqueStrings = []
    external_links: UniqueStrings = []
    extra_hosts: Hosts = []
    dns: StringOrList = []
    dns_opt: UniqueStrings = []
    dns_search: StringOrList = []
    mac_address: str = ""

    # Storage
    volumes: Annotated[list[Mount], unique_list_of(Mount)] = []
    volumes_from: UniqueStrings = []
    tmpfs: StringOrList = []
    configs: list[FileMount] = []
    secrets: list[FileMount] = []
    read_only: bool = False
    storage_opt: Annotated[dict[str, str], ANY_OPTIONS] = {}

    # Resource limits
    cpus: Float = 0
    cpu_count: Annotated[int, value_types.int_between(0, value_types.MAX_INT64)] = 0
    cpu_percent: Annotated[int, value_types.int_between(0, 100)] = 0
    cpu_shares: Integer = 0
    cpu_quota: Integer = 0
    cpu_period: Integer = 0
    cpu_rt_period: Integer = 0
    cpu_rt_runtime: Integer = 0
    cpuset: str = ""
    mem_limit: Size = ""
    mem_reservation: IntegerSize = ""
    mem_swappiness: IntegerSize = ""
    memswap_limit: Size = ""
    shm_size: Size = ""
    pids_limit: Integer = 0
    ulimits: Ulimits = {}
    blkio_config: BlockIO | None = None
    oom_kill_disable: bool = False
    oom_score_adj: Annotated[int, value_types.int_between(-1000, 1000)] = 0

    # Devices and privileges
    devices: list[Device] = []
    device_cgroup_rules: UniqueStrings = []
    gpus: Annotated[list[Gpu], all_or_list_of(Gpu)] = []
    models: Annotated[dict[str, ServiceModel | None], named_map_of(ServiceModel)] = {}
    cap_add: UniqueStrings = []
    cap_drop: UniqueStrings = []
    privileged: bool = False
    security_opt: UniqueStrings = []
    credential_spec: CredentialSpec | None = None
    use_api_socket: Annotated[bool, value_types.LITERAL_BOOLEAN] = False
    init: bool | None = None
    tty: bool = False
    stdin_open: bool = False
    sysctls: Labels = {}
    runtime: str = ""
    isolation: str = ""
    cgroup: Annotated[str, value_types.one_of("host", "private")] = ""
    cgroup_parent: str = ""
    ipc: str = ""
    pid: Annotated[str | None, value_types.NULLABLE_STRING] = ""
    userns_mode: str = ""
    uts: str = ""


# -- top-level resources -------------------------------------------------------------------------------------


class IpamPool(ModelStruct, frozen=True, kw_only=True):
    """An IPAM address pool."""

    subnet: str = ""
    ip_range: str = ""
    gateway: str = ""
    aux_addresses: Labels = {}


class Ipam(ModelStruct, frozen=True, kw_only=True):
    """IP address management settings of a network."""

    driver: str = ""
    config: list[IpamPool] = []
    options: Options = {}


class Network(ModelStruct, frozen=True, kw_only=True):
    """A top-level network definition."""

    nullable = True
    always_encoded = ("ipam",)

    name: str = ""
    driver: str = ""
    driver_opts: Options = {}
    ipam: Ipam = Ipam()
    external: External = False
    internal: bool = False
    attachable: bool = False
    labels: Labels = {}
    enable_ipv4: bool | None = None
    enable_ipv6: bool | None = None


class Volume(ModelStruct, frozen=True, kw_only=True):
    """A top-level volume definition."""

    nullable = True

    name: str = ""
    driver: str = ""
    driver_opts: Options = {}
    external: External = False
    labels: Labels = {}


class Secret(ModelStruct, frozen=True, kw_only=True):
    """A top-level secret definition."""

    name: str = ""
    file: str = ""
    environment: str = ""
    external: External = False
    labels: Labels = {}
    driver: str = ""
    driver_opts: Options = {}
    template_driver: str = ""


class Config(ModelStruct, frozen=True, kw_only=True):
    """A top-level config definition."""

    name: str = ""
    file: str = ""
    environment: str = ""
    content: str = ""
    external: External = False
    labels: Labels = {}
    template_driver: str = ""


class AiModel(ModelStruct, frozen=True, kw_only=True):
    """A top-level AI model definition."""

    required_keys = ("model",)

    name: str = ""
    model: str = ""
    context_size: int = 0
    runtime_flags: list[str] = []


class Include(ModelStruct, frozen=True, kw_only=True):
    """An `include` entry: another project to merge into this one."""

    short_forms = _STRING_SHORT_FORM
    extensible = False

    path: StringOrList = []
    env_file: StringOrList = []
    project_directory: str = ""


COMPLETED_SUCCESSFULLY = "service_completed_successfully"


class Model(ModelStruct, frozen=True, kw_only=True, dict=True):
    """The top level of a Compose file. `version` and `include` are empty in the canonical model."""

    never_encoded = ("extensions", "version", "include", "models")

    version: str = ""
    name: str = ""
    include: list[Include] = []
    services: dict[str, Service] = {}
    networks: dict[str, Network] = {}
    volumes: dict[str, Volume] = {}
    secrets: dict[str, Secret] = {}
    configs: dict[str, Config] = {}
    models: dict[str, AiModel] = {}

    # These lookups are cached, because the conversion of each service would otherwise read all the others.
    @cached_property
    def awaiting_services(self) -> dict[str, list[str]]:
        """The services that wait for each service to complete successfully."""
        awaiting: dict[str, list[str]] = {}
        for key, service in self.services.items():
            for name, dependency in service.depends_on.items():
                if dependency.condition == COMPLETED_SUCCESSFULLY:
                    awaiting.setdefault(name, []).append(key)
        return awaiting

    @cached_property
    def link_aliases(self) -> dict[str, list[str]]:
        """The aliases that `links` give to each service."""
        aliases: dict[str, list[str]] = {}
        for service in self.services.values():
            for target, _, alias in (link.partition(":") for link in service.links):
                if alias:
                    aliases.setdefault(target, []).append(alias)
        return aliases

    @cached_property
    def keys_by_container_name(self) -> dict[str, str]:
        return {service.container_name: key for key, service in reversed(self.services.items())}

    @cached_property
    def static_addresses(self) -> list[tuple[str, str]]:
        """Each `ipv4_address` that may be a virtual IP, with the key of its service."""
        return [
            (attachment.ipv4_address, key)
            for key, service in self.services.items()
            for network, attachment in service.networks.items()
            if attachment is not None
            and attachment.ipv4_address
            and self.networks[network].driver != "macvlan"
        ]

    @cached_property
    def service_names(self) -> dict[str, str]:
        """The cluster-wide name of each service."""
        return {key: f"{self.name}_{key}" for key in self.services}

    @cached_property
    def secret_names(self) -> dict[str, str]:
        return {key: secret.name for key, secret in self.secrets.items()}
