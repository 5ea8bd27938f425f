"""Service spec validation that does not depend on cluster state. Pure.

`check_service` performs all of Swarm's checks and raises InvalidArgument for the first error, using Docker's
message where there is one. It also rejects specs that would fail on every node, such as those with a NUL
character or a template that cannot be expanded. Otherwise the service would be accepted and its tasks would
fail repeatedly.

The spec must already be normalized. `validate_extensions` checks Shoal-specific options, and `references`
checks references to other objects.
"""

from collections.abc import Iterator, Mapping

import msgspec

from manager.controlapi.admission import MAX_TASKS_PER_SERVICE, check_dns_name, check_labels
from manager.controlapi.specs import applicability
from manager.controlapi.specs.validate_extensions import check_extensions
from shoal_common.api.constraints import parse_constraints
from shoal_common.api.errors import ConflictingFields, InvalidArgument, InvalidValue, MissingField
from shoal_common.api.network.addresses import is_ip_address
from shoal_common.api.network.hostnames import dns_label_length_error, hostname_length_error
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.spec_size import MAX_SPEC_BYTES, explain_spec_size
from shoal_common.api.services.templates import (
    TemplateContext,
    TemplateError,
    build_template_data,
    expand_container,
    expand_template,
)
from shoal_common.api.specs import (
    MAX_PLACEMENT_PREFERENCES,
    NO_CLUSTER_VOLUMES,
    STACK_LABEL,
    START_FIRST,
    ContainerSpec,
    DNSConfig,
    EndpointSpec,
    GenericResource,
    HealthConfig,
    Mode,
    Mount,
    Resources,
    RestartPolicy,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    replica_count,
    service_mode,
)
from shoal_common.api.stacks.compose_names import is_extended_service_name
from shoal_common.api.stacks.variables import HIDDEN_VALUE
from shoal_common.api.storage.volume_options import get_host_path
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.text.images import has_reference_syntax

_FAILURE_ACTIONS = ("", "pause", "continue", "rollback")
_ORDERS = ("", "stop-first", START_FIRST)
_RESTART_CONDITIONS = ("", "none", "on-failure", "any")
_MOUNT_TYPES = ("bind", "volume", "tmpfs", "npipe", "cluster", "image")
_PROPAGATIONS = ("", "private", "rprivate", "shared", "rshared", "slave", "rslave")
"""Values defined by Docker. The empty string selects the default, because Go clients omit defaults."""
_MIN_NANO_CPUS = 1_000_000
_MIN_MEMORY = 4 << 20
"""Swarm's minimum for a limit or reservation."""
_MILLISECOND = 1_000_000

_MAX_IMAGE_REFERENCE_LENGTH = 1000
"""Longer references are rejected before they are matched against the grammar."""
_MAX_MOUNT_SOURCE_LENGTH = 4096
"""The kernel's limit for a path. Managers look up each of its parents."""

_encoder = msgspec.msgpack.Encoder()

_FieldError = tuple[str, str | int, str]
"""An invalid field: its JSON path, its value and the error message."""


def check_service(spec: ServiceSpec, extensions: Extensions) -> None:
    """Validate a normalized spec and its extensions. Raises InvalidArgument for the first error."""
    if not is_extended_service_name(spec.name, spec.labels.get(STACK_LABEL, "")):
        check_dns_name(spec.name)
    check_labels(spec.labels)
    encoded = _encoder.encode(spec)
    if len(encoded) > MAX_SPEC_BYTES:
        _, message = explain_spec_size(msgspec.to_builtins(spec))
        raise InvalidArgument(message, code="limit_exceeded", field="Spec", limit=MAX_SPEC_BYTES)
    _check_no_nul(spec.task_template)
    _check_no_nul(extensions.run)
    _check_task_template(spec.task_template)
    # Fast path: most specs contain no Go templates.
    if b"{{" in encoded:
        _check_template_expansion(spec)
    _check_update_config(spec.update_config, "update")
    _check_update_config(spec.rollback_config, "rollback")
    _check_mode(spec)
    if extensions.stateful:
        check_stateful_size(spec)
    _check_endpoint(spec.endpoint_spec)
    if applicability.has_options(extensions):
        check_extensions(spec, extensions)


