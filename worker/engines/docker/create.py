"""Builds the `POST /containers/create` request body from a container plan.

If the spec uses a field that the engine's API version lacks, the field is either translated to an older
equivalent or rejected with the required version. It is never dropped silently.
docs/design/task-execution.md lists these fields.
"""

import base64
import binascii
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from shoal_common.api.services.extensions import Device
from shoal_common.api.services.start_on_attach import START_ON_ATTACH
from shoal_common.api.specs import (
    ContainerSpec,
    HealthConfig,
    Mount,
    PortConfig,
    Privileges,
    Resources,
    SecurityProfile,
    TmpfsOptions,
)
from shoal_common.api.storage.volume_options import PRUNE_GUARD_OPTIONS, is_local_volume
from shoal_common.api.values import Value
from worker.engines.docker.run_options import build_host_config_overrides
from worker.engines.docker.versions import PODMAN_UNSUPPORTED, EngineVersions, PodmanRelease, Unsupported
from worker.interfaces import CONTAINER_MODE_PREFIX, ContainerPlan, EngineNetwork

Json = dict[str, Any]

_BUILTIN_NETWORKS = frozenset({"host", "none", "bridge", "default"})


def build_create_body(plan: ContainerPlan, engine: EngineVersions, *, selinux_enabled: bool = False) -> Json:
    """Build the container create request.

    Networks that this API version cannot attach at creation are returned by `networks_to_connect_later`.
    `selinux_enabled` comes from `EngineInfo`.
    """
    spec = plan.spec
    body: Json = {
        "Image": spec.image,
        "Hostname": plan.hostname,
        "Domainname": plan.run.domainname if plan.run is not None else "",
        "Labels": dict(plan.labels),
        "Env": list(spec.env),
        "WorkingDir": spec.dir,
        "User": spec.user,
        "Tty": spec.tty,
        "OpenStdin": spec.open_stdin or START_ON_ATTACH in spec.labels,
        "StdinOnce": START_ON_ATTACH in spec.labels,
        "StopSignal": spec.stop_signal,
        "StopTimeout": spec.stop_timeout,
        "Entrypoint": list(spec.command) or None,
        "Cmd": list(spec.args) or None,
        "ExposedPorts": {_port_key(port): {} for port in plan.host_ports},
        "HostConfig": _build_host_config(plan, engine, selinux_enabled=selinux_enabled),
        "NetworkingConfig": {"EndpointsConfig": build_endpoints_config(plan, engine)},
    }
    if spec.healthcheck is not None:
        body["Healthcheck"] = _build_healthcheck(spec.healthcheck, engine)
    first_network = plan.sandbox.networks[:1]
    # Before API 1.44, the MAC address is set per container instead of per endpoint.
    if first_network and first_network[0].mac and not _supports_multiple_networks(engine):
        body["MacAddress"] = first_network[0].mac
    # Omit empty fields so that the image's defaults apply.
    return {key: value for key, value in body.items() if value not in (None, "", [], {})}


def _to_json(value: Value) -> Json:
    """Encode a spec struct whose field names match the API's, omitting default values."""
    fields: Json = msgspec.json.decode(msgspec.json.encode(value))
    return fields


def networks_to_connect_later(plan: ContainerPlan, engine: EngineVersions) -> Sequence[EngineNetwork]:
    """Return the networks to connect after creation. Before API 1.44, create accepts only one."""
    return () if _supports_multiple_networks(engine) else plan.sandbox.networks[1:]


def _supports_multiple_networks(engine: EngineVersions) -> bool:
    """Return True if create accepts multiple networks, each with a MAC address."""
    return engine.supports((1, 44), min_podman_version=(4, 0))


def build_endpoint_settings(
    network: EngineNetwork, engine: EngineVersions, *, default_route: bool = False
) -> Json:
    """Return the `EndpointSettings` of one network."""
    settings: Json = {}
    if network.address:
        settings["IPAMConfig"] = {"IPv4Address": network.address}
        if network.ipv6:
            settings["IPAMConfig"]["IPv6Address"] = network.ipv6
    if network.aliases:
        settings["Aliases"] = list(network.aliases)
    if network.mac:
        settings["MacAddress"] = network.mac
    # Without a priority, the engine picks the default gateway by network name.
    if default_route and engine.supports((1, 48)):
        settings["GwPriority"] = 1000
    return settings


