"""Converts a Compose service to a swarm service spec and its `x-shoal` options."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from shoal_common.api.network.port_mismatch import EXPOSE_LABEL
from shoal_common.api.network.publish_keys import format_address_key
from shoal_common.api.services.replicas import ANONYMOUS_VOLUMES, CONTAINER_NAME_LABEL, NO_RESTART_LABEL
from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL
from shoal_common.template.escaping import escape_template
from stack_specs.compose.model import (
    Deploy,
    DeviceRequest,
    FileMount,
    Gpu,
    Healthcheck,
    Model,
    Port,
    Resources,
    Service,
    UpdateConfig,
)
from stack_specs.compose.ports import parse_published_port
from stack_specs.compose.swarm.resources import service_networks
from stack_specs.compose.swarm.sidecars import is_shared_namespace, sidecar_option
from stack_specs.compose.swarm.values import to_byte_count, to_nano_cpus
from stack_specs.conversion import capabilities
from stack_specs.conversion.spec_builders import (
    RESTART_CONDITIONS,
    build_file_reference,
    build_healthcheck,
    build_hosts,
    build_placement,
    build_ulimits,
    convert_restart,
    omit_empty,
    to_nanoseconds,
)
from stack_specs.errors import FieldError, KeyPath
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL
from stack_specs.syntax.yaml_scalars import Json
from stack_specs.x_shoal import convert_memswap_limit, qualify_references

_ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64", "386": "i686", "arm": "armv7l"}
"""Maps image architecture names to the names that nodes report."""


def build_service_spec(
    model: Model,
    name: str,
    service: Service,
    *,
    mounts: Sequence[Json],
    files: Sequence[Mapping[str, Json]],
) -> dict[str, Json]:
    """Build the API spec of a service.

    `files` are references to the configs and secrets created from embedded files.
    """
    deploy = service.deploy or Deploy()
    task: dict[str, Json] = {
        "ContainerSpec": _container_spec(model, service, mounts, files),
        "Resources": _convert_resources(service, deploy.resources),
        "Placement": _convert_placement(service, deploy),
        "Networks": [*service_networks(model, name, service)],
        "RestartPolicy": _restart_policy(("services", name, "restart"), service, deploy),
        "ForceUpdate": 0,
    }
    if service.logging is not None:
        task["LogDriver"] = {"Name": service.logging.driver, "Options": dict(service.logging.options)}
    # On a swarm, tools such as Traefik read service labels rather than container labels.
    labels = {
        **service.labels,
        **deploy.labels,
        NAMESPACE_LABEL: model.name,
        STACK_IMAGE_LABEL: service.image,
    }
    if service.container_name:
        labels[CONTAINER_NAME_LABEL] = service.container_name
    if anonymous := sorted(
        escape_template(m.target) for m in service.volumes if m.type == "volume" and not m.source
    ):
        labels[ANONYMOUS_VOLUMES] = json.dumps(anonymous)
    if restart_triggers := sorted(
        other for other, dependency in service.depends_on.items() if dependency.restart
    ):
        labels[RESTARTS_AFTER_LABEL] = ",".join(restart_triggers)
    mode = _service_mode(model, name, service, deploy)
    if service.expose and mode.keys() & {"Replicated", "Global"}:  # a changed label would rerun a job
        labels[EXPOSE_LABEL] = ",".join(sorted(service.expose))
    restart = service.restart if deploy.restart_policy is None else deploy.restart_policy.condition
    if restart in ("no", "none"):
        labels[NO_RESTART_LABEL] = "true"
    body: dict[str, Json] = {
        "Name": f"{model.name}_{name}",
        "Labels": {**labels},
        "TaskTemplate": task,
        "Mode": mode,
        "EndpointSpec": _endpoint_spec(service, deploy),
    }
    for field, update_config in (
        ("UpdateConfig", deploy.update_config),
        ("RollbackConfig", deploy.rollback_config),
    ):
        if update_config is not None:
            body[field] = _convert_update_config(update_config)
    return body


def is_always_pulled(service: Service) -> bool:
    """Return True if every deployment checks the registry, as it also does for a policy like `daily`."""
    return service.pull_policy not in ("", "missing", "never", "build")


# -- container spec ------------------------------------------------------------------------------------------
def _container_spec(
    model: Model, service: Service, mounts: Sequence[Json], files: Sequence[Mapping[str, Json]]
) -> dict[str, Json]:
    added, dropped = capabilities.effective_capabilities(service.cap_add, service.cap_drop)
    fields: dict[str, Json] = {
        "Image": service.image,
        "Labels": {**service.labels, NAMESPACE_LABEL: model.name},
        # In the API, Command is the entrypoint and Args is the command.
        "Command": _convert_entrypoint(service.entrypoint),
        "Args": [*(service.command or ())],
        "Hostname": escape_template(service.hostname),
        "Env": [*_convert_environment(service.environment)],
        "Dir": service.working_dir,
        "User": service.user,
        "Groups": [*service.group_add],
        "Hosts": build_hosts(service.extra_hosts, "="),
        "DNSConfig": omit_empty(
            Nameservers=[*service.dns], Search=[*service.dns_search], Options=[*service.dns_opt]
        ),
        "Healthcheck": build_healthcheck(service.healthcheck or Healthcheck()),
        "Mounts": [*mounts],
        "Secrets": [
            *_file_references(model.secrets, "Secret", "/run/secrets/", service.secrets),
            *(dict(file) for file in files if "SecretID" in file),
        ],
        "Configs": [
            *_file_references(model.configs, "Config", "/", service.configs),
            *(dict(file) for file in files if "ConfigID" in file),
        ],
        "StopSignal": service.stop_signal,
        "TTY": service.tty,
        "OpenStdin": service.stdin_open,
        "ReadOnly": service.read_only,
        "Sysctls": dict(service.sysctls),
        "CapabilityAdd": [*added],
        "CapabilityDrop": [*dropped],
        "Ulimits": _convert_ulimits(service),
        "OomScoreAdj": service.oom_score_adj,
    }
    body = omit_empty(**fields)
    # Set separately because false and 0 are meaningful here.
    if service.init is not None:
        body["Init"] = service.init
    if service.stop_grace_period is not None:
        body["StopGracePeriod"] = to_nanoseconds(service.stop_grace_period)
    return body


def _convert_entrypoint(command: list[str] | None) -> list[Json]:
    """Convert an entrypoint. An empty list clears the image's default, sent as `[""]`."""
    if command is None:
        return []
    return [*command] or [""]


