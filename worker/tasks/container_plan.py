"""Converts an assigned task into a container plan for the engine. No I/O.

Expands templates, adds labels, and redirects mounts of the engine's socket to Shoal's.
"""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from shoal_common.api.assignment import AssignedConfig, AssignedSecret, AssignedTask
from shoal_common.api.ids import Id
from shoal_common.api.network.hostnames import hostname_length_error
from shoal_common.api.secret_references import ConfigReference, FileTarget
from shoal_common.api.services.egress import find_bypass
from shoal_common.api.services.extensions import DeviceRequest
from shoal_common.api.services.secret_variables import (
    SECRET_VARIABLES_LABEL,
    decode_variable,
    find_variable_secret,
)
from shoal_common.api.services.templates import (
    TemplateContext,
    TemplateValue,
    build_template_data,
    expand_container,
    expand_template,
)
from shoal_common.api.specs import ContainerSpec, DNSConfig, Mount, VolumeOptions
from shoal_common.api.storage.system_paths import clean_path, is_engine_socket
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.api.values import Value
from worker.interfaces import (
    CLUSTER_LABEL,
    CONTAINER_MODE_PREFIX,
    NODE_LABEL,
    TASK_LABEL,
    ContainerPlan,
    SandboxPlan,
)

DEFAULT_FILE_MODE = 0o444
GPU_RESOURCE_KIND = "gpu"
MAX_OWNER_ID = (1 << 32) - 2
"""Highest valid Linux UID or GID. The kernel treats the next value, -1, as "unchanged"."""


class HostInfo(Value, frozen=True, kw_only=True):
    """Node information for templates and container creation."""

    node_id: Id
    cluster_id: Id
    hostname: str
    os: str = "linux"
    architecture: str = ""
    socket: str = ""
    """Path of Shoal's API socket, which is mounted in place of the engine's. Empty to disable this."""
    boot_id: str = ""
    runtime_was_empty: bool = False
    """Whether the runtime directory was empty at daemon startup, as it is after a reboot."""


class TaskFile(Value, frozen=True, kw_only=True):
    """A secret or config file to mount in a container."""

    content: bytes
    target: str
    """Absolute path in the container."""
    uid: int
    gid: int
    mode: int


class InvalidTaskError(Exception):
    """The task cannot be converted into a container. The message gives the field and the reason."""


def build_container_labels(task: AssignedTask, host: HostInfo) -> Mapping[str, str]:
    """Return the container's labels.

    System labels override the spec's, because cAdvisor, Dozzle, Portainer and container adoption depend on
    them.
    """
    spec = task.spec.container
    return {
        **spec.labels,
        NODE_LABEL: task.node_id,
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_name,
        "com.docker.swarm.task": "",
        TASK_LABEL: task.id,
        "com.docker.swarm.task.name": task.name,
        CLUSTER_LABEL: host.cluster_id,
    }


def build_container_plan(
    task: AssignedTask, host: HostInfo, sandbox: SandboxPlan, files: Sequence[tuple[str, str, bool]]
) -> ContainerPlan:
    """Build the plan for the task's container. Raises TemplateError or InvalidTaskError."""
    spec = expand_container_spec(task, host)
    if problem := hostname_length_error(spec.hostname):
        raise InvalidTaskError(f"hostname {spec.hostname!r} {problem}")
    mounts = tuple(_rewrite_mount(mount, task, host) for mount in spec.mounts)
    env = (*spec.env, *build_resource_env(task))
    return ContainerPlan(
        name=task.name,
        labels=build_container_labels(task, host),
        spec=replace(spec, mounts=mounts, env=env),
        devices=task.devices,
        device_requests=tuple(_with_assigned_gpus(request, task) for request in task.device_requests),
        run=task.run,
        resources=task.spec.resources,
        log_driver=task.spec.log_driver,
        sandbox=_with_mac_address(sandbox, task),
        host_ports=task.host_ports,
        hostname=spec.hostname,
        files=tuple(files),
    )