def _check_no_nul(value: TaskSpec | RunOptions | None) -> None:
    """Reject NUL characters.

    NUL terminates paths, arguments and environment variables on Linux, so no node could create the container.
    """
    # JSON encodes NUL as \u0000. Replace escaped backslashes first, because a string may contain those six
    # characters literally.
    before, nul, _ = msgspec.json.encode(value).replace(rb"\\", b"/").partition(rb"\u0000")
    if nul:
        text = before.rpartition(b'"')[2].decode()
        raise InvalidArgument(f"TaskSpec: invalid NUL character after {text[-40:]!r}", code="nul_character")


def _check_template_expansion(spec: ServiceSpec) -> None:
    """Expand the spec's Go templates for a dummy task.

    A template that fails here would fail on every node.
    """
    name = spec.name
    task_info = build_template_data(
        service=("id", name),
        labels=spec.labels,
        node=("id", "host"),
        platform=("linux", "x86_64"),
        task=("id", f"{name}.1.id"),
        slot="1",
    )
    try:
        expand_container(spec.task_template.container, TemplateContext(data=task_info))
    except TemplateError as error:
        raise InvalidArgument(
            f"ContainerSpec: {error}", code="invalid_template", location=error.where
        ) from error


# -- mode, updates and ports ---------------------------------------------------------------------------------
def _check_mode(spec: ServiceSpec) -> None:
    """Validate the service mode and the restrictions on jobs.

    Jobs have no update config, because a new spec reruns all tasks.
    """
    mode = spec.mode
    modes = (mode.replicated, mode.global_, mode.replicated_job, mode.global_job)
    if len(modes) - modes.count(None) > 1:
        raise InvalidValue("must specify only one service mode", "Mode")
    if mode.replicated is not None:
        _check_count("Number of replicas", "Mode.Replicated.Replicas", mode.replicated.replicas)
    if mode.replicated_job is not None:
        _check_count(
            "Maximum concurrent jobs", "Mode.ReplicatedJob.MaxConcurrent", mode.replicated_job.max_concurrent
        )
        _check_count(
            "Total completed jobs",
            "Mode.ReplicatedJob.TotalCompletions",
            mode.replicated_job.total_completions,
        )
    if spec.update_config is not None and service_mode(spec) in (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB):
        raise ConflictingFields(
            "Jobs may not have an update config, because an update runs the whole job again",
            ["UpdateConfig", "Mode"],
        )


def check_stateful_size(spec: ServiceSpec) -> None:
    """Each replica has its own volumes. Raises InvalidArgument if they are too many to list."""
    field, replicas = "Mode.Replicated.Replicas", replica_count(spec)
    _check_count("Number of replicas", field, replicas)
    volumes = sum(mount.type == "volume" for mount in spec.task_template.container.mounts)
    _check_count(f"Number of volumes, at {volumes} for each replica,", field, replicas * volumes)


def _check_count(description: str, field: str, count: int | None) -> None:
    """Validate a task count. `description` names the count in Docker's error messages."""
    if count is None:
        return
    if count < 0:
        raise InvalidValue(f"{description} must be non-negative", field, count)
    if count > MAX_TASKS_PER_SERVICE:
        raise InvalidArgument(
            f"{description} must be at most {MAX_TASKS_PER_SERVICE} (got {count}), because managers hold "
            "all tasks in memory",
            code="limit_exceeded",
            field=field,
            limit=MAX_TASKS_PER_SERVICE,
        )


