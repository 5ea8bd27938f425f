"""Container devices: host device paths, GPUs and Container Device Interface (CDI) devices.

As in Docker, `--gpus` is implemented by the NVIDIA runtime hook, configured through environment variables.
CDI devices (`nvidia.com/gpu=all`) are defined by vendor-supplied spec files. For the format, see SPEC.md in
github.com/cncf-tags/container-device-interface.
"""

import logging
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from shoal_common.api.services.extensions import DeviceRequest
from shoal_common.api.services.run_options import DeviceRate, DeviceWeight, RunOptions
from worker.engines.containerd.bundle.context import (
    ALL_DEVICES,
    CdiDeviceNode,
    CdiHook,
    CdiMount,
    ContainerEdits,
    DeviceNode,
    HostProperties,
)
from worker.interfaces import ContainerPlan, EngineError

Json = dict[str, Any]

_EXCLUDED_DEV_ENTRIES = frozenset({"pts", "shm", "fd", "mqueue", ".lxc", ".lxd-mounts", ".udev", "console"})
"""Entries in /dev that are private to each container."""


def discover_devices(plan: ContainerPlan) -> Mapping[str, tuple[DeviceNode, ...]]:
    """Look up the host devices for `BundleContext.devices`. Raises EngineError if a device is missing."""
    run = plan.run or RunOptions()
    blkio_devices: tuple[DeviceRate | DeviceWeight, ...] = (
        *run.blkio_weight_device,
        *run.device_read_bps,
        *run.device_write_bps,
        *run.device_read_iops,
        *run.device_write_iops,
    )
    paths = [device.path_on_host for device in plan.devices] + [device.path for device in blkio_devices]
    devices = {path: _find_device_nodes(path) for path in paths}
    if run.privileged:
        devices[ALL_DEVICES] = tuple(_walk_devices(Path(ALL_DEVICES), exclude=_EXCLUDED_DEV_ENTRIES))
    return devices


def _find_device_nodes(path: str) -> tuple[DeviceNode, ...]:
    """Return the device at `path`, or all devices under it if it is a directory."""
    real_path = Path(os.path.realpath(path))
    error_prefix = f'error gathering device information while adding custom device "{path}"'
    try:
        node = _stat_device(real_path, "")
        nodes = tuple(_walk_devices(real_path)) if node is None else (node,)
    except OSError as error:
        raise EngineError(f"{error_prefix}: {error.strerror}") from error
    if not nodes:
        raise EngineError(f"{error_prefix}: not a device node")
    return nodes


def _walk_devices(directory: Path, *, exclude: frozenset[str] = frozenset()) -> Iterator[DeviceNode]:
    """Yield all devices under a directory, sorted by path."""
    for parent, directories, names in os.walk(directory):
        directories[:] = sorted(name for name in directories if name not in exclude)
        for name in sorted(names):
            path = Path(parent, name)
            try:
                node = None if name in exclude else _stat_device(path, f"/{path.relative_to(directory)}")
            except FileNotFoundError:  # removed concurrently
                continue
            if node is not None:
                yield node


def _stat_device(path: Path, subpath: str) -> DeviceNode | None:
    """Return the device node at `path`, or None if the file is not a device."""
    status = path.lstat()
    if stat.S_ISCHR(status.st_mode):
        kind = "c"
    elif stat.S_ISBLK(status.st_mode):
        kind = "b"
    else:
        return None
    return DeviceNode(
        subpath=subpath,
        kind=kind,
        major=os.major(status.st_rdev),
        minor=os.minor(status.st_rdev),
        mode=stat.S_IMODE(status.st_mode),
        uid=status.st_uid,
        gid=status.st_gid,
    )