def collect_mount_targets(plan: ContainerPlan) -> set[str]:
    """Return the normalized paths of the service's mounts, secrets and configs."""
    targets = (*(mount.target for mount in plan.spec.mounts), *(target for _, target, _ in plan.files))
    return set(map(clean_path, targets))


def without_replaced_files(plan: ContainerPlan) -> ContainerPlan:
    """Leave out Shoal's own files, such as resolv.conf, where the service mounts something else."""
    targets = collect_mount_targets(plan)
    binds = tuple((source, target) for source, target in plan.sandbox.binds if target not in targets)
    return replace(plan, sandbox=replace(plan.sandbox, binds=binds))


def with_egress_limits(plan: ContainerPlan) -> ContainerPlan:
    """Take away a container's ways around the egress list of its network. Raises InvalidTaskError."""
    nameserver, spec = plan.sandbox.egress_nameserver, plan.spec
    if not nameserver:
        return plan
    if bypass := find_bypass(spec, plan.run):
        raise InvalidTaskError(f"cannot use {bypass[0]}: the task's network has an egress list")
    # A raw socket can send packets under any MAC address.
    spec = replace(spec, capability_drop=(*spec.capability_drop, "NET_RAW"))
    if not plan.sandbox.networks[0].name.startswith(CONTAINER_MODE_PREFIX):
        # Docker's resolver in the container would forward any name from the host's namespace.
        spec = replace(spec, dns_config=replace(spec.dns_config or DNSConfig(), nameservers=(nameserver,)))
    return replace(plan, spec=spec)


def build_resource_env(task: AssignedTask) -> tuple[str, ...]:
    """Return Docker-compatible environment variables for the task's generic resources.

    The value is a count or a list of names, as in `DOCKER_RESOURCE_GPU=UUID1,UUID2`.
    """
    values = _get_reserved_counts(task)

    # Named resources take precedence over counts.
    names: dict[str, list[str]] = {}
    for resource in task.resources:
        names.setdefault(resource.kind, []).append(resource.value)
    for kind, kind_names in names.items():
        values[kind] = ",".join(kind_names)

    return tuple(f"DOCKER_RESOURCE_{kind.upper()}={value}" for kind, value in sorted(values.items()))


def _get_reserved_counts(task: AssignedTask) -> dict[str, str]:
    """Return the reserved count of each generic resource kind."""
    resources = task.spec.resources
    if resources is None or resources.reservations is None:
        return {}
    specs = [resource.discrete_resource_spec for resource in resources.reservations.generic_resources]
    return {spec.kind: str(spec.value) for spec in specs if spec is not None}


def _with_assigned_gpus(request: DeviceRequest, task: AssignedTask) -> DeviceRequest:
    """Replace a GPU count with the IDs of the task's assigned GPUs, if the node has named GPUs."""
    names = tuple(resource.value for resource in task.resources if resource.kind == GPU_RESOURCE_KIND)
    # `--gpus all` has a count of -1 and needs no IDs.
    if request.count <= 0 or not names or (GPU_RESOURCE_KIND,) not in request.capabilities:
        return request
    return replace(request, count=0, device_ids=names)


def _with_mac_address(sandbox: SandboxPlan, task: AssignedTask) -> SandboxPlan:
    """Apply the requested MAC address to the engine's default bridge network, or to a LAN.

    On overlays it is not configurable, because every node derives it from the task's IP address.
    """
    if task.run is None or not task.run.mac_address:
        return sandbox
    networks = list(sandbox.networks)
    for index, network in enumerate(networks):
        if network.name == "bridge" or network.is_lan:
            networks[index] = replace(network, mac=task.run.mac_address)
    return replace(sandbox, networks=tuple(networks))


