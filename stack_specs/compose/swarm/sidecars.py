"""Sidecars: services that share another service's namespaces, such as `network_mode: service:vpn`.

On a swarm, a sidecar's tasks are co-located with those of its main service. The `pid` and `ipc` namespaces
are shared in the same way.
"""

from collections.abc import Collection, Mapping

from msgspec.structs import replace

from stack_specs.compose.model import Model, Service
from stack_specs.compose.swarm.values import to_byte_count
from stack_specs.errors import FieldError, KeyPath

_NAMESPACES: Mapping[str, str] = {"network_mode": "network", "pid": "pid", "ipc": "ipc"}
"""Maps the keys that can reference another container to their namespace names in `companion_of`."""


def is_shared_namespace(mode: str) -> bool:
    """Return True if a namespace mode references another service or container."""
    return mode.startswith(("service:", "container:"))


def sidecar_option(model: Model, name: str, service: Service) -> str:
    """Return a service's `companion_of` option, or an empty string if it is not a sidecar."""
    namespaces: dict[str, str] = {}
    main = ""
    for key, namespace in _NAMESPACES.items():
        mode = getattr(service, key) or ""
        if not is_shared_namespace(mode):
            continue
        path: KeyPath = ("services", name, key)
        target = _require_service(model, path, mode)
        if main and target != main:
            raise FieldError(
                path,
                f"{name} cannot be a sidecar of both {main} and {target}",
                "use the same service for all shared namespaces",
            )
        main = target
        namespaces[namespace] = target
    if not main:
        return ""
    service_name = f"{model.name}_{main}"
    # Sidecars share only the network namespace by default, so the suffix can be omitted.
    return service_name if [*namespaces] == ["network"] else f"{service_name}:{','.join(namespaces)}"


def find_main_service(model: Model, name: str) -> str:
    """Return the service at the end of a sidecar's chain of references, or "" if it is not a sidecar."""
    main = _follow(model, name, _NAMESPACES)
    return "" if main == name else main


def _follow(model: Model, name: str, keys: Collection[str]) -> str:
    """Follow the references in `keys` to the service that has none. A cycle ends the search."""
    seen = set()
    while name not in seen:
        seen.add(name)
        modes = filter(is_shared_namespace, (getattr(model.services[name], key) or "" for key in keys))
        name = _find_service(model, next(modes, "")) or name
    return name


def flatten_sidecars(model: Model) -> Model:
    """Make sidecars of sidecars refer to the main service, which owns all shared namespaces on a swarm.

    A sidecar's own IPC namespace moves to the main service. Raises FieldError for any other namespace,
    because that would change the sidecar's network or its first process.
    """
    services = dict(model.services)
    for name in model.services:
        main = find_main_service(model, name)
        for key in _NAMESPACES:
            owner = _follow(model, name, (key,))
            if owner == name or (find_main_service(model, owner) or owner) != main:
                continue
            if owner != main:
                if key != "ipc" or services[main].ipc in ("host", "none"):
                    raise FieldError(
                        ("services", name, key),
                        f"{owner} is a sidecar of {main}, so it cannot share a namespace of its own",
                        f"set `{key}: service:{main}` for both {owner} and {name}",
                    )
                shm_size = max(services[main].shm_size, services[owner].shm_size, key=to_byte_count)
                services[main] = replace(services[main], ipc="shareable", shm_size=shm_size)
                services[owner] = replace(services[owner], ipc=f"service:{main}")
            services[name] = replace(services[name], **{key: f"service:{main}"})
    return replace(model, services=services)


def _require_service(model: Model, path: KeyPath, mode: str) -> str:
    """Return the key of the service that `mode` references. Raises FieldError if there is none."""
    if service := _find_service(model, mode):
        return service
    kind, _, target = mode.partition(":")
    raise FieldError(
        path,
        f"{kind} {target} not found in this project",
        "use `service:NAME` with a service from this project",
    )


def _find_service(model: Model, mode: str) -> str:
    """Return the key of the service that `mode` references, or an empty string if there is none."""
    kind, _, target = mode.partition(":")
    if kind == "service" and target in model.services:
        return target
    return model.keys_by_container_name.get(target, "") if kind == "container" else ""