def _check_update_config(config: UpdateConfig | None, operation: str) -> None:
    """Validate an update or rollback config."""
    if config is None:
        return
    field = f"{operation.title()}Config"
    numeric_fields: Mapping[str, float] = {
        "Delay": config.delay,
        "Monitor": config.monitor or 0,
        "Parallelism": config.parallelism,
        "MaxFailureRatio": config.max_failure_ratio,
    }
    for name, value in numeric_fields.items():
        if value < 0:
            raise InvalidValue(
                f"TaskSpec: {operation}-{name.lower()} cannot be negative", f"{field}.{name}", value
            )
    if config.max_failure_ratio > 1 and operation == "update":
        raise InvalidValue(
            f"TaskSpec: {operation}-maxfailureratio cannot be greater than 1",
            f"{field}.MaxFailureRatio",
            config.max_failure_ratio,
        )
    if config.failure_action not in _FAILURE_ACTIONS:
        raise InvalidValue(
            f"unrecognized {operation} failure action {config.failure_action!r}",
            f"{field}.FailureAction",
            config.failure_action,
        )
    if config.order not in _ORDERS:
        raise InvalidValue(
            f"unrecognized {operation} order {config.order!r}; use stop-first or start-first",
            f"{field}.Order",
            config.order,
        )


def _check_endpoint(endpoint: EndpointSpec | None) -> None:
    """Validate the endpoint mode and published ports.

    Ingress ports need a virtual IP to forward traffic to, so they cannot be used with dnsrr.
    """
    if endpoint is None:
        return
    if endpoint.mode not in ("", "vip", "dnsrr"):
        raise InvalidValue(
            f"invalid ResolutionMode: {endpoint.mode!r}; use vip or dnsrr", "EndpointSpec.Mode", endpoint.mode
        )
    published: set[tuple[str, int, str]] = set()
    for port in endpoint.ports:
        if port.protocol not in ("tcp", "udp", "sctp"):
            raise InvalidValue(
                f"invalid protocol {port.protocol!r}; use tcp, udp or sctp",
                "EndpointSpec.Ports.Protocol",
                port.protocol,
            )
        if port.publish_mode not in ("ingress", "host"):
            raise InvalidValue(
                f"invalid publish mode {port.publish_mode!r}; use ingress or host",
                "EndpointSpec.Ports.PublishMode",
                port.publish_mode,
            )
        if not 1 <= port.target_port <= 65535:
            raise InvalidValue(
                f"invalid target port {port.target_port}: must be between 1 and 65535",
                "EndpointSpec.Ports.TargetPort",
                port.target_port,
            )
        if not 0 <= port.published_port <= 65535:
            raise InvalidValue(
                f"invalid published port {port.published_port}: must be between 1 and 65535, or 0 for "
                "automatic assignment",
                "EndpointSpec.Ports.PublishedPort",
                port.published_port,
            )
        if endpoint.mode == "dnsrr" and port.publish_mode == "ingress":
            raise ConflictingFields(
                "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
                ["EndpointSpec.Ports.PublishMode", "EndpointSpec.Mode"],
            )
        key = (port.protocol, port.published_port, port.host_ip)
        if port.published_port and key in published:
            raise InvalidArgument(
                f"EndpointSpec: duplicate published ports provided: {port.published_port}/{port.protocol}",
                code="duplicate_value",
                field="EndpointSpec.Ports.PublishedPort",
                value=port.published_port,
            )
        published.add(key)


