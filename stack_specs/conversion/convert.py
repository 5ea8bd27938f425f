"""Conversion of a parsed stack to API requests, the second stage of `stack deploy`.

Sends nothing, but reads secret and config files. Names are prefixed with the stack name (service `web` in
stack `shop` becomes `shop_web`) unless the file sets one. Bodies are plain JSON values that match those of
the Docker CLI, minus null and empty fields.

Requests are returned in send order: networks, secrets and configs, then services. Each service follows its
dependencies, so that old and new versions of two services never wait on each other.
"""

import base64
from collections.abc import Callable, Iterable, Iterator, Mapping

from msgspec.structs import replace

from shoal_common.api.network.lan import LAN_DRIVER
from shoal_common.text import images
from stack_specs import x_shoal
from stack_specs.conversion.file_data import iter_encryption_warnings, read_data
from stack_specs.conversion.requests import (
    ConfigRequest,
    FileRequest,
    NetworkRequest,
    Request,
    SecretRequest,
    ServiceRequest,
    StackRequests,
    bind_ids,
)
from stack_specs.conversion.service_body import build_service_body
from stack_specs.conversion.start_order import (
    apply_dependency_settings,
    find_awaiting_services,
    resolve_dependencies,
    sort_by_dependencies,
)
from stack_specs.errors import FieldError, StackError
from stack_specs.model import FileObject, Network, Service, Stack
from stack_specs.names import NAMESPACE_LABEL, is_user_defined, scope_name
from stack_specs.options.service_options import parse_x_shoal
from stack_specs.syntax.limits import SizeBudget
from stack_specs.syntax.yaml_scalars import Json, Timestamp, Value, as_mapping
from stack_specs.writing.render import render_stack
from stack_specs.x_shoal import RUN_KEYS, convert_memswap_limit, is_rotation_enabled, qualify_references

__all__ = [
    "ConfigRequest",
    "FileRequest",
    "NetworkRequest",
    "Request",
    "SecretRequest",
    "ServiceRequest",
    "StackRequests",
    "bind_ids",
    "build_stack_requests",
    "render_config",
]

_QUOTES_AND_SPACES = "'\" \t\r\n\v\f\x85\xa0"
_UNSUPPORTED = (
    "build",
    "cgroup_parent",
    "cgroupns_mode",
    "devices",
    "domainname",
    "external_links",
    "ipc",
    "links",
    "mac_address",
    "network_mode",
    "pid",
    "privileged",
    "restart",
    "security_opt",
    "shm_size",
    "userns_mode",
)
"""Keys that Docker ignores in a stack file, with a warning."""
_DEPRECATED = {
    "container_name": "Setting the container name is not supported.",
    "expose": (
        "Exposing ports is unnecessary - services on the same network can access each other's containers "
        "on any port."
    ),
}
"""Deprecated keys that Docker ignores, with its exact warning text."""


_Base64Reader = Callable[[tuple[str, str], FileObject], str]


def build_stack_requests(
    stack: Stack, *, name: str, read: Callable[[str], bytes], env: Mapping[str, str] = frozendict()
) -> StackRequests:
    """Return the requests that deploy `stack` under `name`. `read` and `env` supply secrets and configs."""
    # Like Docker, reject a name that consists only of quotes and whitespace.
    if not name.strip(_QUOTES_AND_SPACES):
        raise StackError(
            file=None,
            line=None,
            path=(),
            problem=f"invalid stack name: {name!r}",
            remedy="specify a non-empty name",
        )

    budget = SizeBudget()

    def read_base64(path: tuple[str, str], item: FileObject) -> str:
        return base64.b64encode(read_data(path, item, env, read, budget)).decode()

    try:
        requests = _build_requests(stack, name, read_base64)
        return replace(requests, warnings=(*requests.warnings, *iter_encryption_warnings(requests)))
    except FieldError as error:
        raise stack.locate_error(error) from error