def build_endpoints_config(plan: ContainerPlan, engine: EngineVersions) -> Json:
    """Return the `EndpointsConfig` for the networks that this API version can attach at creation."""
    networks = plan.sandbox.networks
    if not _supports_multiple_networks(engine):
        networks = networks[:1]
    settings: Json = {}
    for network in networks:
        if network.name.startswith(CONTAINER_MODE_PREFIX):
            continue
        # Built-in networks accept no endpoint settings except a MAC address.
        if network.name not in _BUILTIN_NETWORKS or network.mac:
            is_first = not settings
            settings[network.name] = build_endpoint_settings(network, engine, default_route=is_first)
    return settings


# -- HostConfig ----------------------------------------------------------------------------------------------
def _build_host_config(plan: ContainerPlan, engine: EngineVersions, *, selinux_enabled: bool) -> Json:
    """Return the `HostConfig`, omitting empty fields."""
    spec = plan.spec
    mounts, binds = _build_mounts(plan, engine, selinux_enabled=selinux_enabled)
    legacy_tmpfs = [mount for mount in spec.mounts if _needs_legacy_tmpfs(mount, engine)]
    host_config: Json = {
        # The managers replace exited tasks, so the engine must not restart them.
        "RestartPolicy": {"Name": "no"},
        "NetworkMode": plan.sandbox.networks[0].name if plan.sandbox.networks else "default",
        "PortBindings": _build_port_bindings(plan.host_ports),
        "Mounts": mounts,
        "Binds": binds,
        "Tmpfs": {mount.target: _format_tmpfs_options(mount) for mount in legacy_tmpfs},
        "GroupAdd": list(spec.groups),
        "ReadonlyRootfs": spec.read_only,
        "CapAdd": list(spec.capability_add),
        "CapDrop": list(spec.capability_drop),
        "Sysctls": dict(spec.sysctls),
        "Ulimits": [_to_json(limit) for limit in spec.ulimits],
        "OomScoreAdj": spec.oom_score_adj,
        "ExtraHosts": list(convert_extra_hosts(spec.hosts)),
        "SecurityOpt": build_security_options(spec.privileges),
        "Isolation": _validate_isolation(spec),
        "Init": spec.init,
        "Devices": [_device_to_json(device) for device in plan.devices],
        "DeviceRequests": _build_device_requests(plan, engine),
        **_build_dns_settings(spec),
        **_build_resource_limits(plan.resources),
    }
    if plan.log_driver is not None:
        host_config["LogConfig"] = {"Type": plan.log_driver.name, "Config": dict(plan.log_driver.options)}
    # Keep False, because `"Init": false` overrides the engine's default.
    host_config = {
        key: value
        for key, value in host_config.items()
        if value not in (None, "", [], {}, 0) or value is False
    }
    if plan.run is not None:
        host_config |= build_host_config_overrides(plan.run, host_config, engine)
    return host_config


def _device_to_json(device: Device) -> Json:
    return {
        "PathOnHost": device.path_on_host,
        "PathInContainer": device.path_in_container or device.path_on_host,
        "CgroupPermissions": device.cgroup_permissions or "rwm",
    }


def _build_device_requests(plan: ContainerPlan, engine: EngineVersions) -> list[Json]:
    """Return the GPU and CDI device requests. Raises Unsupported if the engine lacks support."""
    for request in plan.device_requests:
        option, min_podman = "--gpus", PODMAN_UNSUPPORTED
        if request.driver == "cdi":
            min_podman = (5, 4)
            if request.device_ids:
                option = f"device {request.device_ids[0]}"
        if not engine.supports((1, 40), min_podman_version=min_podman):
            raise Unsupported(engine.describe_unsupported(option, (1, 40), min_podman_version=min_podman))
    return [_to_json(request) for request in plan.device_requests]