def _convert_environment(variables: Mapping[str, str | None]) -> Iterator[str]:
    """Yield NAME=value for each variable, sorted so that reordering does not restart tasks.

    A variable without a value is a bare NAME, which makes the engine remove the image's value.
    """
    for name, value in sorted(variables.items()):
        yield name if value is None else f"{name}={escape_template(value)}"


def _file_references(
    objects: Mapping[str, Any], kind: str, default_dir: str, mounts: list[FileMount]
) -> Iterator[Json]:
    """Yield secret or config references. Their IDs are filled in later."""
    # Sort so that reordering the file does not replace the tasks.
    for mount in sorted(mounts, key=lambda mount: str(objects[mount.source].name)):
        target = mount.target or f"{default_dir}{mount.source}"
        # Docker resolves secret targets relative to /run/secrets, and config targets relative to the root.
        if kind == "Secret":
            target = target.removeprefix("/run/secrets/")
        mode = int(mount.mode, 8) if mount.mode else None
        yield build_file_reference(kind, objects[mount.source].name, target, mount, mode)


def _convert_ulimits(service: Service) -> list[Json]:
    # The model omits limits of 0, as Compose does.
    return build_ulimits(
        (name, limit, limit) if isinstance(limit, int) else (name, limit.get("soft", 0), limit.get("hard", 0))
        for name, limit in service.ulimits.items()
    )


# -- mode and placement --------------------------------------------------------------------------------------
def check_schedules(model: Model) -> None:
    """Raise FieldError if a service that is not a job has a schedule."""
    for name, service in model.services.items():
        options = service.extensions.get("x-shoal")
        mode = _get_mode_name(model, name, service.deploy or Deploy())
        if isinstance(options, dict) and options.get("schedule") and mode in ("replicated", "global"):
            raise FieldError(
                ("services", name, "x-shoal", "schedule"),
                "only jobs can be scheduled",
                f"set deploy.mode to {mode}-job",
            )


def _get_mode_name(model: Model, name: str, deploy: Deploy) -> str:
    return deploy.mode or ("replicated-job" if name in model.awaiting_services else "replicated")


def _service_mode(model: Model, name: str, service: Service, deploy: Deploy) -> dict[str, Json]:
    """Return the service mode.

    A service that others wait on to complete defaults to a job. As a regular service, its second run would
    count as a failed update.
    """
    replicas = service.scale if deploy.replicas is None else deploy.replicas
    mode = _get_mode_name(model, name, deploy)
    match mode:
        case "global":
            return {"Global": {}}
        case "global-job":
            return {"GlobalJob": {}}
        case "replicated-job":
            count = 1 if replicas is None else replicas
            return {"ReplicatedJob": {"MaxConcurrent": count, "TotalCompletions": count}}
        case "replicated":
            return {"Replicated": {"Replicas": 1 if replicas is None else replicas}}
        case _:
            path: KeyPath = ("services", name, "deploy", "mode")
            raise FieldError(
                path, f"unknown mode {mode}", "use replicated, global, replicated-job or global-job"
            )