def _rewrite_mount(mount: Mount, task: AssignedTask, host: HostInfo) -> Mount:
    """Label pinned volumes as sticky, and redirect the engine's socket to Shoal's."""
    if mount.type == "volume" and mount.source in task.pinned_volumes:
        options = mount.volume_options or VolumeOptions()
        # The label protects the volume from `volume prune` while the service has no task.
        return replace(
            mount, volume_options=replace(options, labels={**options.labels, STICKY_LABEL: "true"})
        )
    if host.socket and mount.type in ("bind", "") and is_engine_socket(mount.source):
        return replace(mount, source=host.socket)
    return mount


# -- templates -----------------------------------------------------------------------------------------------
def build_template_values(task: AssignedTask, host: HostInfo) -> Mapping[str, TemplateValue]:
    return build_template_data(
        service=(task.service_id, task.service_name),
        labels=task.service_labels,
        node=(host.node_id, host.hostname),
        platform=(host.os, host.architecture),
        task=(task.id, task.name),
        # As in Docker, a global service's task uses the node ID as its slot.
        slot=str(task.slot or task.node_id),
    )


def expand_container_spec(task: AssignedTask, host: HostInfo) -> ContainerSpec:
    """Return the container spec with templates expanded. Raises TemplateError or InvalidTaskError."""
    spec = task.spec.container_spec
    if spec is None:
        raise InvalidTaskError(f"task {task.id} has no container spec, and only containers are supported")
    return expand_container(spec, TemplateContext(data=build_template_values(task, host)))


# -- secret and config files ---------------------------------------------------------------------------------
def find_missing_files(
    task: AssignedTask, secrets: Mapping[Id, AssignedSecret], configs: Mapping[Id, AssignedConfig]
) -> tuple[str, ...]:
    """Return the names of the task's secrets and configs that this node has not received."""
    spec = task.spec.container
    missing = [f"secret {ref.secret_name}" for ref in spec.secrets if ref.secret_id not in secrets]
    for ref in _filter_file_configs(spec):
        if ref.config_id not in configs:
            missing.append(f"config {ref.config_name}")
    return tuple(missing)


def _filter_file_configs(spec: ContainerSpec) -> Sequence[ConfigReference]:
    """Return the configs that have a file target rather than a runtime target."""
    return [ref for ref in spec.configs if ref.runtime is None]


def render_task_files(
    task: AssignedTask,
    host: HostInfo,
    secrets: Mapping[Id, AssignedSecret],
    configs: Mapping[Id, AssignedConfig],
) -> tuple[TaskFile, ...]:
    """Render the task's secret and config files. Raises TemplateError or InvalidTaskError.

    Requires that `find_missing_files` returns nothing.
    """
    spec = expand_container_spec(task, host)
    context = _build_payload_context(task, host, spec, secrets, configs)
    files = []
    # As in Docker, relative targets resolve under /run/secrets for secrets and under / for configs.
    for secret in spec.secrets:
        target = secret.file or FileTarget(name=secret.secret_name, mode=DEFAULT_FILE_MODE)
        files.append(
            _make_task_file(_render_payload(secrets[secret.secret_id], context), target, "/run/secrets/")
        )
    for config in _filter_file_configs(spec):
        target = config.file or FileTarget(name=config.config_name, mode=DEFAULT_FILE_MODE)
        files.append(_make_task_file(_render_payload(configs[config.config_id], context), target, "/"))
    return tuple(files)


def render_secret_variables(
    task: AssignedTask,
    host: HostInfo,
    secrets: Mapping[Id, AssignedSecret],
    configs: Mapping[Id, AssignedConfig],
) -> dict[str, str]:
    """Return the variables that come from secrets. Raises as `render_task_files` does.

    The spec has a variable of the same name only if a hook or a one-off command overrides the secret.
    """
    if not task.secret_env:
        return {}
    spec = expand_container_spec(task, host)
    context = _build_payload_context(task, host, spec, secrets, configs)
    overridden, variables = {entry.partition("=")[0] for entry in spec.env}, {}
    for variable, name in task.secret_env.items():
        if variable in overridden:
            continue
        if (reference := find_variable_secret(spec.secrets, name)) is None:
            raise InvalidTaskError(f"variable {variable} names a secret that the task does not have")
        try:
            variables[variable] = decode_variable(
                variable, _render_payload(secrets[reference.secret_id], context)
            )
        except ValueError as error:
            raise InvalidTaskError(f"invalid secret {reference.secret_name}: {error}") from None
    return variables


