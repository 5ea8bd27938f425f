"""Inputs to OCI spec generation besides the plan and image: host properties and prepared resources."""

import posixpath
from collections.abc import Mapping

import msgspec

from shoal_common.api.specs import DNSConfig
from shoal_common.api.values import Value

ALL_DEVICES = "/dev"
"""Key in `BundleContext.devices` that holds all host devices."""


def normalize_mount_target(target: str) -> str:
    """Normalize a container path for use as a key of `BundleContext.volume_paths` or `.images`."""
    return posixpath.normpath("/" + target.lstrip("/"))


class HostProperties(Value, frozen=True, kw_only=True):
    """Host properties that affect the OCI spec. Populated by `host.py`."""

    name: str = "localhost"
    architecture: str = "amd64"
    """GOARCH name, as used in image platforms."""
    kernel: tuple[int, int] = (5, 10)
    """Kernel version. Some seccomp rules depend on it."""
    unsupported_architectures: tuple[str, ...] = msgspec.field(default=(), name="Foreign")
    """libseccomp names of the architectures whose binaries this kernel cannot run."""
    unified_cgroups: bool = False
    """True if only cgroup v2 is mounted. In hybrid mode, the controllers are in v1."""
    capabilities: int = (1 << 41) - 1
    """Bitmask of the capabilities that the daemon holds and can grant."""
    max_open_files: int = msgspec.field(default=524_288, name="MostOpenFiles")
    """The daemon's hard RLIMIT_NOFILE, or -1 if unlimited."""
    supports_swap_limit: bool = msgspec.field(default=True, name="LimitsSwap")
    supports_io_weight: bool = msgspec.field(default=False, name="WeighsIo")
    thermal_throttle_paths: tuple[str, ...] = msgspec.field(default=(), name="Throttles")
    """Per-CPU thermal throttle counters in sysfs. Masked because they are a side channel between containers.
    """
    apparmor_profile: str = ""
    """Default container profile, or empty if AppArmor is disabled."""
    init: str = ""
    """Path of docker-init or tini, or empty if neither is installed."""
    gpu_hook: str = ""
    """Path of the NVIDIA runtime hook, or empty if it is not installed."""
    hosts: str = ""
    """Contents of the host's /etc/hosts."""
    resolv_conf: str = ""
    """Contents of the host's /etc/resolv.conf."""


class DeviceNode(Value, frozen=True, kw_only=True):
    """A device node on the host."""

    subpath: str = msgspec.field(default="", name="Below")
    """Path suffix under the requested directory, or empty if the requested path is the device."""
    kind: str
    """`c` (character) or `b` (block)."""
    major: int
    minor: int
    mode: int = 0o666
    uid: int = 0
    gid: int = 0


class CdiDeviceNode(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A CDI device node. Omitted device numbers are read from the host device."""

    path: str
    host_path: str = ""
    type: str = ""
    major: int = 0
    minor: int = 0
    file_mode: int = 0
    permissions: str = ""
    uid: int = 0
    gid: int = 0


class CdiMount(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """A host path that a CDI device needs mounted, such as a driver library."""

    host_path: str
    container_path: str
    options: tuple[str, ...] = ()
    type: str = ""


class CdiHook(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """An OCI lifecycle hook that a CDI device needs."""

    hook_name: str
    """Lifecycle stage, such as `createContainer`."""
    path: str
    args: tuple[str, ...] = ()
    env: tuple[str, ...] = ()


class ContainerEdits(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """CDI `containerEdits`: the OCI spec changes that a device needs."""

    env: tuple[str, ...] = ()
    device_nodes: tuple[CdiDeviceNode, ...] = ()
    mounts: tuple[CdiMount, ...] = ()
    hooks: tuple[CdiHook, ...] = ()
    additional_gids: tuple[int, ...] = ()
    """Supplementary groups required to access the devices."""


class ImageMount(Value, frozen=True, kw_only=True):
    """A snapshot mount in containerd's format."""

    type: str
    source: str
    options: tuple[str, ...] = ()


class BundleContext(Value, frozen=True, kw_only=True):
    """Host resources prepared for one container."""

    id: str
    state_dir: str = msgspec.field(name="Folder")
    """Directory that holds the files listed in `CONTAINER_FILES`."""
    network: str = ""
    """Network namespace path, `host`, or empty for a new namespace without interfaces."""
    addresses: tuple[str, ...] = ()
    gateway: str = ""
    """The host's address as seen from the container, for `host-gateway`."""
    dns: DNSConfig = DNSConfig()
    """Engine-wide DNS settings."""
    volume_paths: Mapping[str, str] = msgspec.field(default={}, name="Mounted")
    """Maps each volume's container path to its host path."""
    images: Mapping[str, ImageMount] = {}
    """Image mounts, keyed by container path."""
    devices: Mapping[str, tuple[DeviceNode, ...]] = {}
    """Result of `devices.discover_devices`."""
    edits: tuple[ContainerEdits, ...] = ()
    """Result of `devices.load_cdi_edits`."""
    root: str = "rootfs"
    """Root filesystem path, absolute or relative to the bundle."""
    host: HostProperties = HostProperties()