def _convert_placement(service: Service, deploy: Deploy) -> dict[str, Json]:
    constraints = [*deploy.placement.constraints]
    if service.platform:
        # The architecture is the second component: linux/arm64/v8.
        _, _, variant = service.platform.partition("/")
        architecture = variant.partition("/")[0]
        constraints.append(f"node.platform.arch == {_ARCHITECTURES.get(architecture, architecture)}")
    return build_placement(deploy.placement, dict.fromkeys(constraints))


def _restart_policy(path: KeyPath, service: Service, deploy: Deploy) -> dict[str, Json]:
    """Return the restart policy. As in Compose, the default is not to restart."""
    policy = deploy.restart_policy
    if policy is not None:
        # Compose also accepts the values of `restart` here.
        condition = RESTART_CONDITIONS.get(policy.condition, policy.condition)
        body = omit_empty(Condition=condition, MaxAttempts=policy.max_attempts or 0)
        for field, duration in (("Delay", policy.delay), ("Window", policy.window)):
            if duration is not None:
                body[field] = to_nanoseconds(duration)
        return body
    policy_name = service.restart.partition(":")[0]
    # Compose ignores the retry count of any other policy.
    return omit_empty(
        **convert_restart(service.restart if policy_name == "on-failure" else policy_name, path)
    )


def _convert_update_config(update_config: UpdateConfig) -> dict[str, Json]:
    return {
        "Parallelism": 1 if update_config.parallelism is None else update_config.parallelism,
        "Delay": to_nanoseconds(update_config.delay),
        **omit_empty(Monitor=to_nanoseconds(update_config.monitor)),  # zero would turn off the monitoring
        "FailureAction": update_config.failure_action,
        "MaxFailureRatio": update_config.max_failure_ratio,
        "Order": update_config.order,
    }


def _endpoint_spec(service: Service, deploy: Deploy) -> dict[str, Json]:
    ports: list[Json] = [_convert_port(port) for port in service.ports]
    return omit_empty(Mode=deploy.endpoint_mode, Ports=ports)


def _convert_port(port: Port) -> dict[str, Json]:
    return {
        "Protocol": port.protocol,
        "TargetPort": port.target,
        "PublishedPort": parse_published_port(port.published),
        "PublishMode": port.mode,
    }


def _convert_resources(service: Service, resources: Resources) -> dict[str, Json]:
    """Return resource limits and reservations. `deploy.resources` overrides the legacy keys."""
    limits, reservations = resources.limits, resources.reservations
    # An unlimited PID count is -1 in Compose and 0 in the API.
    limit_fields = omit_empty(
        NanoCPUs=to_nano_cpus((limits and limits.cpus) or service.cpus),
        MemoryBytes=to_byte_count((limits and limits.memory) or service.mem_limit),
        Pids=max(0, (limits and limits.pids) or service.pids_limit),
    )
    reservation_fields: dict[str, Json] = {}
    if reservations is not None:
        generic: list[Json] = [
            {"DiscreteResourceSpec": {"Kind": resource.kind, "Value": resource.value}}
            for item in reservations.generic_resources
            if (resource := item.discrete_resource_spec) is not None
        ]
        reservation_fields = omit_empty(
            NanoCPUs=to_nano_cpus(reservations.cpus),
            MemoryBytes=to_byte_count(reservations.memory),
            GenericResources=generic,
        )
    return omit_empty(Limits=limit_fields, Reservations=reservation_fields)


# -- extensions to Docker's API ------------------------------------------------------------------------------
_PASSTHROUGH_KEYS: Mapping[str, str] = {
    key: key
    for key in (
        *("annotations", "cgroup", "cgroup_parent", "cpu_period", "cpu_quota", "cpu_rt_period"),
        *("cpu_rt_runtime", "cpu_shares", "cpuset", "device_cgroup_rules", "domainname", "ipc"),
        *("mem_reservation", "mem_swappiness", "oom_kill_disable", "pid", "privileged", "runtime"),
        *("security_opt", "shm_size", "storage_opt", "userns_mode", "uts"),
    )
}
"""Service keys that are copied unchanged to `x-shoal`."""