def with_secret_variables(plan: ContainerPlan, variables: Mapping[str, str]) -> ContainerPlan:
    """Add the variables and the label that masks them. Log drivers must not copy them into each line."""
    if not variables:
        return plan
    env = (*plan.spec.env, *(f"{name}={value}" for name, value in variables.items()))
    driver = plan.log_driver
    if driver is not None:
        options = {name: value for name, value in driver.options.items() if name not in ("env", "env-regex")}
        if public := [
            name for name in driver.options.get("env", "").split(",") if name and name not in variables
        ]:
            options["env"] = ",".join(public)
        driver = replace(driver, options=options)
    labels = {**plan.labels, SECRET_VARIABLES_LABEL: ",".join(variables)}
    return replace(plan, spec=replace(plan.spec, env=env), labels=labels, log_driver=driver)


def _render_payload(source: AssignedSecret | AssignedConfig, context: TemplateContext) -> bytes:
    """Return the content of a secret or config, expanded if it is a template."""
    if not source.templated:
        return source.data
    try:
        return expand_template(source.data.decode(), context, where=source.name).encode()
    except UnicodeDecodeError as error:
        raise InvalidTaskError(
            f"{source.name} is a template, but its content is not valid UTF-8: {error.reason}"
        ) from error


def _build_payload_context(
    task: AssignedTask,
    host: HostInfo,
    spec: ContainerSpec,
    secrets: Mapping[Id, AssignedSecret],
    configs: Mapping[Id, AssignedConfig],
) -> TemplateContext:
    """Build the template context for secrets and configs.

    Templates can also read the task's environment, and its other secrets and configs by target name.
    """
    secret_files = {}
    for secret in spec.secrets:
        name = secret.file.name if secret.file else secret.secret_name
        secret_files[name] = secrets[secret.secret_id].data
    config_files = {}
    for config in _filter_file_configs(spec):
        name = config.file.name if config.file else config.config_name
        config_files[name] = configs[config.config_id].data
    environment = dict(entry.partition("=")[::2] for entry in spec.env)
    return TemplateContext(
        data=build_template_values(task, host),
        functions={
            "env": lambda name: environment.get(name, ""),
            "secret": lambda name: _get_payload("secret", secret_files, name),
            "config": lambda name: _get_payload("config", config_files, name),
        },
    )


def _get_payload(kind: str, payloads: Mapping[str, bytes], target: str) -> str:
    """Return the payload with the given target name. The error message matches Docker's."""
    if target not in payloads:
        raise ValueError(f"{kind} target {target} not found")
    return payloads[target].decode()


def _make_task_file(content: bytes, file: FileTarget, default_directory: str) -> TaskFile:
    """Build a `TaskFile`, resolving its absolute path and numeric owner."""
    target = file.name if file.name.startswith("/") else default_directory + file.name
    return TaskFile(
        content=content,
        target=target,
        uid=_parse_owner_id(file, "UID", file.uid),
        gid=_parse_owner_id(file, "GID", file.gid),
        mode=file.mode,
    )


def _parse_owner_id(file: FileTarget, field_name: str, text: str) -> int:
    """Parse a UID or GID. Raises InvalidTaskError."""
    if not text:
        return 0
    # Check the length first, because int() rejects very long digit strings.
    if text.isdecimal() and len(text) <= len(str(MAX_OWNER_ID)) and int(text) <= MAX_OWNER_ID:
        return int(text)
    raise InvalidTaskError(
        f"{field_name} {text[:80]!r} of file {file.name} must be a number between 0 and {MAX_OWNER_ID}"
    )
