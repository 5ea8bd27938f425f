"""Typed model of a loaded stack, with short syntax expanded and relative paths resolved.

Field names and order match the stack file keys, so that `render` can write them back. None means that the key
is absent, which is distinct from an empty value. `grammar` derives the file's schema from these declarations.
"""

from collections.abc import Mapping
from typing import Annotated

import msgspec

from shoal_common.text.units import Bytes, Duration
from stack_specs.errors import FieldError, StackError
from stack_specs.ports import Port
from stack_specs.syntax.document import Document
from stack_specs.syntax.grammar import (
    ALWAYS,
    BOOLEAN,
    BYTE_COUNT,
    CLUSTER_VOLUME,
    INTEGER,
    LOG_OPTIONS,
    MAP_OR_LIST,
    NOT_A_KEY,
    NULLABLE_STRING,
    NUMBER,
    SERVICE_REMEDIES,
    STRING,
    STRING_LIST,
    STRING_OR_LIST,
    STRING_OR_SET,
    STRING_SET,
    UNSIGNED,
    UPDATE_ORDER,
    Since,
    StackStruct,
    derive_keys,
    derive_named,
    derive_schema,
    is_ulimit_name,
)
from stack_specs.syntax.schema import Either, Key, Keys, ListOf, MapOf, ScalarOf
from stack_specs.syntax.yaml_scalars import Value

OPEN = Keys(open_since=0)
"""A mapping whose unknown keys Docker drops silently. Shoal warns about them."""


# -- service fields ------------------------------------------------------------------------------------------
class Build(StackStruct, frozen=True, kw_only=True):
    """Image build settings. Ignored by stacks."""

    syntax = Keys(open_since=11, keys={"shm_size": Key(ScalarOf(("integer", "string")), 5)})
    short_forms = (STRING,)

    context: str = ""
    """If set without `image`, the error explains that stacks do not build images."""
    dockerfile: str = ""
    args: Mapping[str, str | None] = frozendict()
    labels: Annotated[Mapping[str, str], Since(3)] = frozendict()
    cache_from: Annotated[tuple[str, ...], Since(2)] = ()
    extra_hosts: Annotated[tuple[str, ...], MAP_OR_LIST, Since(9)] = ()
    network: Annotated[str, Since(4)] = ""
    target: Annotated[str, Since(4)] = ""


class FileReference(StackStruct, frozen=True, kw_only=True):
    """A service's reference to a secret or config."""

    syntax = OPEN
    short_forms = (STRING,)

    source: str = ""
    """Key of the secret or config in the stack file."""
    target: str = ""
    """File name or path in the container. Defaults to `source`."""
    uid: str = ""
    """File owner in the container. `uid` and `gid` default to root."""
    gid: str = ""
    mode: Annotated[int | None, NUMBER] = None
    """File permissions. World-readable by default."""


class CredentialSpec(StackStruct, frozen=True, kw_only=True):
    """Credential spec for a Windows container's managed service account."""

    config: Annotated[str, Since(8)] = ""
    file: str = ""
    registry: str = ""


# -- deploy section ------------------------------------------------------------------------------------------
class Rollout(StackStruct, frozen=True, kw_only=True):
    """Rolling update or rollback settings."""

    parallelism: int | None = None
    """Number of tasks to replace at a time; 0 for all."""
    delay: Duration = Duration(0)
    """Delay between batches."""
    failure_action: str = ""
    """`pause`, `continue` or `rollback`."""
    monitor: Duration = Duration(0)
    """How long to monitor each new task for failure."""
    max_failure_ratio: float = 0.0
    """Tolerated fraction of failed tasks."""
    order: Annotated[str, UPDATE_ORDER, Since(4)] = ""
    """`stop-first` or `start-first`."""


class Limits(StackStruct, frozen=True, kw_only=True):
    """Resource limits per task."""

    cpus: str = ""
    """A string, because a float cannot represent 0.1 exactly."""
    memory: Bytes = Bytes(0)
    pids: Annotated[int, Since(9)] = 0
    """Maximum number of processes."""