# -- task template -------------------------------------------------------------------------------------------
def _check_task_template(template: TaskSpec) -> None:
    """Validate the task template. Shoal only runs containers, so the `plugin` runtime is rejected."""
    if template.runtime not in ("", "container"):
        raise InvalidValue(
            f"TaskSpec: runtime {template.runtime!r} is not supported; use container",
            "TaskTemplate.Runtime",
            template.runtime,
        )
    if template.container_spec is None:
        raise MissingField(
            "ContainerSpec: image reference must be provided", "TaskTemplate.ContainerSpec.Image"
        )
    if template.force_update < 0:
        raise InvalidValue(
            f"TaskSpec: ForceUpdate cannot be negative: {template.force_update}",
            "TaskTemplate.ForceUpdate",
            template.force_update,
        )
    check_resources(template.resources)
    _check_restart_policy(template.restart_policy)
    if template.placement is not None:
        # Called only to validate the constraints.
        parse_constraints(template.placement.constraints)
        if len(template.placement.preferences) > MAX_PLACEMENT_PREFERENCES:
            raise InvalidArgument(
                f"a service can have at most {MAX_PLACEMENT_PREFERENCES} placement preferences",
                code="limit_exceeded",
                field="TaskTemplate.Placement.Preferences",
                limit=MAX_PLACEMENT_PREFERENCES,
            )
        if template.placement.max_replicas < 0:
            raise InvalidValue(
                f"invalid MaxReplicas {template.placement.max_replicas}: cannot be negative",
                "TaskTemplate.Placement.MaxReplicas",
                template.placement.max_replicas,
            )
    _check_container(template.container_spec)


def check_resources(resources: Resources | None) -> None:
    """Validate resource limits and reservations. 0 means unset."""
    if resources is None:
        return
    for name, amounts in (("Limits", resources.limits), ("Reservations", resources.reservations)):
        field = f"TaskTemplate.Resources.{name}"
        if amounts is None:
            continue
        if amounts.nano_cpus and amounts.nano_cpus < _MIN_NANO_CPUS:
            raise InvalidValue(
                f"invalid cpu value {amounts.nano_cpus / 1e9:g}: Must be at least {_MIN_NANO_CPUS / 1e9:g}",
                f"{field}.NanoCPUs",
                amounts.nano_cpus,
            )
        if amounts.memory_bytes and amounts.memory_bytes < _MIN_MEMORY:
            raise InvalidValue(
                f"invalid memory value {amounts.memory_bytes}: Must be at least 4MiB",
                f"{field}.MemoryBytes",
                amounts.memory_bytes,
            )
    # Compose files use -1 for unlimited.
    if resources.limits is not None and resources.limits.pids < -1:
        raise InvalidValue(
            f"invalid pids limit {resources.limits.pids}: expected a positive number, or 0 or -1 for "
            "unlimited",
            "TaskTemplate.Resources.Limits.Pids",
            resources.limits.pids,
        )
    if resources.reservations is not None:
        for generic in resources.reservations.generic_resources:
            _check_generic_resource(generic)


def _check_generic_resource(generic: GenericResource) -> None:
    """Validate a `--generic-resource` entry, either discrete (`gpu=2`) or named."""
    discrete, named = generic.discrete_resource_spec, generic.named_resource_spec
    kind = ""
    if discrete is not None:
        kind = discrete.kind
    elif named is not None:
        kind = named.kind
    if not kind:
        raise MissingField(
            "invalid generic resource: Kind is required",
            "TaskTemplate.Resources.Reservations.GenericResources.Kind",
        )
    if discrete is not None and discrete.value <= 0:
        raise InvalidValue(
            f"invalid generic resource {kind!r}: Value must be positive, not {discrete.value}",
            "TaskTemplate.Resources.Reservations.GenericResources.Value",
            discrete.value,
        )


def _check_restart_policy(policy: RestartPolicy | None) -> None:
    """Validate the restart policy.

    Error messages use the Docker CLI's flag names, such as restart-delay.
    """
    if policy is None:
        return
    if policy.condition not in _RESTART_CONDITIONS:
        raise InvalidValue(
            f"invalid RestartPolicy Condition: {policy.condition!r}; use none, on-failure or any",
            "TaskTemplate.RestartPolicy.Condition",
            policy.condition,
        )
    if (policy.delay or 0) < 0:
        raise InvalidValue("TaskSpec: restart-delay cannot be negative", "TaskTemplate.RestartPolicy.Delay")
    if (policy.window or 0) < 0:
        raise InvalidValue("TaskSpec: restart-window cannot be negative", "TaskTemplate.RestartPolicy.Window")
    if (policy.max_attempts or 0) < 0:
        raise InvalidValue(
            "TaskSpec: restart-max-attempts cannot be negative", "TaskTemplate.RestartPolicy.MaxAttempts"
        )


