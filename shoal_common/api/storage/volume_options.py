"""Comparison of volume driver options.

An engine reuses an existing volume even if the service specifies different options, so changing the NFS
server in a stack file, for example, has no effect. Managers warn about this on service updates, and nodes
warn when they find a mismatched volume.
"""

import posixpath
from collections.abc import Iterable, Mapping

from shoal_common.api.specs import Mount

_SENSITIVE_OPTIONS = ("password", "pass", "credentials")
"""Mount options whose values are redacted."""

DriverOptions = Mapping[str, str]
NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb", "ceph", "glusterfs", "fuse", "davfs", "lustre")
"""Prefixes of the local driver's `type` option."""
PRUNE_GUARD_OPTIONS: DriverOptions = {"size": "0"}
"""No-op options of the named volumes that Shoal creates. dockerd never prunes a volume that has options."""
PODMAN_KEEP_OWNER_OPTIONS: DriverOptions = {"o": "uid=0"}
"""No-op options that stop Podman from giving a volume to the user of its first container."""


def strip_prune_guard(options: DriverOptions | None) -> DriverOptions:
    """Return the options without `PRUNE_GUARD_OPTIONS`, which do not change a volume's behavior."""
    if options == {**PODMAN_KEEP_OWNER_OPTIONS, "UID": "0"}:  # as Podman reports them
        return {}
    return {name: value for name, value in (options or {}).items() if PRUNE_GUARD_OPTIONS.get(name) != value}


def collect_volume_options(mounts: Iterable[Mount]) -> Mapping[str, DriverOptions]:
    """Map volume names to the driver options that the mounts request.

    Volumes without options are omitted, because any existing volume satisfies them.
    """
    by_volume = {}
    for mount in mounts:
        driver = mount.driver
        if mount.type in ("", "volume") and mount.source and driver is not None and driver.options:
            by_volume[mount.source] = driver.options
    return by_volume


def local_volume_names(mounts: Iterable[Mount]) -> tuple[str, ...]:
    """Return the names of the mounted volumes whose data is stored on the node."""
    return tuple(dict.fromkeys(mount.source for mount in mounts if is_local_volume(mount)))


def is_local_volume(mount: Mount) -> bool:
    """Return True for a named volume that uses the local driver without options.

    With options, the data could be remote, for example on an NFS server.
    """
    if mount.type != "volume" or not mount.source:
        return False
    driver = mount.driver
    return driver is None or (driver.name in ("", "local") and not driver.options)


def get_host_path(mount: Mount) -> str:
    """Return the host path of a bind mount, or of a volume whose options bind one. Otherwise return ""."""
    driver = mount.driver
    if mount.type == "volume" and driver is not None and driver.name in ("", "local"):
        return get_bound_path(driver.options)
    return _normalize_path(mount.source) if mount.type == "bind" else ""


def get_device(mount: Mount) -> str:
    """Return the storage that a volume's options name: a host path, or a server and its export."""
    driver = mount.driver
    if mount.type != "volume" or driver is None or driver.name not in ("", "local"):
        return ""
    device = driver.options.get("device", "")
    if "{{" in device:
        return ""
    if not device or not driver.options.get("type", "").startswith(NETWORK_FILE_SYSTEMS):
        return get_bound_path(driver.options)
    options = dict(option.partition("=")[::2] for option in driver.options.get("o", "").split(","))
    return (options.get("addr", "") if device.startswith(":") else "") + device


def get_bound_path(options: DriverOptions) -> str:
    """Return the host path that the local driver's options bind, or ""."""
    is_bound = not {"bind", "rbind"}.isdisjoint(options.get("o", "").split(","))
    return _normalize_path(options.get("device", "")) if is_bound else ""


def _normalize_path(path: str) -> str:
    return posixpath.normpath("/" + path.lstrip("/")) if path.startswith("/") else ""


def describe_option_diff(actual: DriverOptions, requested: DriverOptions) -> str:
    """Describe the difference, as in `with device=/v1 instead of device=/v2`; empty if equivalent."""
    old, new = _normalize_options(actual), _normalize_options(requested)
    only_old, only_new = _format_options(old - new), _format_options(new - old)
    if old == new:
        return ""
    if not only_old:
        return f"without {only_new}"
    if not only_new:
        return f"with additional options {only_old}"
    return f"with {only_old} instead of {only_new}"


def _normalize_options(options: DriverOptions) -> frozenset[str]:
    """Flatten options into a set. The order within `o` is ignored, as is `type=none` on a bind mount."""
    normalized = {f"o={option}" for option in options.get("o", "").split(",") if option}
    for name, value in options.items():
        if name != "o" and value and (name, value) != ("type", "none"):
            normalized.add(f"{name}={value}")
    return frozenset(normalized)


def _format_options(options: frozenset[str]) -> str:
    return ", ".join(map(_redact_option, sorted(options)))


def _redact_option(option: str) -> str:
    name, equals, _ = option.removeprefix("o=").partition("=")
    if equals and name in _SENSITIVE_OPTIONS:
        return f"o={name}=..."
    return option