class DiscreteResource(StackStruct, frozen=True, kw_only=True):
    """A quantity of a user-defined resource."""

    kind: str
    """Resource name advertised by nodes, such as `gpu`."""
    value: Annotated[int, NUMBER]


class GenericResource(StackStruct, frozen=True, kw_only=True):
    """A user-defined resource."""

    discrete_resource_spec: DiscreteResource | None = None


class Reservations(StackStruct, frozen=True, kw_only=True):
    """Resources reserved on the node for each task."""

    syntax = Keys(remedies={"devices": "Docker stack files do not support devices, so use generic_resources"})

    cpus: str = ""
    memory: Bytes = Bytes(0)
    generic_resources: Annotated[tuple[GenericResource, ...], Since(5)] = ()


class Resources(StackStruct, frozen=True, kw_only=True):
    """Resource limits and reservations per task."""

    limits: Limits | None = None
    reservations: Reservations | None = None


class RestartPolicy(StackStruct, frozen=True, kw_only=True):
    """Policy for replacing tasks that exit."""

    condition: str = ""
    """`none`, `on-failure` or `any`."""
    delay: Duration | None = None
    max_attempts: int | None = None
    window: Duration | None = None
    """Failures older than this do not count toward `max_attempts`."""


class Preference(StackStruct, frozen=True, kw_only=True):
    """Placement preference that spreads tasks over the values of a node label."""

    spread: str = ""


class Placement(StackStruct, frozen=True, kw_only=True):
    """Placement constraints and preferences."""

    constraints: Annotated[tuple[str, ...], STRING_LIST] = ()
    """Expressions such as `node.role == worker`."""
    preferences: Annotated[tuple[Preference, ...], Since(3)] = ()
    max_replicas_per_node: Annotated[int, UNSIGNED, Since(8)] = 0


class Deploy(StackStruct, frozen=True, kw_only=True):
    """A service's swarm-specific `deploy` section."""

    syntax = Keys(nullable=True)

    mode: str = ""
    """`replicated`, `global`, `replicated-job` or `global-job`."""
    replicas: int | None = None
    labels: Mapping[str, str] = frozendict()
    """Service labels. Container labels are in `Service.labels`."""
    update_config: Rollout | None = None
    rollback_config: Annotated[Rollout | None, Since(7)] = None
    resources: Resources = Resources()
    restart_policy: RestartPolicy | None = None
    placement: Placement = Placement()
    endpoint_mode: Annotated[str, Since(2)] = ""
    """`vip` or `dnsrr`."""


# -- containers ----------------------------------------------------------------------------------------------
class HealthCheck(StackStruct, frozen=True, kw_only=True):
    """Container health check."""

    test: Annotated[tuple[str, ...], STRING_OR_LIST] = ()
    """The command, starting with CMD, CMD-SHELL or NONE."""
    timeout: Duration | None = None
    interval: Duration | None = None
    retries: Annotated[int | None, NUMBER] = None
    start_period: Annotated[Duration | None, Since(4)] = None
    """Grace period after startup during which failures do not count."""
    start_interval: Annotated[Duration | None, Since(12)] = None
    """Check interval during the start period."""
    disable: bool = False
    """Disable the image's health check."""


class Logging(StackStruct, frozen=True, kw_only=True):
    """Logging driver and options."""

    driver: str = ""
    options: Annotated[Mapping[str, str] | None, LOG_OPTIONS] = None


class Dependency(StackStruct, frozen=True, kw_only=True):
    """A `depends_on` entry in Compose's long syntax, which Docker rejects in stacks."""

    syntax = Keys(nullable=True, extensions_since=0)

    condition: str = ""
    restart: bool = False
    """Restart the service when a deployment replaces the dependency's tasks."""
    required: bool | None = None
    """If false, the file may lack the dependency."""