# -- container spec ------------------------------------------------------------------------------------------
def _check_container(container: ContainerSpec) -> None:
    """Validate the parts of the container spec that do not depend on a node."""
    check_image(container.image)
    _check_mounts(container.mounts)
    _check_healthcheck(container.healthcheck)
    _check_secrets(container.secrets)
    _check_configs(container)
    _check_credential_spec(container)
    if (container.stop_grace_period or 0) < 0:
        raise InvalidValue(
            "ContainerSpec: StopGracePeriod cannot be negative", "TaskTemplate.ContainerSpec.StopGracePeriod"
        )
    for variable in container.env:
        if not variable or variable.startswith("="):
            raise InvalidValue(
                f"ContainerSpec: invalid environment variable: {variable!r}", "TaskTemplate.ContainerSpec.Env"
            )
        if variable.partition("=")[2] == HIDDEN_VALUE:
            raise InvalidValue(
                f"ContainerSpec: {variable!r} comes from a read-only copy of the service. Read the service "
                "again with the deploy role, or set the variable's real value",
                "TaskTemplate.ContainerSpec.Env",
            )


def check_image(image: str) -> None:
    """Validate the syntax of an image reference. Only a node can check that the image exists."""
    if not image:
        raise MissingField(
            "ContainerSpec: image reference must be provided", "TaskTemplate.ContainerSpec.Image"
        )
    if len(image) > _MAX_IMAGE_REFERENCE_LENGTH or not has_reference_syntax(image):
        raise InvalidValue(
            f"ContainerSpec: {image[:_MAX_IMAGE_REFERENCE_LENGTH]!r} is not a valid repository/tag",
            "TaskTemplate.ContainerSpec.Image",
            image,
        )


def _check_mounts(mounts: tuple[Mount, ...]) -> None:
    """Validate mounts in the order specified. The type defaults to `bind`, as in Swarm."""
    seen_targets: set[str] = set()
    for mount in mounts:
        mount_type = mount.type or "bind"
        if mount_type not in _MOUNT_TYPES:
            raise InvalidValue(
                f"invalid MountType: {mount.type!r}; use one of {', '.join(_MOUNT_TYPES)}",
                "TaskTemplate.ContainerSpec.Mounts.Type",
                mount.type,
            )
        if not mount.target:
            raise MissingField(
                "ContainerSpec: mount Target is required", "TaskTemplate.ContainerSpec.Mounts.Target"
            )
        if mount.target in seen_targets:
            raise InvalidArgument(
                f"ContainerSpec: duplicate mount point: {mount.target}",
                code="duplicate_value",
                field="TaskTemplate.ContainerSpec.Mounts.Target",
                value=mount.target,
            )
        seen_targets.add(mount.target)
        if max(len(mount.source), len(get_host_path(mount))) > _MAX_MOUNT_SOURCE_LENGTH:
            raise InvalidArgument(
                f"ContainerSpec: the source of the mount at {mount.target} is longer than "
                f"{_MAX_MOUNT_SOURCE_LENGTH} characters",
                code="limit_exceeded",
                field="TaskTemplate.ContainerSpec.Mounts.Source",
                limit=_MAX_MOUNT_SOURCE_LENGTH,
            )
        if mount_type == "bind" and not mount.source:
            raise MissingField(
                'invalid mount config for type "bind": field Source must not be empty (mount at '
                f"{mount.target})",
                "TaskTemplate.ContainerSpec.Mounts.Source",
            )
        if mount.bind_options is not None and mount.bind_options.propagation not in _PROPAGATIONS:
            raise InvalidValue(
                f"invalid MountPropagation: {mount.bind_options.propagation!r}; use one of "
                f"{', '.join(_PROPAGATIONS[1:])}",
                "TaskTemplate.ContainerSpec.Mounts.BindOptions.Propagation",
                mount.bind_options.propagation,
            )
        if mount.tmpfs_options is not None and mount.tmpfs_options.mode < 0:
            raise InvalidValue(
                f"invalid mode {mount.tmpfs_options.mode} for the mount at {mount.target}: cannot be "
                "negative",
                "TaskTemplate.ContainerSpec.Mounts.TmpfsOptions.Mode",
                mount.tmpfs_options.mode,
            )
        sticky = mount.labels.get(STICKY_LABEL, "")
        # A typo would let tasks start on another node, without their data.
        if sticky not in ("", "true", "false"):
            raise InvalidValue(
                f"invalid label {STICKY_LABEL}={sticky} on the volume at {mount.target}: expected true or "
                "false",
                STICKY_LABEL,
                sticky,
            )
        if mount_type == "tmpfs" and mount.source:
            raise InvalidArgument(
                'invalid mount config for type "tmpfs": field Source must not be specified (mount at '
                f"{mount.target})",
                code="unsupported_field",
                field="TaskTemplate.ContainerSpec.Mounts.Source",
            )


