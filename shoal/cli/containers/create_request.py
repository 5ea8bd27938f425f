"""Build a container create request from `run` and `create` flags. File access is injected.

Most flags map to a single field, such as --memory to HostConfig.Memory; see the tables in `flags.container`.
This module handles flags that interact or that set several fields.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from shoal.client.errors import CliError
from shoal.client.flags import values
from shoal.client.flags.container import FIELD_PATHS, MAP_FIELD_PATHS
from shoal.client.flags.devices import STREAMS
from shoal.client.flags.endpoints import Attachment, is_user_defined_network
from shoal.client.flags.parser import Flags
from shoal.client.flags.port_bindings import build_port_map
from shoal.client.services.create_spec import (
    build_environment,
    build_healthcheck,
    normalize_ulimits,
    omit_empty,
)
from shoal.client.util.cwd import get_working_directory
from shoal.client.util.files import decode_file
from stack_specs.conversion import capabilities
from stack_specs.options.seccomp import inline_seccomp_profile

Request = dict[str, Any]
ReadFile = Callable[[str], bytes]


def build_create_request(
    flags: Flags, image: str, args: Sequence[str], *, read: ReadFile, env: Mapping[str, str]
) -> Request:
    """Build the create request, leaving unspecified options to the engine's defaults.

    Raises CliError for conflicting flags.
    """
    request: Request = {
        "Image": image,
        "Cmd": list(args) or None,
        **_build_stdio_config(flags),
        "HostConfig": _build_host_config(flags, read),
    }
    for flag, field_path in FIELD_PATHS.items():
        # An empty value selects the engine's default.
        if flag.name in flags and flags.value(flag.name) not in ("", []):
            _set_field(request, field_path, flags.value(flag.name))
    for flag, field_path in MAP_FIELD_PATHS.items():
        if flag.name in flags:
            _set_field(request, field_path, values.parse_key_values(flags.get_list(flag.name)))

    # Published ports are implicitly exposed, as in the Docker CLI.
    exposed = [*flags.get_list("expose"), *(port for port, _ in flags.get_list("publish"))]
    labels: list[str] = []
    # --label comes last so that it overrides --label-file.
    for path in flags.get_list("label-file"):
        labels += _parse_label_file(decode_file(path, read(path)))
    labels += flags.get_list("label")
    fields: Request = {
        "Entrypoint": [flags.text("entrypoint")] if "entrypoint" in flags else None,
        "Env": build_environment(flags.get_list("env-file"), flags.get_list("env"), read=read, env=env),
        "ExposedPorts": {port: {} for port in exposed},
        "Healthcheck": build_healthcheck(flags),
        "Labels": values.parse_key_values(labels),
        # For API versions before 1.44. Later versions read it from the endpoint.
        "MacAddress": flags.text("mac-address"),
        # A bare path is an anonymous volume.
        "Volumes": {volume: {} for volume in flags.get_list("volume") if ":" not in volume},
        "NetworkingConfig": _build_networking_config(flags),
    }
    return request | omit_empty(fields)


def get_attached_streams(flags: Flags) -> frozenset[str]:
    """Return the names of the standard streams to attach."""
    if flags.is_enabled("detach"):
        return frozenset()
    if requested := flags.get_list("attach"):
        return frozenset(requested)
    if flags.is_enabled("interactive"):
        return frozenset(STREAMS)
    return frozenset(STREAMS) - {"stdin"}


def _build_stdio_config(flags: Flags) -> Request:
    streams = get_attached_streams(flags)
    fields: Request = {f"Attach{name.capitalize()}": name in streams for name in STREAMS}
    fields["OpenStdin"] = flags.is_enabled("interactive")
    fields["StdinOnce"] = "stdin" in streams  # close the container's stdin when this client disconnects
    return fields


# -- host config ---------------------------------------------------------------------------------------------
def _build_host_config(flags: Flags, read: ReadFile) -> Request:
    """Build the HostConfig fields for resources, mounts, ports and privileges.

    CDI devices, such as `--device nvidia.com/gpu=0`, have no path and go in DeviceRequests along with GPUs.
    """
    cap_add, cap_drop = capabilities.effective_capabilities(
        flags.get_list("cap-add"), flags.get_list("cap-drop")
    )
    devices = flags.get_list("device")
    log = {"Type": flags.text("log-driver"), "Config": values.parse_key_values(flags.get_list("log-opt"))}
    tmpfs = {}
    for mount in flags.get_list("tmpfs"):
        path, _, options = mount.partition(":")
        tmpfs[path] = options
    host = {
        "Binds": [_resolve_bind(volume) for volume in flags.get_list("volume") if ":" in volume],
        "CapAdd": cap_add,
        "CapDrop": cap_drop,
        "Devices": [device for device in devices if "PathOnHost" in device],
        "DeviceRequests": [
            *flags.get_list("gpus"),
            *(device for device in devices if "PathOnHost" not in device),
        ],
        "LogConfig": omit_empty(log),
        "MemorySwap": flags.value("memory-swap"),
        # NetworkMode holds only the first network; EndpointsConfig lists them all.
        "NetworkMode": _get_networks(flags)[0].network or "default",
        "Links": flags.get_list("link"),
        "PortBindings": build_port_map(flags.get_list("publish")),
        "RestartPolicy": flags.value("restart"),
        "Tmpfs": tmpfs,
        "Ulimits": normalize_ulimits(flags.get_list("ulimit")),
    }
    if flags.text("log-driver") == "none" and "log-opt" in flags:
        raise CliError("invalid logging opts for driver none")
    if flags.is_enabled("rm") and flags.value("restart", {}).get("Name", "no") not in ("", "no"):
        raise CliError("conflicting options: cannot specify both --restart and --rm")
    # Merge the security fields last, because their empty lists are significant and must not be dropped.
    return omit_empty(host) | _build_security_config(flags.get_list("security-opt"), read)


def _resolve_bind(volume: str) -> str:
    """Make a relative bind source absolute, since the engine does not know the client's directory."""
    if not volume.startswith("."):
        return volume
    source, _, rest = volume.partition(":")
    return f"{os.path.normpath(f'{get_working_directory(os.environ)}/{source}')}:{rest}"