def _build_requests(stack: Stack, name: str, read: _Base64Reader) -> StackRequests:
    """Build the requests. Raises FieldError on the first problem."""
    # Validate and build everything before any request is sent.
    _check_images(stack)
    used_networks = _networks_in_use(stack)
    services = _service_requests(stack, name)
    # As in Docker, unused secrets and configs are created, but unused networks are not.
    secrets = _deduplicate(
        _secret_request(stack, key, name, read) for key in _non_external_keys(stack.secrets)
    )
    configs = _deduplicate(
        _config_request(stack, key, name, read) for key in _non_external_keys(stack.configs)
    )
    return StackRequests(
        external_networks=tuple(sorted(_external_network_names(stack, used_networks))),
        networks=_network_requests(stack, used_networks, name),
        secrets=secrets,
        configs=configs,
        services=services,
        warnings=(
            *ignored_key_warnings(stack),
            *x_shoal.iter_unknown_key_warnings(stack.extras),
            *x_shoal.iter_unused_option_warnings(stack.extras, stack.services),
        ),
    )


def render_config(stack: Stack, *, interpolate_variables: bool = True) -> str:
    """Render the merged stack as YAML with short forms expanded, as `stack config` prints it."""
    return render_stack(stack, interpolate_variables=interpolate_variables)


# -- networks, secrets and configs ---------------------------------------------------------------------------
def _networks_in_use(stack: Stack) -> list[str]:
    """Return the keys of all networks that services use. A service without networks uses `default`."""
    used: dict[str, None] = {}
    for service in stack.services:
        used |= dict.fromkeys(service.networks or ("default",))
    return list(used)


def _is_external(stack: Stack, key: str) -> bool:
    """Return True if the network is declared as external."""
    return key in stack.networks and stack.networks[key].external.external


def _external_network_names(stack: Stack, used: list[str]) -> set[str]:
    """Return the names of the external networks that must already exist."""
    names = set()
    for key in used:
        # Predefined networks such as `host` exist on every node and need no check.
        if _is_external(stack, key) and is_user_defined(stack.networks[key].name):
            names.add(stack.networks[key].name)
    return names


def _non_external_keys(files: Mapping[str, FileObject]) -> list[str]:
    """Return the keys of the secrets or configs that the stack creates."""
    return [key for key, file in files.items() if not file.external.external]


def _stack_labels(stack_name: str, labels: Mapping[str, str]) -> dict[str, Json]:
    """Return `labels` with the stack namespace label added."""
    return {**labels, NAMESPACE_LABEL: stack_name}


def _deduplicate[RequestT: Request](requests: Iterable[RequestT]) -> tuple[RequestT, ...]:
    """Keep only the first request for each name."""
    by_name: dict[str, RequestT] = {}
    for request in requests:
        # The daemon rejects duplicate creates.
        by_name.setdefault(request.name, request)
    return tuple(by_name.values())


def _network_requests(stack: Stack, used: list[str], stack_name: str) -> tuple[NetworkRequest, ...]:
    """Return the requests for the non-external networks in use."""
    internal_keys = [key for key in used if not _is_external(stack, key)]
    return _deduplicate(
        _network_request(stack.networks.get(key, Network()), key, stack_name) for key in internal_keys
    )


def _network_request(network: Network, key: str, stack_name: str) -> NetworkRequest:
    name = network.name or scope_name(stack_name, key)
    # Docker would create the network on a single node, then reject every service that uses it.
    if network.driver in ("bridge", "ipvlan"):
        alternative = LAN_DRIVER if network.driver == "ipvlan" else "overlay"
        raise FieldError(
            ("networks", key, "driver"),
            f"The network {name} cannot be used with services. Only networks scoped to the swarm can be "
            "used, such as those created with the overlay driver",
            f"remove `driver: {network.driver}`, or use `driver: {alternative}`",
        )
    body: dict[str, Json] = {
        "Name": name,
        "Driver": network.driver or "overlay",
        "Scope": "swarm" if network.driver == LAN_DRIVER else "",
        "Internal": network.internal,
        "Attachable": network.attachable,
        "Ingress": False,
        "ConfigOnly": False,
        "Labels": _stack_labels(stack_name, network.labels),
    }
    if network.enable_ipv6:
        body["EnableIPv6"] = True
    if network.driver_opts:
        body["Options"] = dict(network.driver_opts)
    if network.ipam.driver or network.ipam.config:
        pools: list[Json] = []
        for pool in network.ipam.config:
            fields: dict[str, Json] = {
                "Subnet": pool.subnet,
                "Gateway": pool.gateway,
                "IPRange": pool.ip_range,
                "AuxiliaryAddresses": dict(pool.aux_addresses or {}),
            }
            pools.append({field: value for field, value in fields.items() if value})
        body["IPAM"] = {"Driver": network.ipam.driver, "Config": pools}
    return NetworkRequest(name=name, body=body)