def _check_healthcheck(health: HealthConfig | None) -> None:
    """Validate the health check. Durations are in nanoseconds, so values sent in seconds are rejected."""
    if health is None:
        return
    durations = {
        "Interval": health.interval,
        "Timeout": health.timeout,
        "StartPeriod": health.start_period,
        "StartInterval": health.start_interval,
    }
    for name, value in durations.items():
        if value and value < _MILLISECOND:
            raise InvalidValue(
                f"ContainerSpec: {name} in HealthConfig cannot be less than one millisecond",
                f"TaskTemplate.ContainerSpec.Healthcheck.{name}",
                value,
            )
    if health.retries < 0:
        raise InvalidValue(
            "ContainerSpec: Retries in HealthConfig cannot be negative",
            "TaskTemplate.ContainerSpec.Healthcheck.Retries",
            health.retries,
        )


def _check_secrets(references: tuple[SecretReference, ...]) -> None:
    """Validate secret references. The client must supply both the ID and the name."""
    targets: dict[str, str] = {}
    for reference in references:
        if not reference.secret_id or not reference.secret_name:
            raise MissingField(
                "malformed secret reference: SecretID and SecretName are required",
                "TaskTemplate.ContainerSpec.Secrets." + ("SecretName" if reference.secret_id else "SecretID"),
            )
        if reference.file is None or not reference.file.name:
            raise MissingField(
                f"malformed secret reference, no target provided for secret {reference.secret_name!r}",
                "TaskTemplate.ContainerSpec.Secrets.File.Name",
            )
        _check_file_target("secret", targets, reference.secret_name, reference.file)


def _check_configs(container: ContainerSpec) -> None:
    """Validate config references.

    A config with a Runtime target is referenced by container settings instead of being mounted as a file.
    """
    targets: dict[str, str] = {}
    for reference in container.configs:
        if not reference.config_id or not reference.config_name:
            raise MissingField(
                "malformed config reference: ConfigID and ConfigName are required",
                "TaskTemplate.ContainerSpec.Configs." + ("ConfigName" if reference.config_id else "ConfigID"),
            )
        if reference.file is None:
            has_target = reference.runtime is not None
        else:
            has_target = bool(reference.file.name)
        if not has_target:
            raise MissingField(
                f"malformed config reference, no target provided for config {reference.config_name!r}",
                "TaskTemplate.ContainerSpec.Configs.File.Name",
            )
        if reference.file is not None:
            _check_file_target("config", targets, reference.config_name, reference.file)