def _build_security_config(options: Iterable[str], read: ReadFile) -> Request:
    """Build the HostConfig fields for --security-opt.

    Seccomp profiles are local files, so their content is inlined. `systempaths=unconfined` has no API option
    and is expressed as empty MaskedPaths and ReadonlyPaths, which override the engine's defaults.
    """
    security_opts = []
    fields: Request = {}
    for option in options:
        name, _, value = option.partition("=") if "=" in option else option.partition(":")
        if (name, value) == ("systempaths", "unconfined"):
            fields = {"MaskedPaths": [], "ReadonlyPaths": []}
            continue
        try:
            security_opts.append(inline_seccomp_profile(option, read))
        except ValueError as error:
            raise CliError(str(error)) from error
    return {"SecurityOpt": security_opts, **fields} if security_opts else fields


# -- networks ------------------------------------------------------------------------------------------------
def _get_networks(flags: Flags) -> list[Attachment]:
    """Return the requested networks, falling back to the engine's default network."""
    return [*flags.get_list("network"), *flags.get_list("net")] or [Attachment("", {})]


def _build_networking_config(flags: Flags) -> Request | None:
    """Build NetworkingConfig.

    Standalone flags such as --ip apply to the first network. Raises CliError if --network sets the same
    field.
    """
    first, *others = _get_networks(flags)
    user_defined = is_user_defined_network(first.network)
    addresses = {
        "IPv4Address": flags.text("ip"),
        "IPv6Address": flags.text("ip6"),
        "LinkLocalIPs": flags.get_list("link-local-ip"),
    }
    fields = {
        "Aliases": [*flags.get_list("network-alias"), *flags.get_list("net-alias")],
        "IPAMConfig": omit_empty(addresses),
        "Links": flags.get_list("link") if user_defined else None,
        "MacAddress": flags.text("mac-address"),
    }
    endpoint = omit_empty(fields)
    if conflicts := endpoint.keys() & first.endpoint.keys():
        raise CliError(f"conflicting options: {min(conflicts)} is already set by --network {first.network}")
    # No network flags: use the engine's defaults.
    if not (user_defined or endpoint or others):
        return None
    endpoints: Request = {first.network or "default": {**first.endpoint, **endpoint}}
    for attachment in others:
        endpoints[attachment.network] = attachment.endpoint
    return {"EndpointsConfig": endpoints}


def _set_field(request: Request, field_path: str, value: object) -> None:
    """Set the field at a dotted path such as HostConfig.Memory."""
    *parents, field = field_path.split(".")
    for name in parents:
        request = request[name]
    request[field] = value


def _parse_label_file(text: str) -> list[str]:
    """Return the lines of a label file, skipping blank lines and comments."""
    lines = [line.strip() for line in text.splitlines()]
    return [line for line in lines if line and not line.startswith("#")]