def _secret_request(stack: Stack, key: str, stack_name: str, read: _Base64Reader) -> SecretRequest:
    secret = stack.secrets[key]
    name = secret.name or scope_name(stack_name, key)
    body = _file_body(secret, name, stack_name)
    if secret.driver:
        body["Driver"] = {"Name": secret.driver, "Options": dict(secret.driver_opts or {})}
    else:
        body["Data"] = read(("secrets", key), secret)
    return SecretRequest(
        name=name, body=body, rotate=is_rotation_enabled(stack.extras, "secrets", key, secret)
    )


def _config_request(stack: Stack, key: str, stack_name: str, read: _Base64Reader) -> ConfigRequest:
    config = stack.configs[key]
    name = config.name or scope_name(stack_name, key)
    body = _file_body(config, name, stack_name)
    body["Data"] = read(("configs", key), config)
    return ConfigRequest(
        name=name, body=body, rotate=is_rotation_enabled(stack.extras, "configs", key, config)
    )


def _file_body(item: FileObject, name: str, stack_name: str) -> dict[str, Json]:
    """Return the body fields common to secrets and configs."""
    body: dict[str, Json] = {"Name": name, "Labels": _stack_labels(stack_name, item.labels)}
    if item.template_driver:
        body["Templating"] = {"Name": item.template_driver}
    return body


# -- services ------------------------------------------------------------------------------------------------
def _check_images(stack: Stack) -> None:
    """Raise FieldError if a service has a missing or invalid image reference."""
    for service in stack.services:
        path = ("services", service.name, "image")
        problem = f"invalid image reference for service {service.name}"
        if not service.image:
            remedy = "add `image:`"
            if service.build.context:
                remedy = "stacks do not build images, so build and push the image, then set `image:`"
            raise FieldError(path, f"{problem}: no image specified", remedy)
        try:
            images.validate_image(service.image)
        except ValueError as error:
            raise FieldError(path, f"{problem}: {error}", "check the image reference") from error


def _service_requests(stack: Stack, stack_name: str) -> tuple[ServiceRequest, ...]:
    """Return the service requests in dependency order."""
    conditions, awaiting = resolve_dependencies(stack), find_awaiting_services(stack)
    last_file = stack.documents[-1].name
    locations: dict[str, tuple[str, int | None]] = {}
    for file in stack.documents:
        # If several files define a service, errors point to the last one.
        for key, line in file.key_lines("services").items():
            locations[key] = (file.name, line)

    service_names = {key: scope_name(stack_name, key) for key in conditions}
    secret_names = {key: secret.name or scope_name(stack_name, key) for key, secret in stack.secrets.items()}
    requests = {}
    for declared in stack.services:
        service = apply_dependency_settings(declared, is_awaited=declared.name in awaiting)
        is_job = service.deploy.mode == "replicated-job"
        extensions = _build_extensions(stack_name, service, conditions)
        parse_x_shoal(extensions, ("services", service.name, x_shoal.KEY))  # only here is the line known
        # A service merged in from a YAML anchor has no line number.
        file_name, service_line = locations.get(service.name, (last_file, None))
        names = {
            key: stack.networks.get(key, Network()).name or scope_name(stack_name, key)
            for key in service.networks or ()
        }
        requests[service.name] = ServiceRequest(
            name=scope_name(stack_name, service.name),
            body=build_service_body(stack, service, stack_name),
            stack_name=service.name,
            image=service.image,
            extensions=qualify_references(extensions, service_names, secret_names),
            file=file_name,
            line=service_line,
            lan_ips={
                names[key]: attachment.ipv4_address
                for key, attachment in (service.networks or {}).items()
                if attachment is not None and attachment.ipv4_address
            },
            lan_macs={names[key]: service.mac_address for key in _list_mac_networks(stack, service)},
            awaited_by=tuple(awaiting.get(service.name, ())) if is_job else (),
        )
    return tuple(requests[name] for name in sort_by_dependencies(conditions))