def _check_file_target(kind: str, targets: dict[str, str], name: str, file: FileTarget) -> None:
    """Validate the target file of a secret or config, and record it in `targets`.

    `targets` maps each file name already in use to its secret or config.
    """
    field = f"TaskTemplate.ContainerSpec.{kind.title()}s.File"
    if file.mode < 0:
        raise InvalidValue(
            f"invalid mode {file.mode} for {kind} {name!r}: cannot be negative", f"{field}.Mode", file.mode
        )
    if file.name in targets:
        raise InvalidArgument(
            f"{kind} references '{targets[file.name]}' and '{name}' have a conflicting target: '{file.name}'",
            code="duplicate_value",
            field=f"{field}.Name",
            value=file.name,
        )
    targets[file.name] = name


def _check_credential_spec(container: ContainerSpec) -> None:
    """Validate the source of a Windows credential spec.

    Stack files for mixed Linux and Windows clusters may contain one.
    """
    spec = None if container.privileges is None else container.privileges.credential_spec
    if spec is None:
        return
    if sum(map(bool, (spec.config, spec.file, spec.registry))) != 1:
        raise InvalidValue(
            "invalid CredentialSpec: exactly one of Config, File and Registry must be provided",
            "TaskTemplate.ContainerSpec.Privileges.CredentialSpec",
        )
    if not spec.config:
        return
    for reference in container.configs:
        # Clients send either the config's name or its ID.
        if reference.runtime is not None and spec.config in (reference.config_id, reference.config_name):
            return
    raise InvalidValue(
        f"CredentialSpec references config {spec.config!r}, which is not listed in Configs with a Runtime "
        "target",
        "TaskTemplate.ContainerSpec.Privileges.CredentialSpec.Config",
        spec.config,
    )


# -- hostnames and nameservers -------------------------------------------------------------------------------
# Builds before 1.0 skipped these checks, so stored services may have invalid values. To keep those services
# updatable, reject only the errors that an update introduces.
def check_hostnames(spec: ServiceSpec, *, before: ServiceSpec | None = None) -> None:
    """Reject hostnames and aliases that are too long for Linux or DNS, unless `before` already had them."""
    existing_errors = set() if before is None else set(_find_hostname_errors(before))
    for field, value, message in _find_hostname_errors(spec):
        if (field, value, message) not in existing_errors:
            raise InvalidValue(message, field, value)


def _find_hostname_errors(spec: ServiceSpec) -> Iterator[_FieldError]:
    """Yield an error for each hostname or network alias that would be invalid on every node."""
    raw_hostname = spec.task_template.container.hostname
    hostname = _expand_shortest_hostname(raw_hostname, spec)
    reason = hostname_length_error(hostname) or dns_label_length_error(hostname)
    if reason:
        expansion_note = "" if hostname == raw_hostname else f" expands to {hostname!r}, which"
        yield (
            "TaskTemplate.ContainerSpec.Hostname",
            raw_hostname,
            f"ContainerSpec: hostname {raw_hostname!r}{expansion_note} {reason}",
        )
    for network in spec.task_template.networks:
        for alias in network.aliases:
            reason = dns_label_length_error(alias)
            if reason:
                yield "TaskTemplate.Networks.Aliases", alias, f"network alias {alias!r} {reason}"


def _expand_shortest_hostname(hostname: str, spec: ServiceSpec) -> str:
    """Expand a hostname template for a node with a one-character name.

    Each node validates the actual expansion.
    """
    if "{{" not in hostname:
        return hostname
    # Only the ID's length matters.
    placeholder_id = "0" * 25
    task_info = build_template_data(
        service=(placeholder_id, spec.name),
        labels=spec.labels,
        node=(placeholder_id, "h"),
        platform=("linux", "x86_64"),
        task=(placeholder_id, f"{spec.name}.1.{placeholder_id}"),
        slot="1",
    )
    try:
        return expand_template(hostname, TemplateContext(data=task_info), where="hostname")
    except TemplateError:
        return ""  # `check_service` reports template errors