def _build_dns_settings(spec: ContainerSpec) -> Json:
    dns = spec.dns_config
    if dns is None:
        return {}
    return {"Dns": list(dns.nameservers), "DnsSearch": list(dns.search), "DnsOptions": list(dns.options)}


def _build_resource_limits(resources: Resources | None) -> Json:
    """Return the resource limits.

    Reservations are only used for scheduling, because the engine would apply different semantics to them.
    """
    if resources is None or resources.limits is None:
        return {}
    limits = resources.limits
    return {"NanoCpus": limits.nano_cpus, "Memory": limits.memory_bytes, "PidsLimit": limits.pids}


def convert_extra_hosts(hosts: Sequence[str]) -> Iterator[str]:
    """Convert Swarm's hosts entries (`IP name alias...`) to `ExtraHosts` entries (`name:IP`)."""
    for line in hosts:
        address, *names = line.split() or [""]
        if not names:
            raise Unsupported(f"invalid hosts entry {line!r}: expected an address and a hostname")
        for name in names:
            yield f"{name}:{address}"


def _validate_isolation(spec: ContainerSpec) -> str:
    """Return the isolation mode. Raises Unsupported for Windows-only modes."""
    if spec.isolation in ("", "default"):
        return spec.isolation
    raise Unsupported(
        f"isolation {spec.isolation!r} is only supported for Windows containers. Omit it or use default",
        code="windows_only",
        field="Isolation",
    )


def _port_key(port: PortConfig) -> str:
    """Format a port as an API key, such as `80/tcp`."""
    return f"{port.target_port}/{port.protocol or 'tcp'}"


def _build_port_bindings(ports: Sequence[PortConfig]) -> Json:
    """Return `PortBindings`. An empty host port lets the engine choose one."""
    bindings: dict[str, list[Json]] = {}
    for port in ports:
        published = str(port.published_port) if port.published_port else ""
        bindings.setdefault(_port_key(port), []).append({"HostIp": port.host_ip, "HostPort": published})
    return dict(bindings)


def _build_healthcheck(check: HealthConfig, engine: EngineVersions) -> Json:
    """Return the `Healthcheck`, omitting fields that this API version lacks."""
    config = _to_json(check)
    if not engine.supports((1, 44)):
        config.pop("StartInterval", None)  # older engines use `interval` during the start period
    return config


def build_security_options(privileges: Privileges | None) -> list[str]:
    """Convert a task's privileges to `--security-opt` values."""
    if privileges is None:
        return []
    if privileges.credential_spec is not None:
        raise Unsupported(
            "credential specs are only supported for Windows containers. Remove the credential spec",
            code="windows_only",
            field="CredentialSpec",
        )
    options = ["no-new-privileges"] if privileges.no_new_privileges else []
    context = privileges.selinux_context
    if context is not None and context.disable:
        options.append("label=disable")
    elif context is not None:
        parts = {"user": context.user, "role": context.role, "type": context.type, "level": context.level}
        options += [f"label={name}:{value}" for name, value in parts.items() if value]
    return options + _seccomp_options(privileges.seccomp) + _apparmor_options(privileges.app_armor)


def _seccomp_options(profile: SecurityProfile | None) -> list[str]:
    match profile.mode if profile else "":
        case "" | "default":
            return []
        case "unconfined":
            return ["seccomp=unconfined"]
        case "custom" if profile:
            return [f"seccomp={_decode_seccomp_profile(profile.profile)}"]
        case other:
            raise Unsupported(
                f"unknown seccomp mode {other!r}: expected default, unconfined or custom",
                code="invalid_value",
                field="Seccomp.Mode",
                value=other,
            )


def _decode_seccomp_profile(profile: str) -> str:
    """Return the profile's JSON text. The API transports it base64-encoded."""
    if profile.lstrip().startswith("{"):
        return profile
    try:
        return base64.b64decode(profile, validate=True).decode()
    except (binascii.Error, UnicodeDecodeError) as error:
        raise Unsupported(
            f"invalid custom seccomp profile: expected JSON or base64-encoded JSON: {error}",
            code="invalid_seccomp_profile",
        ) from error


