"""Selects a project's services by profile and by name, along with their dependencies and resources."""

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from stack_specs.compose.model import Model, Service
from stack_specs.errors import FieldError


def select_by_profiles(services: Mapping[str, Service], profiles: Sequence[str]) -> dict[str, Service]:
    """Return the enabled services. Those without profiles are always enabled; `*` activates all profiles."""
    return {
        name: service
        for name, service in services.items()
        if not service.profiles or "*" in profiles or set(service.profiles) & set(profiles)
    }


def select_by_names(services: Mapping[str, Service], names: Sequence[str]) -> dict[str, Service]:
    """Return the named services and their dependencies, or all if `names` is empty. Raises FieldError."""
    if not names:
        return dict(services)
    selected: set[str] = set()
    remaining = list(names)
    while remaining:
        name = remaining.pop()
        if name not in services:
            available = ", ".join(services) or "none"
            raise FieldError(("services",), f"service {name!r} not found", f"available services: {available}")
        if name not in selected:
            selected.add(name)
            # An optional dependency may be disabled.
            remaining += filter(services.__contains__, services[name].depends_on)
    return _filter_keys(services, selected)


def build_dependencies(service: Service) -> list[str]:
    """Return the services whose images are `additional_contexts` of this service's build."""
    contexts = service.build.additional_contexts.values() if service.build else ()
    return [context.removeprefix("service:") for context in contexts if context.startswith("service:")]


def prune_unused_resources(model: Model, disabled: Mapping[str, Service]) -> Model:
    """Drop the networks, volumes and other top-level resources that no service uses.

    A `disabled` service is still built if another build needs its image, so its build secrets are retained.
    """
    networks: set[str] = set()
    volumes: set[str] = set()
    configs: set[str] = set()
    secrets: set[str] = set()
    models: set[str] = set()
    for service in model.services.values():
        networks.update(service.networks)
        models.update(service.models)
        configs.update(config.source for config in service.configs)
        secrets.update(secret.source for secret in service.secrets)
        # Other mount sources are paths or images, which could collide with a volume name.
        volumes.update(mount.source for mount in service.volumes if mount.type == "volume")
    to_build, unvisited = list(model.services.values()), dict(disabled)
    for service in to_build:  # grows during iteration
        to_build += [unvisited.pop(name) for name in build_dependencies(service) if name in unvisited]
        if service.build is not None:
            secrets.update(secret.source for secret in service.build.secrets)
    return replace(
        model,
        networks=_filter_keys(model.networks, networks),
        volumes=_filter_keys(model.volumes, volumes),
        configs=_filter_keys(model.configs, configs),
        secrets=_filter_keys(model.secrets, secrets),
        models=_filter_keys(model.models, models),
    )


def _filter_keys[T](objects: Mapping[str, T], names: set[str]) -> dict[str, T]:
    """Return the entries whose key is in `names`, preserving file order."""
    return {name: value for name, value in objects.items() if name in names}