# -- GPUs ----------------------------------------------------------------------------------------------------
_MAX_GPUS = 1024
_NVIDIA_CAPABILITIES = ("compute", "compat32", "graphics", "utility", "video", "display")
"""NVIDIA driver capabilities. If a request specifies none, the image's setting applies."""
_HOOK_PATH_ENV = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""PATH that Docker sets for the NVIDIA hook."""
_GPU_CAPABILITIES = frozenset({"gpu", "nvidia", *_NVIDIA_CAPABILITIES})
"""Valid capabilities in a GPU request."""


def apply_gpu_requests(spec: Json, requests: Sequence[DeviceRequest], host: HostProperties) -> Json:
    """Return the spec with the NVIDIA hook configured for the requested GPUs.

    Raises EngineError with Docker's message if this node cannot satisfy a request.
    """
    if not requests:
        return spec
    environment = [*spec["process"]["env"]]
    for request in requests:
        environment += _build_nvidia_env(request, host)
    # At prestart, the container's namespaces exist and the hook can still access the host's driver.
    hook = {
        "path": host.gpu_hook,
        "args": ["nvidia-container-runtime-hook", "prestart"],
        "env": [_HOOK_PATH_ENV],
    }
    process = {**spec["process"], "env": environment}
    return {**spec, "process": process, "hooks": {"prestart": [hook]}}


def _build_nvidia_env(request: DeviceRequest, host: HostProperties) -> Sequence[str]:
    """Return the environment variables that select GPUs for the NVIDIA hook."""
    # The capability sets are alternatives; use the first supported one.
    supported = next(
        (
            capability_set
            for capability_set in request.capabilities
            if _GPU_CAPABILITIES.issuperset(capability_set)
        ),
        None,
    )
    if not host.gpu_hook or request.driver not in ("", "nvidia") or supported is None:
        capabilities = " ".join(f"[{' '.join(capability_set)}]" for capability_set in request.capabilities)
        raise EngineError(
            f'could not select device driver "{request.driver}" with capabilities: [{capabilities}]'
        )
    if request.count and request.device_ids:
        raise EngineError("cannot set both Count and DeviceIDs on device request")
    if request.count > _MAX_GPUS:
        raise EngineError(f"cannot request {request.count} GPUs: the limit is {_MAX_GPUS}")
    # `--gpus all` sends -1.
    if request.count < 0:
        devices = "all"
    elif request.count:
        devices = ",".join(map(str, range(request.count)))
    else:
        # `void` makes the hook expose no devices.
        devices = ",".join(request.device_ids) or "void"
    variables = [f"NVIDIA_VISIBLE_DEVICES={devices}"]
    driver_capabilities = [capability for capability in supported if capability in _NVIDIA_CAPABILITIES]
    if driver_capabilities:
        variables.append(f"NVIDIA_DRIVER_CAPABILITIES={','.join(driver_capabilities)}")
    return variables


# -- CDI devices ---------------------------------------------------------------------------------------------
CDI_SPEC_DIRS = (Path("/var/run/cdi"), Path("/etc/cdi"))
"""In order of precedence: specs generated at runtime override installed ones."""
CDI_DRIVER = "cdi"
"""Driver name of device requests that use CDI."""
_log = logging.getLogger(__name__)


class _CdiDevice(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A device entry in a CDI spec."""

    name: str
    container_edits: ContainerEdits = ContainerEdits()


