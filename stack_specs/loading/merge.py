"""Merging of stack files, matching Docker's behavior for multiple `-c` options.

Within a service, scalars are overridden, lists are appended and mappings are merged by key. An empty override
counts as unset. `_FIELD_RULES` lists the exceptions. Networks, volumes, secrets and configs with the same
name are replaced entirely.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from stack_specs.model import (
    Deploy,
    FileReference,
    HealthCheck,
    Logging,
    Mount,
    RestartPolicy,
    Rollout,
    Service,
    ServiceNetwork,
    Stack,
)
from stack_specs.ports import Port
from stack_specs.syntax.grammar import StackStruct


def merge(base: Stack, override: Stack) -> Stack:
    """Merge `override` into `base`. The version and top-level `x-` keys come from `base`.

    base        image: web:1, ports [80:80], environment {A: 1}
    override    image: web:2, ports [81:81], environment {B: 2}
    result      image: web:2, ports [80:80, 81:81], environment {A: 1, B: 2}
    """
    return Stack(
        version=base.version,
        services=_merge_services(base.services, override.services),
        networks={**base.networks, **override.networks},
        volumes={**base.volumes, **override.volumes},
        secrets={**base.secrets, **override.secrets},
        configs={**base.configs, **override.configs},
        extras=base.extras,
        # Retained so that later errors can report their source location.
        documents=(*base.documents, *override.documents),
        warnings=(*base.warnings, *override.warnings),
    )


def _merge_services(base: Iterable[Service], override: Iterable[Service]) -> tuple[Service, ...]:
    """Merge services by name, in order of first occurrence."""
    services = {service.name: service for service in base}
    for service in override:
        existing = services.get(service.name)
        if existing is not None:
            services[service.name] = _merge_struct(existing, service)
        else:
            services[service.name] = service
    return tuple(services.values())


def _merge_struct[StructT: StackStruct](base: StructT, override: StructT) -> StructT:
    """Merge two structs of the same type, field by field."""
    merged = {}
    for name in base.__struct_fields__:
        rule = _FIELD_RULES.get((type(base), name), _merge_value)
        merged[name] = rule(getattr(base, name), getattr(override, name))
    return type(base)(**merged)


# -- field merge rules ---------------------------------------------------------------------------------------
# The rules use `Any` because they accept any type and return the same type.
def _merge_value(base: Any, override: Any) -> Any:
    """Apply the default merge rule."""
    match base, override:
        case _, None:
            return base
        case None, _:
            return override
        case StackStruct(), StackStruct():
            return _merge_struct(base, override)
        case tuple(), tuple():
            return (*base, *override)
        case Mapping(), Mapping():
            return {**base, **override}
        case _:
            # An empty string, `false` or 0 in the override counts as unset.
            return override or base


def _replace_if_set(base: Any, override: Any) -> Any:
    """Use the override unless it is None, even if it is empty or 0."""
    return override if override is not None else base


def _replace_if_not_empty(base: Any, override: Any) -> Any:
    """Replace the list with a non-empty override instead of appending."""
    return override or base


def _merge_environment(
    base: Mapping[str, str | None], override: Mapping[str, str | None]
) -> dict[str, str | None]:
    """Merge variables. An empty value does not override a non-empty one."""
    merged = dict(base)
    for name, value in override.items():
        if value or not merged.get(name):
            merged[name] = value
    return merged


def _merge_logging(base: Logging | None, override: Logging | None) -> Logging | None:
    """Merge logging options if the driver is the same.

    As in Docker, the override's options are dropped if the base has none.
    """
    if base is None or override is None:
        return override or base
    if base.driver and override.driver and base.driver != override.driver:
        return override
    driver = base.driver or override.driver
    if base.options is None:
        return Logging(driver=driver)
    return Logging(driver=driver, options={**base.options, **(override.options or {})})


def _merge_networks(
    base: Mapping[str, ServiceNetwork | None], override: Mapping[str, ServiceNetwork | None]
) -> dict[str, ServiceNetwork | None]:
    merged = dict(base)
    for name, network in override.items():
        merged[name] = _merge_network(merged.get(name), network)
    return merged


def _merge_network(base: ServiceNetwork | None, override: ServiceNetwork | None) -> ServiceNetwork | None:
    """Merge a network attachment. The override's aliases always win, even if empty."""
    if base is None or override is None:
        return override or base
    return msgspec.structs.replace(
        base,
        aliases=override.aliases,
        ipv4_address=override.ipv4_address or base.ipv4_address,
        ipv6_address=override.ipv6_address or base.ipv6_address,
    )


def _merge_extras(base: Mapping[str, Any], override: Mapping[str, Any]) -> dict[str, Any]:
    """Deep-merge `x-` extension fields."""
    merged = dict(base)
    for key, value in override.items():
        existing = merged.get(key)
        if isinstance(existing, Mapping) and isinstance(value, Mapping):
            merged[key] = _merge_extras(existing, value)
        elif isinstance(existing, list) and isinstance(value, list):
            merged[key] = [*existing, *value]
        else:
            merged[key] = value
    return merged


def _merge_by_key(
    key: Callable[[Any], Any], variant: Callable[[Any], str] = lambda _: ""
) -> Callable[[tuple[Any, ...], tuple[Any, ...]], tuple[Any, ...]]:
    """Return a rule that replaces the base's items with the override's items that have the same key.

    The result is sorted by key. As in Docker, only the last of one file's duplicates is kept, but items with
    a different `variant` are not duplicates.
    """

    def rule(base: tuple[Any, ...], override: tuple[Any, ...]) -> tuple[Any, ...]:
        if not base:
            return override
        replaced = {key(item) for item in override}
        kept = [item for item in base if key(item) not in replaced]
        unique = {(key(item), variant(item)): item for item in (*kept, *override)}
        return tuple(sorted(unique.values(), key=key))

    return rule


def _source_key(reference: FileReference) -> str:
    return reference.source


def _target_key(mount: Mount) -> str:
    return mount.target


def _file_name(reference: FileReference) -> str:
    return reference.target or reference.source


def _port_key(port: Port) -> tuple[int, str, int]:
    """Identify a port by its published number and protocol, or by its target if the managers assign it."""
    return port.published, port.protocol.lower() or "tcp", 0 if port.published else port.target


def _host_address(port: Port) -> str:
    return port.address


_FIELD_RULES: Mapping[tuple[type, str], Callable[[Any, Any], Any]] = {
    (Service, "command"): _replace_if_not_empty,
    (Service, "entrypoint"): _replace_if_not_empty,
    (Service, "environment"): _merge_environment,
    (Service, "logging"): _merge_logging,
    (Service, "networks"): _merge_networks,
    (Service, "secrets"): _merge_by_key(_source_key, _file_name),
    (Service, "configs"): _merge_by_key(_source_key, _file_name),
    (Service, "ports"): _merge_by_key(_port_key, _host_address),
    (Service, "volumes"): _merge_by_key(_target_key),
    (Service, "extras"): _merge_extras,
    (Deploy, "replicas"): _replace_if_set,
    (HealthCheck, "retries"): _replace_if_set,
    (RestartPolicy, "max_attempts"): _replace_if_set,
    (Rollout, "parallelism"): _replace_if_set,
}
"""Fields that do not use the default merge rule."""