class ServiceNetwork(StackStruct, frozen=True, kw_only=True):
    """A service's settings for one network attachment."""

    syntax = Keys(nullable=True)

    aliases: tuple[str, ...] = ()
    """Additional DNS names for the service on this network."""
    driver_opts: Annotated[Mapping[str, str] | None, Since(13)] = None
    ipv4_address: str = ""
    """Applies only on a macvlan network."""
    ipv6_address: str = ""


class Ulimit(StackStruct, frozen=True, kw_only=True):
    """A ulimit, given as a single value or as soft and hard limits."""

    syntax = Keys(required=("soft", "hard"))
    short_forms = (INTEGER,)

    single: Annotated[int, NOT_A_KEY] = 0
    soft: int = 0
    hard: int = 0


class BindOptions(StackStruct, frozen=True, kw_only=True):
    """Bind mount options."""

    syntax = OPEN

    propagation: str = ""
    create_host_path: bool = False
    """Create the host directory if it is missing."""
    recursive: str = ""
    """Handling of submounts; see `bind_recursive`."""


class VolumeOptions(StackStruct, frozen=True, kw_only=True):
    """Volume mount options."""

    syntax = OPEN

    nocopy: bool = False
    """Do not populate a new volume from the image."""
    subpath: Annotated[str, NULLABLE_STRING] = ""
    """Subdirectory of the volume to mount instead of its root."""


class TmpfsOptions(StackStruct, frozen=True, kw_only=True):
    """tmpfs mount options."""

    syntax = OPEN

    size: Annotated[int, BYTE_COUNT] = 0
    """In bytes."""
    mode: Annotated[int, UNSIGNED] = 0


class Mount(StackStruct, frozen=True, kw_only=True):
    """An entry in a service's `volumes`."""

    syntax = Keys(since=2, required=("type",))
    short_forms = (STRING,)

    type: str = ""
    """`volume`, `bind`, `tmpfs`, `npipe`, `cluster` or `image`."""
    source: str = ""
    """Volume key or host path."""
    target: str = ""
    read_only: bool = False
    consistency: str = ""
    bind: BindOptions | None = None
    volume: VolumeOptions | None = None
    tmpfs: Annotated[TmpfsOptions | None, Since(6)] = None


# -- services ------------------------------------------------------------------------------------------------
_EXPOSE = ListOf(item=ScalarOf(("string", "number")), unique_before=ALWAYS)
_ATTACHMENTS = Either(options=(STRING_SET, derive_named(ServiceNetwork)))
_DEPENDENCIES = Either(options=(STRING_SET, derive_named(Dependency)))
_ULIMITS = MapOf(value_schema=derive_schema(Ulimit), is_valid_key=is_ulimit_name, strict=False)