def build_extension_options(model: Model, name: str, service: Service) -> dict[str, Json]:
    """Derive a service's `x-shoal` options. Explicit `x-shoal` entries take precedence."""
    values: dict[str, Json] = {key: value for key in _PASSTHROUGH_KEYS if (value := getattr(service, key))}
    sidecar_of = sidecar_option(model, name, service)
    if sidecar_of:
        values["companion_of"] = sidecar_of
    for key in ("pid", "ipc"):
        if is_shared_namespace(str(values.get(key, ""))):
            del values[key]  # covered by `companion_of`
    if service.devices:
        values["devices"] = [
            ":".join((device.source, device.target or device.source, device.permissions or "rwm"))
            for device in service.devices
        ]
    if service.blkio_config is not None:
        values["blkio_config"] = _convert_blkio_config(service)
    if gpus := [*service.gpus, *_requested_devices(service)]:
        values["gpus"] = _format_gpu_request(("services", name, "gpus"), gpus)
    # A port bound to one host address must not be exposed on all addresses.
    if addresses := {
        format_address_key(port.protocol, parse_published_port(port.published), port.target): port.host_ip
        for port in service.ports
        if port.host_ip not in ("", "0.0.0.0", "::")
    }:
        values["publish_on"] = {**addresses}
    static_ips: dict[str, Json] = {
        model.networks[key].name: attachment.ipv4_address
        for key, attachment in service.networks.items()
        if attachment is not None and attachment.ipv4_address
    }
    if static_ips:
        values["network_ip"] = static_ips
    # Such images are rarely in a registry, so the nodes copy them from each other.
    if service.pull_policy in ("never", "build") or service.build is not None:
        values["image_from"] = "nodes"
    dependencies: dict[str, Json] = {
        f"{model.name}_{other}": {"condition": dependency.condition}
        for other, dependency in service.depends_on.items()
        if other in model.services
    }
    if dependencies:
        values["depends_on"] = dependencies
    if service.memswap_limit:
        values = _apply_swap_limit(("services", name, "memswap_limit"), service, values)
    overrides = service.extensions.get("x-shoal")
    if not isinstance(overrides, dict):
        return values
    return qualify_references({**values, **overrides}, model.service_names, model.secret_names)


def _apply_swap_limit(path: KeyPath, service: Service, values: dict[str, Json]) -> dict[str, Json]:
    """Convert `memswap_limit`, which is memory plus swap, to a swap-only limit."""
    resources = service.deploy.resources if service.deploy else Resources()
    memory = _as_dict(_convert_resources(service, resources).get("Limits", {})).get("MemoryBytes", 0)
    try:
        return convert_memswap_limit({**values, "memswap_limit": service.memswap_limit}, int(str(memory)))
    except ValueError as error:
        raise FieldError(
            path,
            "must be the total of memory and swap",
            "set `mem_limit`, and set `memswap_limit` to at least that value",
        ) from error


def _convert_blkio_config(service: Service) -> dict[str, Json]:
    """Return the block I/O limits in Compose syntax."""
    limits = service.blkio_config
    assert limits is not None
    config: dict[str, Json] = {"weight": limits.weight} if limits.weight else {}
    for key in ("device_read_bps", "device_read_iops", "device_write_bps", "device_write_iops"):
        if devices := getattr(limits, key):
            config[key] = [{"path": device.path, "rate": device.rate} for device in devices]
    if limits.weight_device:
        config["weight_device"] = [
            {"path": device.path, "weight": device.weight} for device in limits.weight_device
        ]
    return config


def _requested_devices(service: Service) -> list[DeviceRequest]:
    reservations = service.deploy.resources.reservations if service.deploy else None
    return [] if reservations is None else reservations.devices


def _format_gpu_request(path: KeyPath, requests: list[Gpu]) -> str:
    """Format a single GPU request in `docker run --gpus` syntax."""
    if len(requests) > 1:
        raise FieldError(
            path, "multiple GPU requests are not supported", "combine them into a single request"
        )
    request = requests[0]
    fields = {
        "count": "all" if request.count == -1 else str(request.count or ""),
        "device": ",".join(request.device_ids),
        "driver": request.driver,
        "capabilities": ",".join(request.capabilities),
        "options": ",".join(f"{name}={value}" for name, value in request.options.items()),
    }
    return ",".join(f"{name}={value}" for name, value in fields.items() if value) or "all"


# -- helpers -------------------------------------------------------------------------------------------------
def _as_dict(value: Json) -> dict[str, Json]:
    assert isinstance(value, dict)
    return value