def _apparmor_options(profile: SecurityProfile | None) -> list[str]:
    match profile.mode if profile else "":
        case "" | "default":
            return []
        case "disabled":
            return ["apparmor=unconfined"]
        case other:
            raise Unsupported(
                f"unknown AppArmor mode {other!r}: expected default or disabled",
                code="invalid_value",
                field="AppArmor.Mode",
                value=other,
            )


# -- mounts --------------------------------------------------------------------------------------------------
def _build_mounts(
    plan: ContainerPlan, engine: EngineVersions, *, selinux_enabled: bool
) -> tuple[list[Json], list[str]]:
    """Return (Mounts, Binds).

    `Binds` covers what `Mounts` cannot express: SELinux labels and, on older API versions, creating the
    source.

    dockerd gives the files that it generates for a container a private SELinux label. `Z` does the same for
    Shoal's files. Sidecars use the shared label `z`, so that they can read the main task's resolv.conf.
    """
    is_sidecar = any(network.name.startswith(CONTAINER_MODE_PREFIX) for network in plan.sandbox.networks)
    mounts: list[Json] = []
    binds: list[str] = []
    sandbox_binds = [(source, target, True) for source, target in plan.sandbox.binds]
    for source, target, read_only in (*sandbox_binds, *plan.files):
        # `Binds` entries are colon-separated.
        if selinux_enabled and ":" not in source + target:
            label = "z" if is_sidecar and (source, target, True) in sandbox_binds else "Z"
            binds.append(f"{source}:{target}:{'ro,' if read_only else ''}{label}")
        else:
            mounts.append({"Type": "bind", "Source": source, "Target": target, "ReadOnly": read_only})
    for mount in plan.spec.mounts:
        if _creates_source(mount) and not engine.supports((1, 42)):
            binds.append(_format_legacy_bind(mount))
        elif not _needs_legacy_tmpfs(mount, engine):
            mounts.append(_mount_to_json(mount, engine))
    return mounts, binds


def _creates_source(mount: Mount) -> bool:
    """Return True for a bind mount that creates its source directory if it is missing."""
    return mount.type == "bind" and mount.bind_options is not None and mount.bind_options.create_mountpoint


def _format_legacy_bind(mount: Mount) -> str:
    """Format a mount as a `Binds` entry, which always creates a missing source directory."""
    options = mount.bind_options
    if options is not None and options.non_recursive:
        raise Unsupported(
            f"mount {mount.target}: combining create_mountpoint with non-recursive requires engine API 1.42"
        )
    modes = []
    if mount.read_only:
        modes.append("ro")
    if options is not None and options.propagation:
        modes.append(options.propagation)
    bind = f"{mount.source}:{mount.target}"
    return f"{bind}:{','.join(modes)}" if modes else bind


def _needs_legacy_tmpfs(mount: Mount, engine: EngineVersions) -> bool:
    """Return True if a tmpfs has options such as `exec` or `uid`, which `Mounts` lacks before API 1.46."""
    options = mount.tmpfs_options
    has_extra_options = mount.type == "tmpfs" and not mount.source and options is not None and options.options
    return bool(has_extra_options) and not engine.supports((1, 46))


def _format_tmpfs_options(mount: Mount) -> str:
    """Format the options in `docker run --tmpfs` syntax."""
    options = mount.tmpfs_options or TmpfsOptions()
    parts = []
    if mount.read_only:
        parts.append("ro")
    if options.size_bytes:
        parts.append(f"size={options.size_bytes}")
    if options.mode:
        parts.append(f"mode={options.mode:o}")
    parts += map("=".join, options.options)
    return ",".join(parts)


def _mount_to_json(mount: Mount, engine: EngineVersions) -> Json:
    common: Json = {
        "Type": mount.type or "volume",
        "Source": mount.source,
        "Target": mount.target,
        "ReadOnly": mount.read_only,
    }
    if mount.consistency:
        common["Consistency"] = mount.consistency
    match common["Type"]:
        case "bind":
            return common | _bind_options(mount, engine)
        case "volume":
            return common | _volume_options(mount, engine)
        case "tmpfs":
            return common | _tmpfs_options(mount)
        case "image":
            return common | _image_options(mount, engine)
        case other:
            raise Unsupported(
                f"mount {mount.target}: type {other!r} is not supported on Linux. Use bind, volume, tmpfs "
                "or image",
                code="invalid_value",
                field="Mounts.Type",
                value=other,
            )