class Service(StackStruct, frozen=True, kw_only=True):
    """A service definition in a stack file."""

    syntax = Keys(extensions_since=7, remedies=SERVICE_REMEDIES)

    name: Annotated[str, NOT_A_KEY]
    build: Build = Build()
    cap_add: tuple[str, ...] = ()
    """Capabilities to add to the default set. `cap_drop` removes them."""
    cap_drop: tuple[str, ...] = ()
    cgroupns_mode: Annotated[str, Since(9)] = ""
    """Ignored by stacks, like the other keys that `convert` lists as unsupported. Most are available under
    `x-shoal`.
    """
    cgroup_parent: str = ""
    command: Annotated[tuple[str, ...], STRING_OR_LIST] = ()
    """Overrides the image's `CMD`."""
    configs: Annotated[tuple[FileReference, ...], Since(3)] = ()
    container_name: str = ""
    """Ignored, because container names are generated per task."""
    credential_spec: Annotated[CredentialSpec, Since(3)] = CredentialSpec()
    depends_on: Annotated[Mapping[str, Dependency | None], _DEPENDENCIES] = frozendict()
    """Services to start first, with None for a bare name. Docker ignores them in stacks."""
    deploy: Deploy = Deploy()
    devices: tuple[str, ...] = ()
    dns: Annotated[tuple[str, ...], STRING_OR_SET] = ()
    dns_search: Annotated[tuple[str, ...], STRING_OR_SET] = ()
    domainname: str = ""
    entrypoint: Annotated[tuple[str, ...], STRING_OR_LIST] = ()
    """Overrides the image's `ENTRYPOINT`."""
    environment: Mapping[str, str | None] = frozendict()
    """A name without a value inherits from the client's environment, if set there."""
    env_file: Annotated[tuple[str, ...], STRING_OR_SET] = ()
    """Env files, already merged into `environment`."""
    expose: Annotated[tuple[str, ...], _EXPOSE] = ()
    """Ignored, because all ports are reachable on the service's networks."""
    external_links: tuple[str, ...] = ()
    extra_hosts: Annotated[tuple[str, ...], MAP_OR_LIST] = ()
    """Entries for /etc/hosts, as host:address."""
    hostname: str = ""
    healthcheck: HealthCheck | None = None
    image: str = ""
    init: Annotated[bool | None, Since(7)] = None
    """Run an init process in the container. None uses the engine's default."""
    ipc: str = ""
    isolation: Annotated[str, Since(5)] = ""
    labels: Mapping[str, str] = frozendict()
    """Container labels. Service labels are in `Deploy.labels`."""
    links: tuple[str, ...] = ()
    logging: Logging | None = None
    mac_address: str = ""
    network_mode: str = ""
    networks: Annotated[Mapping[str, ServiceNetwork | None], _ATTACHMENTS] = frozendict()
    """Attachments by network key. If empty, the service joins `default`."""
    oom_score_adj: Annotated[int, Since(13)] = 0
    """Sent by Shoal, though the Docker CLI drops it."""
    pid: Annotated[str, NULLABLE_STRING] = ""
    ports: Annotated[tuple[Port, ...], ListOf(item=derive_schema(Port), unique_before=ALWAYS)] = ()
    privileged: bool = False
    read_only: bool = False
    restart: str = ""
    """Legacy form of `deploy.restart_policy`."""
    secrets: Annotated[tuple[FileReference, ...], Since(1)] = ()
    security_opt: tuple[str, ...] = ()
    shm_size: Annotated[str, ScalarOf(("number", "string"))] = ""
    stdin_open: bool = False
    stop_grace_period: Duration | None = None
    """Time between the stop signal and SIGKILL."""
    stop_signal: str = ""
    sysctls: Mapping[str, str] = frozendict()
    tmpfs: Annotated[tuple[str, ...], STRING_OR_SET] = ()
    """Mounted by Shoal, though Docker ignores it in stacks."""
    tty: bool = False
    ulimits: Annotated[Mapping[str, Ulimit], _ULIMITS] = frozendict()
    user: str = ""
    userns_mode: str = ""
    volumes: Annotated[tuple[Mount, ...], ListOf(item=derive_schema(Mount), unique_before=2)] = ()
    working_dir: str = ""
    extras: Annotated[Mapping[str, Value], NOT_A_KEY] = frozendict()
    """`x-` extension fields, such as `x-shoal`."""


# -- networks, volumes, secrets and configs ------------------------------------------------------------------
class External(StackStruct, frozen=True, kw_only=True):
    """Marks an object as managed outside the stack."""

    short_forms = (BOOLEAN,)

    name: str = ""
    external: Annotated[bool, NOT_A_KEY] = False


_LOOSE_EXTERNAL = Either(options=(BOOLEAN, msgspec.structs.replace(derive_keys(External), open_since=0)))
"""Docker allows unknown keys in the `external` of a secret or config."""


class Subnet(StackStruct, frozen=True, kw_only=True):
    """An IPAM address pool. Docker allows only `subnet`, which doesn't describe a LAN."""

    subnet: str = ""
    gateway: str = ""
    ip_range: str = ""
    aux_addresses: Mapping[str, str] | None = None


class Ipam(StackStruct, frozen=True, kw_only=True):
    """IP address management settings of a network."""

    driver: str = ""
    config: tuple[Subnet, ...] = ()


