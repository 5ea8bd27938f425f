"""Checks and translations for the `engine_compat` rule table. No I/O.

A check returns a description of the unsupported feature that the request uses, for the error message, or
None. A translation returns the request in a form that the engine understands.
"""

from collections.abc import Callable
from dataclasses import replace

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import Json
from node_agent.docker_api.passthrough.engine_request import EngineRequest
from shoal_common.api.errors import ConflictingFields, InvalidArgument, InvalidValue


# -- features that older engines lack ------------------------------------------------------------------------
def detect_parameter(name: str) -> Callable[[EngineRequest], str | None]:
    """Return a check for a query parameter."""
    return lambda request: f"the {name} parameter" if request.query.get(name) else None


def detect_mount_option(options_key: str, option: str) -> Callable[[EngineRequest], str | None]:
    """Return a check for a mount option."""

    def detect(request: EngineRequest) -> str | None:
        for mount in request.mounts:
            if (mount.get(options_key) or {}).get(option):
                return f"{options_key}.{option} for the mount at {mount.get('Target')}"
        return None

    return detect


def detect_endpoint_field(field: str) -> Callable[[EngineRequest], str | None]:
    """Return a check for an endpoint settings field."""

    def detect(request: EngineRequest) -> str | None:
        for network, settings in request.endpoints.items():
            if settings.get(field):
                return f"{field} for network {network}"
        return None

    return detect


def detect_driver_option(option: str) -> Callable[[EngineRequest], str | None]:
    """Return a check for an endpoint driver option."""

    def detect(request: EngineRequest) -> str | None:
        for network, settings in request.endpoints.items():
            if option in (settings.get("DriverOpts") or {}):
                return f"the endpoint option {option} for network {network}"
        return None

    return detect


def detect_annotations(request: EngineRequest) -> str | None:
    if request.host_config.get("Annotations"):
        return "HostConfig.Annotations"
    return None


def detect_start_interval(request: EngineRequest) -> str | None:
    healthcheck = request.json.get("Healthcheck") or {}
    if healthcheck.get("StartInterval"):
        return "the health check option StartInterval"
    return None


def detect_image_mount(request: EngineRequest) -> str | None:
    for mount in request.mounts:
        if mount.get("Type") == "image":
            return f"the image mount at {mount.get('Target')}"
    return None


def detect_disabled_ipv4(request: EngineRequest) -> str | None:
    if request.json.get("EnableIPv4") is False:
        return "a network without IPv4 (EnableIPv4=false)"
    return None


def detect_import_architecture(request: EngineRequest) -> str | None:
    """Detect an import that specifies an architecture. Older engines would use the host's instead."""
    platform = request.query.get("platform")
    if not request.query.get("fromSrc") or "/" not in platform:
        return None
    return f"setting the architecture of an imported image (platform={platform})"


# -- translations for older engines --------------------------------------------------------------------------
def drop_kernel_memory(request: EngineRequest) -> EngineRequest:
    """Remove `KernelMemory`, which newer engines ignore but older ones would apply."""
    if "KernelMemory" in request.json:  # container update request
        request = replace(request, body=_without_key(request.json, "KernelMemory"))
    if "KernelMemory" in request.host_config:
        request = request.with_fields(HostConfig=_without_key(request.host_config, "KernelMemory"))
    return request


def _without_key(fields: Json, name: str) -> Json:
    return {key: value for key, value in fields.items() if key != name}


def set_check_duplicate(request: EngineRequest) -> EngineRequest:
    """Request a unique network name, which older engines enforce only with `CheckDuplicate`."""
    return request.with_fields(CheckDuplicate=True)


def rename_reserved_space(request: EngineRequest) -> EngineRequest:
    """Rename the `reserved-space` parameter to its old name, `keep-storage`."""
    reserved = request.query.get("reserved-space")
    if not reserved:
        return request
    return request.with_query(reserved_space=None, keep_storage=reserved)


def convert_create_mountpoint(request: EngineRequest) -> EngineRequest:
    """Convert `CreateMountpoint` mounts to `Binds`, which always create a missing source."""
    mounts, binds = [], list(request.host_config.get("Binds") or ())
    for mount in request.mounts:
        options = {name: value for name, value in (mount.get("BindOptions") or {}).items() if value}
        if not options.pop("CreateMountpoint", False):
            mounts.append(mount)
            continue
        # The SOURCE:TARGET:MODES syntax cannot express other options.
        source, target = mount.get("Source", ""), mount.get("Target", "")
        propagation = options.pop("Propagation", "")
        if options or ":" in source + target:
            raise InvalidArgument(
                f"cannot mount {target}: combining BindOptions.CreateMountpoint with "
                f"{', '.join(options) or 'a path that contains a colon'} requires a newer container engine. "
                "Create the source directory first",
                code="engine_too_old",
                feature="BindOptions.CreateMountpoint",
                target=target,
            )
        read_only = "ro" if mount.get("ReadOnly") else ""
        modes = ",".join(filter(None, (read_only, propagation, mount.get("Consistency", ""))))
        binds.append(f"{source}:{target}:{modes}" if modes else f"{source}:{target}")
    if len(mounts) == len(request.mounts):
        return request
    return request.with_host_config(Mounts=mounts, Binds=binds)