class _CdiSpec(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A CDI spec file, which defines the devices of one vendor and class."""

    kind: str
    devices: tuple[_CdiDevice, ...] = ()
    container_edits: ContainerEdits = ContainerEdits()
    """Edits common to all devices in the spec."""


def load_cdi_edits(
    plan: ContainerPlan, directories: Sequence[Path] = CDI_SPEC_DIRS
) -> tuple[ContainerEdits, ...]:
    """Load the CDI edits for `BundleContext.edits`. Raises EngineError if no spec defines a device."""
    names: list[str] = []
    for request in plan.device_requests:
        if request.driver == CDI_DRIVER:
            names += request.device_ids
    if not names:
        return ()
    cdi_specs = tuple(_read_cdi_specs(directories))
    all_edits: list[ContainerEdits] = []
    for name in dict.fromkeys(names):
        # Devices of the same kind share the spec-level edits.
        all_edits += [edits for edits in _find_device_edits(name, cdi_specs) if edits not in all_edits]
    return tuple(
        msgspec.structs.replace(edits, device_nodes=tuple(map(_resolve_device_numbers, edits.device_nodes)))
        for edits in all_edits
    )


def _find_device_edits(name: str, cdi_specs: Sequence[_CdiSpec]) -> tuple[ContainerEdits, ContainerEdits]:
    """Return the spec-level and device-level edits from the first spec that defines the device."""
    kind, _, device_name = name.partition("=")
    for cdi_spec in cdi_specs:
        if cdi_spec.kind != kind:
            continue
        for device in cdi_spec.devices:
            if device.name == device_name:
                return cdi_spec.container_edits, device.container_edits
    raise EngineError(f"CDI device injection failed: unresolvable CDI devices {name}")


def _read_cdi_specs(directories: Sequence[Path]) -> Iterator[_CdiSpec]:
    """Yield the CDI specs in directory order. Unreadable files are logged and skipped."""
    decoders = {".json": msgspec.json.decode, ".yaml": msgspec.yaml.decode}
    for directory in directories:
        for file in sorted(directory.glob("*")):
            if file.suffix not in decoders:
                continue
            try:
                yield decoders[file.suffix](file.read_bytes(), type=_CdiSpec)
            except (OSError, msgspec.DecodeError) as error:
                _log.warning("ignoring CDI spec %s: %s", file, error)


def _resolve_device_numbers(device: CdiDeviceNode) -> CdiDeviceNode:
    """Fill in a missing device type and numbers from the host device."""
    if device.type and device.major:
        return device
    path = device.host_path or device.path
    try:
        status = os.stat(path)
    except OSError as error:
        raise EngineError(f"CDI device injection failed: {path}: {error.strerror}") from error
    kind = "b" if stat.S_ISBLK(status.st_mode) else "c"
    major, minor = os.major(status.st_rdev), os.minor(status.st_rdev)
    return msgspec.structs.replace(device, type=kind, major=major, minor=minor)


def apply_cdi_edits(spec: Json, edits: Sequence[ContainerEdits]) -> Json:
    """Return the spec with the CDI edits applied."""
    for edit in edits:
        spec = _apply_edit(spec, edit)
    return spec


def _apply_edit(spec: Json, edit: ContainerEdits) -> Json:
    process, user, linux = spec["process"], spec["process"]["user"], spec["linux"]
    groups = user["additionalGids"]
    new_groups = [gid for gid in edit.additional_gids if gid not in groups]

    # A CDI device replaces an existing device at the same path.
    paths = {node.path for node in edit.device_nodes}
    devices = [node for node in linux["devices"] if node["path"] not in paths]
    devices += map(_to_oci_device, edit.device_nodes)
    rules = linux["resources"]["devices"] + [_build_cgroup_rule(node) for node in edit.device_nodes]

    hooks = dict(spec.get("hooks", {}))
    for hook in edit.hooks:
        hooks[hook.hook_name] = [*hooks.get(hook.hook_name, ()), _to_oci_hook(hook)]
    return {
        **spec,
        "process": {
            **process,
            "env": [*process["env"], *edit.env],
            "user": {**user, "additionalGids": [*groups, *new_groups]},
        },
        "linux": {**linux, "devices": devices, "resources": {**linux["resources"], "devices": rules}},
        "mounts": [*spec["mounts"], *map(_to_oci_mount, edit.mounts)],
        "hooks": hooks,
    }


def _build_cgroup_rule(node: CdiDeviceNode) -> Json:
    """Return the device cgroup rule that allows access to the device."""
    access = node.permissions or "rwm"
    return {"allow": True, "type": node.type, "major": node.major, "minor": node.minor, "access": access}


def _to_oci_device(node: CdiDeviceNode) -> Json:
    device: Json = {
        "path": node.path,
        "type": node.type,
        "major": node.major,
        "minor": node.minor,
        "uid": node.uid,
        "gid": node.gid,
    }
    if node.file_mode:
        device["fileMode"] = node.file_mode
    return device


def _to_oci_hook(hook: CdiHook) -> Json:
    runtime_hook: Json = {"path": hook.path, "args": list(hook.args)}
    if hook.env:  # if omitted, the hook inherits runc's environment
        runtime_hook["env"] = list(hook.env)
    return runtime_hook


def _to_oci_mount(mount: CdiMount) -> Json:
    """Convert a CDI mount to an OCI mount, defaulting to a read-only bind mount."""
    return {
        "destination": mount.container_path,
        "source": mount.host_path,
        "type": mount.type or "bind",
        "options": list(mount.options) or ["rbind", "ro"],
    }