def check_paths(spec: ServiceSpec, *, before: ServiceSpec | None = None) -> None:
    """Reject mounts and container options that no node can provide, unless `before` had them.

    Otherwise an update would replace running tasks with tasks that cannot start.
    """
    for find_errors in (_find_unsupported_options, _find_path_errors):
        existing_errors = set() if before is None else set(find_errors(before))
        for field, value, message in find_errors(spec):
            if (field, value, message) not in existing_errors:
                raise InvalidValue(message, field, value)


def _find_unsupported_options(spec: ServiceSpec) -> Iterator[_FieldError]:
    container, prefix = spec.task_template.container, "TaskTemplate.ContainerSpec"
    windows_only = "only for Windows containers, which Shoal doesn't support"
    for mount in container.mounts:
        if mount.type in ("cluster", "npipe"):
            reason = NO_CLUSTER_VOLUMES if mount.type == "cluster" else f"named pipes are {windows_only}"
            yield f"{prefix}.Mounts.Type", mount.type, f"invalid mount at {mount.target}: {reason}"
    if container.isolation not in ("", "default"):
        yield f"{prefix}.Isolation", container.isolation, f"isolation is {windows_only}. Remove the option"
    for entry in container.hosts:
        if len(entry.split()) < 2:
            yield (
                f"{prefix}.Hosts",
                entry,
                f"invalid hosts entry {entry!r}: expected an address and a hostname",
            )
    if (privileges := container.privileges) is None:
        return
    if privileges.credential_spec is not None:
        yield (
            f"{prefix}.Privileges.CredentialSpec",
            "",
            f"credential specs are {windows_only}. Remove the option",
        )
    for name, profile, modes in (
        ("Seccomp", privileges.seccomp, ("default", "unconfined", "custom")),
        ("AppArmor", privileges.app_armor, ("default", "disabled")),
    ):
        if profile is not None and profile.mode not in ("", *modes):
            message = f"invalid {name} mode {profile.mode!r}: use one of {', '.join(modes)}"
            yield f"{prefix}.Privileges.{name}.Mode", profile.mode, message


def _find_path_errors(spec: ServiceSpec) -> Iterator[_FieldError]:
    container = spec.task_template.container
    for mount in container.mounts:
        mount_type, prefix = mount.type or "bind", f'invalid mount config for type "{mount.type or "bind"}"'
        if not mount.target.startswith(("/", "{{")):
            yield (
                "TaskTemplate.ContainerSpec.Mounts.Target",
                mount.target,
                f"{prefix}: target path {mount.target!r} must be absolute",
            )
        elif mount.target == "/":
            yield (
                "TaskTemplate.ContainerSpec.Mounts.Target",
                mount.target,
                f"{prefix}: target path cannot be /",
            )
        if mount_type == "bind" and not mount.source.startswith(("/", "{{")):
            yield (
                "TaskTemplate.ContainerSpec.Mounts.Source",
                mount.source,
                f"{prefix}: source path {mount.source!r} must be absolute",
            )
    if not -1000 <= container.oom_score_adj <= 1000:
        yield (
            "TaskTemplate.ContainerSpec.OomScoreAdj",
            container.oom_score_adj,
            f"invalid value {container.oom_score_adj} for oom-score-adj: must be between -1000 and 1000",
        )


def check_nameservers(spec: ServiceSpec, *, before: ServiceSpec | None = None) -> None:
    """Reject nameservers that are not IP addresses, unless `before` already had them.

    Resolvers ignore such entries, and Docker clients 29 and later cannot decode a service that has one.
    """
    existing_servers = () if before is None else _get_nameservers(before)
    for server in _get_nameservers(spec):
        if server not in existing_servers and not is_ip_address(server):
            raise InvalidValue(
                f"ContainerSpec: DNS server {server!r} is not an IP address",
                "TaskTemplate.ContainerSpec.DNSConfig.Nameservers",
                server,
            )


def _get_nameservers(spec: ServiceSpec) -> tuple[str, ...]:
    return (spec.task_template.container.dns_config or DNSConfig()).nameservers
