"""Project normalization: fills in implicit resource names, networks and service dependencies."""

from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from stack_specs.compose.model import Build, Config, Dependency, Model, Network, Secret, Service, Volume
from stack_specs.compose.mounts import clean_path

_DEFAULT_NETWORK = "default"
"""Network for services that specify none."""
_SERVICE_PREFIX = "service:"
"""Prefix of a reference to another service's container, for example in `network_mode`."""


def normalize_model(model: Model, name: str, env: Mapping[str, str]) -> Model:
    """Return the model with the project name and all implicit defaults applied."""
    services = {key: _normalize_service(service, env) for key, service in model.services.items()}
    networks = dict(model.networks)
    # As in Compose, the default network exists only if a service uses it.
    if any(_DEFAULT_NETWORK in service.networks for service in services.values()):
        networks.setdefault(_DEFAULT_NETWORK, Network())
    return replace(
        model,
        name=name,
        version="",
        services=services,
        networks=_assign_names(networks, name, Network()),
        volumes=_assign_names(model.volumes, name, Volume()),
        secrets=_assign_names(model.secrets, name, Secret()),
        configs=_assign_names(model.configs, name, Config()),
    )


def _assign_names[Named: (Network, Volume, Secret, Config)](
    resources: Mapping[str, Named | None], project: str, default_resource: Named
) -> dict[str, Named]:
    """Default each resource's name to `<project>_<key>`, or to `<key>` if the resource is external."""
    named = {}
    for key, declared in resources.items():
        # A bare key, such as `data:`, declares a resource with default options.
        value = declared or default_resource
        default = key if value.external else f"{project}_{key}"
        named[key] = replace(value, name=value.name or default)
    return named


def _normalize_service(service: Service, env: Mapping[str, str]) -> Service:
    hooks = [replace(hook, image=hook.image or service.image) for hook in service.pre_start]
    mounts = [replace(mount, target=clean_path(mount.target)) for mount in service.volumes]
    # Provider services have no container, and `network_mode` excludes `networks`.
    networks = service.networks
    if not networks and service.provider is None and not service.network_mode:
        networks = {_DEFAULT_NETWORK: None}
    return replace(
        service,
        # `if_not_present` is a legacy alias.
        pull_policy="missing" if service.pull_policy == "if_not_present" else service.pull_policy,
        build=service.build and _normalize_build(service.build, env),
        environment=resolve_variables(service.environment, env),
        depends_on=dict(_implied_dependencies(service)) | service.depends_on,
        networks=networks,
        volumes=mounts,
        pre_start=hooks,
    )


def _normalize_build(build: Build, env: Mapping[str, str]) -> Build:
    """Apply the default Dockerfile and resolve build arguments, dropping those without a value."""
    arguments = resolve_variables(build.args, env)
    return replace(
        build,
        dockerfile=build.dockerfile or ("" if build.dockerfile_inline else "Dockerfile"),
        args={name: value for name, value in arguments.items() if value is not None},
    )


def resolve_variables(variables: Mapping[str, str | None], env: Mapping[str, str]) -> dict[str, str | None]:
    """Fill in variables that have no value from `env`."""
    return {name: env.get(name) if value is None else value for name, value in variables.items()}


def resolve_assignments(entries: Iterable[str], env: Mapping[str, str]) -> dict[str, str]:
    """Parse the NAME=VALUE arguments of a flag. A bare name takes its value from `env`, or is dropped."""
    parts = (entry.partition("=") for entry in entries)
    return {name: value if equals else env[name] for name, equals, value in parts if equals or name in env}


def _implied_dependencies(service: Service) -> Iterator[tuple[str, Dependency]]:
    """Yield the dependencies implied by `volumes_from`, shared namespaces and links."""
    # Restarting a `volumes_from` source does not affect this service.
    for source in service.volumes_from:
        if not source.startswith("container:"):
            yield source.partition(":")[0], Dependency()
    # Shared namespaces and links are lost when the other container restarts.
    namespace_modes = (service.network_mode, service.ipc, service.pid or "", service.uts, service.cgroup)
    names = [
        mode.removeprefix(_SERVICE_PREFIX) for mode in namespace_modes if mode.startswith(_SERVICE_PREFIX)
    ]
    names += [link.partition(":")[0] for link in service.links]
    for name in names:
        yield name, Dependency(restart=True)