class Network(StackStruct, frozen=True, kw_only=True):
    """A network that the stack creates or uses."""

    syntax = Keys(
        nullable=True, extensions_since=7, remedies={"subnet": "use `ipam: {config: [{subnet: ...}]}`"}
    )

    name: Annotated[str, Since(5)] = ""
    """Name in the cluster. Defaults to the key prefixed with the stack name."""
    driver: str = ""
    driver_opts: Mapping[str, str] | None = None
    ipam: Ipam = Ipam()
    external: External = External()
    internal: bool = False
    """Block external connectivity."""
    attachable: Annotated[bool, Since(2)] = False
    """Allow standalone containers to attach."""
    enable_ipv6: bool = False
    """The Docker CLI rejects this key."""
    labels: Mapping[str, str] = frozendict()
    extras: Annotated[Mapping[str, Value], NOT_A_KEY] = frozendict()


class Volume(StackStruct, frozen=True, kw_only=True):
    """A volume that the stack creates or uses."""

    syntax = Keys(nullable=True, extensions_since=7, keys={"x-cluster-spec": Key(CLUSTER_VOLUME, 10)})

    name: Annotated[str, Since(4)] = ""
    driver: str = ""
    driver_opts: Mapping[str, str] | None = None
    external: External = External()
    labels: Mapping[str, str] = frozendict()
    extras: Annotated[Mapping[str, Value], NOT_A_KEY] = frozendict()
    cluster_spec: Annotated[Mapping[str, Value] | None, NOT_A_KEY] = None
    """CSI cluster volume settings. Rendered, but not supported."""


class FileObject(StackStruct, frozen=True, kw_only=True):
    """A secret or config that the stack creates or uses."""

    syntax = Keys(
        extensions_since=7, remedies={"content": "stack files only support `file:` and `environment:`"}
    )

    name: Annotated[str, Since(5)] = ""
    file: str = ""
    """Absolute path of the source file."""
    environment: str = ""
    """Name of the variable that has the data, used instead of a file."""
    external: Annotated[External, _LOOSE_EXTERNAL] = External()
    labels: Mapping[str, str] = frozendict()
    extras: Annotated[Mapping[str, Value], NOT_A_KEY] = frozendict()
    driver: Annotated[str, Since(8)] = ""
    """External secret driver, used instead of a file."""
    driver_opts: Annotated[Mapping[str, str] | None, Since(8)] = None
    template_driver: Annotated[str, Since(8)] = ""
    """`golang` if the content is a template."""


# -- top level -----------------------------------------------------------------------------------------------
class Stack(StackStruct, frozen=True, kw_only=True):
    """The validated and merged content of a stack's files."""

    syntax = Keys(
        extensions_since=4,
        remedies={
            "include": "pass each file with a separate -c flag",
            "name": "pass the stack name as a command-line argument",
            "functions": "this looks like a file for another tool",
            "provider": "this looks like a file for another tool",
        },
    )

    version: str
    """Version of the first file."""
    services: Annotated[tuple[Service, ...], derive_named(Service)]
    networks: Annotated[Mapping[str, Network], derive_named(Network, strict=False)]
    volumes: Annotated[Mapping[str, Volume], derive_named(Volume)]
    secrets: Annotated[Mapping[str, FileObject], derive_named(FileObject), Since(1)]
    configs: Annotated[
        Mapping[str, FileObject], derive_named(FileObject, without=("driver", "driver_opts")), Since(3)
    ]
    extras: Annotated[Mapping[str, Value], NOT_A_KEY]
    """Top-level `x-` extension fields."""
    documents: Annotated[tuple[Document, ...], NOT_A_KEY]
    """Source documents, used to locate later errors."""
    warnings: Annotated[tuple[str, ...], NOT_A_KEY] = ()
    """User-facing warnings from loading."""

    def locate_error(self, error: FieldError) -> StackError:
        """Add the source location to an error.

        Uses the file that defines the longest prefix of the error's path. Later files win ties.
        """
        best = max(reversed(self.documents), key=lambda file: file.depth_of(error.path))
        return best.error(error)


STACK_SCHEMA = derive_keys(Stack)
SERVICE_SCHEMA = derive_keys(Service)