def _bind_options(mount: Mount, engine: EngineVersions) -> Json:
    """Return `BindOptions`, omitting fields that this API version lacks."""
    options = mount.bind_options
    if options is None:
        return {}
    if options.read_only_force_recursive:
        _require_version(engine, (1, 44), mount, "bind-recursive=readonly")
    fields = _to_json(options)
    if not engine.supports((1, 42)):
        fields.pop("CreateMountpoint", None)
    if not engine.supports((1, 44)):  # read-only is never recursive in these versions
        fields.pop("ReadOnlyNonRecursive", None)
    return {"BindOptions": fields}


_SUBPATH_API_VERSION, _SUBPATH_PODMAN = (1, 45), (6, 0)


def _volume_options(mount: Mount, engine: EngineVersions) -> Json:
    options = mount.volume_options
    if options is not None and options.subpath:
        _require_version(
            engine, _SUBPATH_API_VERSION, mount, "volume subpath", min_podman_version=_SUBPATH_PODMAN
        )
    fields = {} if options is None else _to_json(options)
    if is_local_volume(mount) and (guard := get_prune_guard(engine)):
        # Naming the driver would conflict with an existing volume of a plugin.
        fields["DriverConfig"] = {**fields.get("DriverConfig", {}), "Options": guard}
    return {} if options is None and not fields else {"VolumeOptions": fields}


def supports_subpaths(engine: EngineVersions) -> bool:
    return engine.supports(_SUBPATH_API_VERSION, min_podman_version=_SUBPATH_PODMAN)


def get_prune_guard(engine: EngineVersions) -> dict[str, str]:
    """Return the driver options for a new named volume. No option makes Podman's prune spare one."""
    return {} if engine.is_podman else dict(PRUNE_GUARD_OPTIONS)


def _tmpfs_options(mount: Mount) -> Json:
    options = mount.tmpfs_options
    if mount.source:
        raise Unsupported(
            f"mount {mount.target}: tmpfs mounts cannot have a source. Remove {mount.source!r}",
            code="conflicting_fields",
            fields=["Mounts.Type", "Mounts.Source"],
        )
    return {} if options is None else {"TmpfsOptions": _to_json(options)}


def _image_options(mount: Mount, engine: EngineVersions) -> Json:
    """Return `ImageOptions`. Raises Unsupported on older engines."""
    _require_version(engine, (1, 48), mount, "mount type image")
    if mount.image_options is None:
        return {}
    return {"ImageOptions": _to_json(mount.image_options)}


def _require_version(
    engine: EngineVersions,
    min_version: tuple[int, int],
    mount: Mount,
    feature: str,
    *,
    min_podman_version: PodmanRelease = PODMAN_UNSUPPORTED,
) -> None:
    """Raise Unsupported, naming the required version, if the engine is older than `min_version`."""
    if not engine.supports(min_version, min_podman_version=min_podman_version):
        raise Unsupported(
            f"mount {mount.target}: "
            f"{engine.describe_unsupported(feature, min_version, min_podman_version=min_podman_version)}"
        )


# -- ports ---------------------------------------------------------------------------------------------------
def parse_published_ports(network_settings: Mapping[str, object]) -> Iterator[PortConfig]:
    """Yield the published host ports in `NetworkSettings.Ports`, skipping IPv6 duplicates."""
    ports = network_settings.get("Ports")
    if not isinstance(ports, Mapping):
        return
    seen = set()
    for key, bindings in sorted(ports.items()):
        target, _, protocol = str(key).partition("/")
        for binding in bindings or ():
            published = int(binding.get("HostPort") or 0)
            if published and (key, published) not in seen:
                seen.add((key, published))
                yield PortConfig(
                    protocol=protocol, target_port=int(target), published_port=published, publish_mode="host"
                )
