"""Normalization of service specs into their canonical stored form. Pure.

Equivalent specs must compare equal, because any difference triggers an update. Clients vary in whether they
send defaults, use deprecated fields or sort lists. Values that clients diff against their request, such as
absent update configs and short port lists, are preserved.
"""

from collections.abc import Sequence
from functools import cache
from ipaddress import AddressValueError, IPv4Address
from operator import attrgetter
from typing import Any, get_args

from msgspec.structs import fields, replace

from shoal_common.api.errors import InvalidArgument, InvalidValue
from shoal_common.api.network.publish_keys import DYNAMIC_PREFIX, format_address_key
from shoal_common.api.secret_references import FileTarget, RuntimeTarget
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    ContainerSpec,
    DNSConfig,
    Limits,
    Mount,
    Placement,
    PortConfig,
    ReplicatedMode,
    Reservations,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
)
from shoal_common.api.values import Value
from shoal_common.text.ports import PROTOCOLS, is_port


def normalize_service_spec(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with defaults filled in and networks in the task template, where newer clients put
    them.
    """
    template = spec.task_template
    if spec.networks and not template.networks:
        template = replace(template, networks=spec.networks)
    template = canonicalize_task_spec(template)
    container = template.container_spec
    if container is not None and container.mounts:
        mounts = tuple(map(_normalize_mount, container.mounts))
        template = replace(template, container_spec=replace(container, mounts=mounts))
    endpoint = spec.endpoint_spec
    if endpoint is not None and endpoint.ports:
        ports = [
            replace(
                port,
                protocol=port.protocol.lower() or "tcp",
                publish_mode=port.publish_mode.lower() or "ingress",
            )
            for port in endpoint.ports
        ]
        endpoint = replace(endpoint, ports=_normalize_port_order(ports))
    return replace(
        spec,
        task_template=template,
        # Older Docker clients read this field, so keep it unless it conflicts with the template.
        networks=spec.networks if spec.task_template.networks in ((), spec.networks) else (),
        mode=_normalize_mode(spec.mode),
        endpoint_spec=endpoint,
        update_config=_normalize_update_config(spec.update_config),
        rollback_config=_normalize_update_config(spec.rollback_config),
    )


def keep_unset_defaults(spec: ServiceSpec, stored: ServiceSpec) -> ServiceSpec:
    """Unset the defaults that the API adds to the stored spec, so that sending them back is no change.

    Stored specs have both forms, so neither can be made the canonical one.
    """
    template = spec.task_template
    policy = _keep_unset(
        template.restart_policy, stored.task_template.restart_policy, condition="any", max_attempts=0
    )
    if policy == RestartPolicy():  # would be dropped, and a scheduled service has another default
        policy = template.restart_policy
    return replace(
        spec,
        task_template=replace(template, restart_policy=policy),
        endpoint_spec=_keep_unset(spec.endpoint_spec, stored.endpoint_spec, mode="vip"),
    )


def _keep_unset[ValueT: Value](
    value: ValueT | None, stored: ValueT | None, **defaults: object
) -> ValueT | None:
    if value is None or stored is None:
        return value
    unset = {
        name: getattr(stored, name)
        for name, default in defaults.items()
        if getattr(value, name) == default and not getattr(stored, name)
    }
    return replace(value, **unset)


def _normalize_mount(mount: Mount) -> Mount:
    """As in Swarm, the type and the propagation are case-insensitive, and the default type is `bind`."""
    options = mount.bind_options
    if options is not None:
        options = replace(options, propagation=options.propagation.lower())
    return replace(mount, type=mount.type.lower() or "bind", bind_options=options)


def _normalize_mode(mode: ServiceMode) -> ServiceMode:
    if mode == ServiceMode():
        return ServiceMode(replicated=ReplicatedMode(replicas=1))
    if mode.replicated is not None and mode.replicated.replicas is None:
        return replace(mode, replicated=ReplicatedMode(replicas=1))
    job = mode.replicated_job
    if job is not None:
        concurrent = 1 if job.max_concurrent is None else job.max_concurrent
        completions = concurrent if job.total_completions is None else job.total_completions
        return replace(
            mode, replicated_job=replace(job, max_concurrent=concurrent, total_completions=completions)
        )
    return mode


def _normalize_update_config(config: UpdateConfig | None) -> UpdateConfig | None:
    if config is None:
        return None
    return replace(
        config, order=config.order or "stop-first", failure_action=config.failure_action or "pause"
    )


def _normalize_port_order(ports: Sequence[PortConfig]) -> tuple[PortConfig, ...]:
    """Sort lists of more than 12 ports, and preserve the order of shorter lists.

    Clients compare ports in order with what they sent. The Docker CLI's sort is stable only up to 12 entries.
    Beyond that, the order depends on the client and would cause spurious service updates.
    """
    if len(ports) <= 12:
        return tuple(ports)
    sort_key = attrgetter("published_port", "target_port", "protocol", "publish_mode", "name")
    return tuple(sorted(ports, key=sort_key))


# -- task template -------------------------------------------------------------------------------------------
def canonicalize_task_spec(template: TaskSpec) -> TaskSpec:
    """Map equivalent task templates to one canonical form.

    This lets a client resubmit `inspect` output without triggering an update. Docker's output includes
    defaults that the client never sent: `Isolation: default`, `Runtime: container`, file owner 0 and empty
    objects.
    """
    if template.runtime == "container":
        template = replace(template, runtime="")
    container = template.container_spec
    if container is not None:
        secrets = tuple(
            replace(secret, file=_with_default_owner(secret.file)) for secret in container.secrets
        )
        configs = tuple(
            replace(config, file=_with_default_owner(config.file)) for config in container.configs
        )
        isolation = "" if container.isolation == "default" else container.isolation
        container = replace(container, secrets=secrets, configs=configs, isolation=isolation)
        template = replace(template, container_spec=container)
    return _prune_empty_fields(template)


def _with_default_owner(file: FileTarget | None) -> FileTarget | None:
    if file is None:
        return None
    return replace(file, uid=file.uid or "0", gid=file.gid or "0")


_PRESERVED_IF_EMPTY = (Resources, Limits, Reservations, Placement, DNSConfig, RuntimeTarget, ContainerSpec)
"""Docker returns the first five as sent, and client format templates rely on them. RuntimeTarget has no
fields, so its presence is significant. An empty ContainerSpec is rejected later by validation.
"""


def _prune_empty_fields[ValueT: Value](value: ValueT) -> ValueT:
    """Recursively replace optional fields that contain only defaults with None."""
    changed: dict[str, object] = {}
    for name, is_optional in _list_nested_fields(type(value)):
        before = getattr(value, name)
        if not isinstance(before, Value):
            continue
        after: Value | None = _prune_empty_fields(before)
        if is_optional and after == type(before)() and not isinstance(before, _PRESERVED_IF_EMPTY):
            after = None
        if after is not before:
            changed[name] = after
    return replace(value, **changed) if changed else value


@cache
def _list_nested_fields(value_type: type[Value]) -> tuple[tuple[str, bool], ...]:
    """Return (name, is_optional) for each field that can hold a nested `Value`."""
    return tuple(
        (field.name, field.default is None) for field in fields(value_type) if _can_be_value(field.type)
    )


def _can_be_value(annotation: Any) -> bool:
    arguments = get_args(annotation)
    if arguments:
        return any(map(_can_be_value, arguments))
    return isinstance(annotation, type) and issubclass(annotation, Value)


# -- ports bound to a host address ---------------------------------------------------------------------------
def apply_host_addresses(spec: ServiceSpec, extensions: Extensions) -> tuple[ServiceSpec, Extensions]:
    """Copy the host addresses of published ports from the extensions into the normalized spec.

    Addresses of unpublished ports are dropped. Raises InvalidArgument if an address is invalid or is set only
    in the spec. Docker's spec has no such field, so a stock client would drop it on the next update and
    expose the port on all interfaces.
    """
    for key, address in extensions.publish_on.items():
        _check_host_address(key, address)
    endpoint = spec.endpoint_spec
    if endpoint is None:
        return spec, replace(extensions, publish_on={})
    addresses: dict[str, str] = {}
    ports = []
    for port in endpoint.ports:
        key = format_publish_key(port)
        address = extensions.publish_on.get(key, "")
        if port.host_ip not in ("", address):
            raise InvalidArgument(
                f"port {key}: HostIP {port.host_ip} is not supported in a service spec, because other "
                "clients would drop it on update. Publish "
                f"{port.host_ip}:{port.published_port}:{port.target_port} with the Shoal CLI, or set the "
                f"service label io.shoal.publish-on={key}={port.host_ip}",
                code="unsupported_field",
                field="EndpointSpec.Ports.HostIP",
            )
        if key in extensions.publish_on:
            addresses[key] = address
        ports.append(replace(port, host_ip=address))
    return replace(spec, endpoint_spec=replace(endpoint, ports=tuple(ports))), replace(
        extensions, publish_on=addresses
    )


def format_publish_key(port: PortConfig) -> str:
    """Return the port's key in `Extensions.publish_on`, such as `8080/tcp`."""
    return format_address_key(port.protocol, port.published_port, port.target_port)


def _check_host_address(key: str, address: str) -> None:
    number, _, protocol = key.removeprefix(DYNAMIC_PREFIX).partition("/")
    if not is_port(number) or protocol not in PROTOCOLS:
        raise InvalidValue(
            f"invalid port {key!r} for publish-on: expected PORT/PROTOCOL, such as 8080/tcp", "PublishOn", key
        )
    try:
        # Reject 0.0.0.0: binding to all addresses is already the default.
        is_unspecified = IPv4Address(address).is_unspecified
    except AddressValueError:
        is_unspecified = True
    if is_unspecified:
        raise InvalidValue(
            f"invalid address {address!r} for publish-on {key}: expected a host's IPv4 address",
            "PublishOn",
            address,
        )