def move_mac_address(request: EngineRequest) -> EngineRequest:
    """Move the MAC address of a single endpoint to the legacy container-level field."""
    if len(request.endpoints) != 1 or request.json.get("MacAddress"):
        return request
    (name, settings), *_ = request.endpoints.items()
    if not settings.get("MacAddress"):
        return request
    networking = {"EndpointsConfig": {name: _without_key(settings, "MacAddress")}}
    return request.with_fields(MacAddress=settings["MacAddress"], NetworkingConfig=networking)


def detect_per_network_mac(request: EngineRequest) -> str | None:
    """Detect a MAC address on one of several endpoints, which older APIs cannot express."""
    if len(request.endpoints) < 2:
        return None
    for network, settings in request.endpoints.items():
        address = settings.get("MacAddress")
        if address and address != request.json.get("MacAddress"):
            return f"setting a MAC address for network {network} on a container with multiple networks"
    return None


def drop_read_only_non_recursive(request: EngineRequest) -> EngineRequest:
    """Remove `ReadOnlyNonRecursive`. On older engines, read-only mounts are always non-recursive."""
    mounts = []
    for mount in request.mounts:
        options = mount.get("BindOptions") or {}
        if "ReadOnlyNonRecursive" not in options:
            mounts.append(mount)
            continue
        mounts.append({**mount, "BindOptions": _without_key(options, "ReadOnlyNonRecursive")})
    return request.with_host_config(Mounts=mounts) if mounts else request


_MOUNT_TYPE_BY_OPTIONS = {"BindOptions": "bind", "VolumeOptions": "volume", "TmpfsOptions": "tmpfs"}


def validate_mount_options(request: EngineRequest) -> str | None:
    """Reject options that do not match the mount type, with the error message of newer engines.

    Older engines ignore such options.
    """
    for mount in request.mounts:
        for options, mount_type in _MOUNT_TYPE_BY_OPTIONS.items():
            if mount.get(options) and mount.get("Type") != mount_type:
                raise ConflictingFields(
                    f"invalid mount config for type {mount.get('Type', '')!r}: field {options} must not "
                    "be specified",
                    ["Type", options],
                )
    return None


# -- translations for older clients --------------------------------------------------------------------------
def drop_mismatched_mount_options(request: EngineRequest) -> EngineRequest:
    """Remove options that do not match the mount type, which newer engines reject."""
    mounts = []
    for mount in request.mounts:
        mismatched = {
            options
            for options, mount_type in _MOUNT_TYPE_BY_OPTIONS.items()
            if mount.get("Type") != mount_type
        }
        mounts.append({name: value for name, value in mount.items() if name not in mismatched})
    if mounts == request.mounts:
        return request
    return request.with_host_config(Mounts=mounts)


def set_read_only_non_recursive(request: EngineRequest) -> EngineRequest:
    """Keep the submounts of a read-only bind mount writable, as older clients expect."""
    mounts: list[Json] = []
    for mount in request.mounts:
        if mount.get("Type") != "bind" or not mount.get("ReadOnly"):
            mounts.append(mount)
            continue
        options = {**(mount.get("BindOptions") or {}), "ReadOnlyNonRecursive": True}
        mounts.append({**mount, "BindOptions": options})
    if mounts == request.mounts:
        return request
    return request.with_host_config(Mounts=mounts)


def default_to_shareable_ipc(request: EngineRequest) -> EngineRequest:
    """Apply the old default IPC mode, which other containers may need in order to join the namespace."""
    if request.host_config.get("IpcMode"):
        return request
    return request.with_host_config(IpcMode="shareable")


def prune_all_volumes(request: EngineRequest) -> EngineRequest:
    """Include named volumes, which newer engines prune only with the `all` filter."""
    filters = Filters.parse(request.query.get("filters"), allowed={"all", "label", "label!"})
    return request.with_query(filters=filters.without("all").with_values("all", "true").encode())


# -- validation ----------------------------------------------------------------------------------------------
def validate_wait_condition(request: EngineRequest) -> str | None:
    """Reject an unknown wait condition. Older engines would silently use another one."""
    condition = request.query.get("condition")
    if condition not in {"", "not-running", "next-exit", "removed"}:
        raise InvalidValue(f'invalid condition: "{condition}"', "condition", condition)
    return None