def _list_mac_networks(stack: Stack, service: Service) -> list[str]:
    """Return the keys of the networks on which the service's `mac_address` may apply."""
    networks = ((key, stack.networks.get(key, Network())) for key in service.networks or ())
    return [
        key
        for key, network in networks
        if service.mac_address and (network.driver == LAN_DRIVER or network.external.external)
    ]


def _build_extensions(
    stack_name: str, service: Service, conditions: Mapping[str, Mapping[str, str]]
) -> dict[str, Json]:
    """Return the service's `x-shoal` options, merged with the equivalent settings elsewhere in the file.

    Service and secret references use the file's names. `conditions` maps each service to its dependencies and
    their start conditions.
    """
    declared = {key: _to_json(value) for key, value in x_shoal.get_service_options(service).items()}
    declared.pop("depends_on", None)  # already included in `conditions`
    limits = service.deploy.resources.limits
    try:
        extensions = convert_memswap_limit(declared, int(limits.memory) if limits is not None else 0)
    except ValueError as error:
        raise FieldError(("services", service.name, "x-shoal", "memswap_limit"), str(error)) from error

    service_conditions = conditions[service.name]
    if service_conditions:
        extensions["depends_on"] = depends_on = {}
        for key, condition in service_conditions.items():
            # Services outside the stack are not prefixed.
            name = scope_name(stack_name, key) if key in conditions else key
            depends_on[name] = {"condition": condition}

    main, separator, shares = str(extensions.get("companion_of") or "").partition(":")
    # A main service outside the stack is already written with its full name.
    if main in conditions:
        extensions["companion_of"] = f"{scope_name(stack_name, main)}{separator}{shares}"

    addresses: dict[str, Json] = {}
    for port in service.ports:
        if port.address:
            addresses[f"{port.published}/{port.protocol}"] = port.address
    if addresses:
        # `x-shoal` takes precedence over the short form under `ports:`.
        explicit = extensions.get("publish_on")
        if isinstance(explicit, dict):
            extensions["publish_on"] = {**addresses, **explicit}
        else:
            extensions["publish_on"] = addresses

    return extensions


def _to_json(value: Value) -> Json:
    """Convert a YAML value to JSON, formatting timestamps as RFC 3339."""
    match value:
        case Timestamp():
            return value.rfc3339
        case list():
            return [_to_json(item) for item in value]
        case dict():
            return {key: _to_json(field_value) for key, field_value in value.items()}
        case _:
            return value


# -- warnings ------------------------------------------------------------------------------------------------
def ignored_key_warnings(stack: Stack) -> tuple[str, ...]:
    """Return Docker's warnings: one for all unsupported keys and one for all deprecated keys.

    Each ends with a blank line, matching Docker's output.
    """
    used = set(_service_keys(stack))
    if all(_list_mac_networks(stack, service) for service in stack.services if service.mac_address):
        used.discard("mac_address")  # the planner applies it, or warns
    warnings = []
    unsupported = [key for key in _UNSUPPORTED if key in used]
    if unsupported:
        warnings.append(f"Ignoring unsupported options: {', '.join(unsupported)}\n")
    supported_as_extension = [key for key in unsupported if key in RUN_KEYS]
    if supported_as_extension:
        pronoun = "it" if len(supported_as_extension) == 1 else "them"
        warnings.append(
            f"Shoal supports {', '.join(supported_as_extension)}: move {pronoun} under `x-shoal:`\n"
        )
    deprecated = [f"{key}: {reason}" for key, reason in _DEPRECATED.items() if key in used]
    if deprecated:
        warnings.append("Ignoring deprecated options:\n\n" + "\n\n".join(deprecated) + "\n")
    for name, volume in sorted(stack.volumes.items()):
        if volume.cluster_spec is not None:
            warnings.append(
                f"volumes.{name}.x-cluster-spec is ignored: cluster volumes (CSI) are not supported; "
                "use a volume driver"
            )
    return tuple(warnings)


def _service_keys(stack: Stack) -> Iterator[str]:
    """Yield the keys of all services, except those repeated under `x-shoal`, which do take effect."""
    for file in stack.documents:
        for service in as_mapping(file.content.get("services")).values():
            keys = as_mapping(service)
            repeated = as_mapping(keys.get("x-shoal"))
            for key in keys:
                if key not in repeated:
                    yield key
