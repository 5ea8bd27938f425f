"""OCI mounts: default virtual filesystems, generated files such as /etc/hosts, and the service's mounts.

A later mount shadows earlier mounts beneath it, so mounts are sorted by path depth. A service mount overrides
a default mount with the same target.
"""

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import Mount, TmpfsOptions
from worker.engines.containerd.bundle.container_files import CONTAINER_FILES
from worker.engines.containerd.bundle.context import BundleContext, HostProperties, normalize_mount_target
from worker.engines.containerd.bundle.image_config import ImageConfig
from worker.engines.containerd.bundle.process import INIT_PATH, has_init
from worker.engines.containerd.bundle.security import SecurityOptions
from worker.interfaces import ContainerPlan, EngineError

Json = dict[str, Any]

_RESTRICTED_OPTIONS = ("nosuid", "noexec", "nodev")
"""Options for filesystems that need no executables or device nodes."""
_SHM = "/dev/shm"
_DEFAULT_SHM_SIZE = 64 << 20
"""Docker's default for `--shm-size`."""
_PROPAGATION_MODES = ("private", "rprivate", "shared", "rshared", "slave", "rslave")
_MIN_KERNEL_FOR_RRO = (5, 12)
"""First kernel version that supports recursive read-only mounts."""


def build_mounts(
    plan: ContainerPlan, image: ImageConfig, context: BundleContext, security: SecurityOptions
) -> list[Json]:
    """Return the `mounts` list of the OCI spec. Raises EngineError if a mount is invalid."""
    requested = _build_requested_mounts(plan, image, context)
    entries = [
        mount
        for mount in _build_default_mounts(plan, security)
        if not _is_overridden(mount["destination"], requested)
    ]
    # Bind-mount the host's init binary so that `--init` works with any image.
    if has_init(plan):
        if not context.host.init:
            raise EngineError(
                "--init requires docker-init or tini on the node. Install tini, or remove --init",
                code="program_not_installed",
                program="tini",
            )
        entries.append(_oci_mount(INIT_PATH, "bind", context.host.init, "bind", "ro"))
    return entries + [requested[target] for target in sorted(requested, key=_path_depth)]


def get_rootfs_propagation(plan: ContainerPlan) -> str:
    """Return `linux.rootfsPropagation`.

    Host mount events reach the container only if its root mount's propagation mode allows it.
    """
    modes = set()
    for mount in plan.spec.mounts:
        if mount.bind_options is not None:
            modes.add(mount.bind_options.propagation.removeprefix("r"))
    if "shared" in modes:
        return "shared"
    return "rslave" if "slave" in modes else ""


def _oci_mount(target: str, kind: str, source: str, *options: str) -> Json:
    return {"destination": target, "type": kind, "source": source, "options": list(options)}


def _path_depth(target: str) -> int:
    """Sort key that orders parent directories first, so that they don't shadow nested mounts."""
    return target.rstrip("/").count("/")


def _is_overridden(target: str, requested: Mapping[str, Json]) -> bool:
    """Return True if a task mount overrides this default. Mounting /dev overrides all defaults under it."""
    return target in requested or ("/dev" in requested and target.startswith("/dev/"))


def _build_default_mounts(plan: ContainerPlan, security: SecurityOptions) -> list[Json]:
    run = plan.run or RunOptions()
    sysfs = _RESTRICTED_OPTIONS if security.privileged else (*_RESTRICTED_OPTIONS, "ro")
    cgroups = _RESTRICTED_OPTIONS if security.writable_cgroups else (*_RESTRICTED_OPTIONS, "ro")
    # GID 5 is the `tty` group, as in Docker.
    devpts_options = ("nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", "gid=5")
    entries = [
        _oci_mount("/proc", "proc", "proc", *_RESTRICTED_OPTIONS),
        _oci_mount("/dev", "tmpfs", "tmpfs", "nosuid", "strictatime", "mode=755", "size=65536k"),
        _oci_mount("/dev/pts", "devpts", "devpts", *devpts_options),
        _oci_mount("/sys", "sysfs", "sysfs", *sysfs),
        _oci_mount("/sys/fs/cgroup", "cgroup", "cgroup", *cgroups),
        _oci_mount("/dev/mqueue", "mqueue", "mqueue", *_RESTRICTED_OPTIONS),
    ]
    if run.ipc == "host":
        entries.append(_oci_mount(_SHM, "bind", _SHM, "rbind", "rprivate"))
    elif run.ipc.startswith("/proc/"):  # joining another container's IPC namespace also shares its /dev/shm
        process = run.ipc.removesuffix("/ns/ipc")
        entries.append(_oci_mount(_SHM, "bind", f"{process}/root{_SHM}", "rbind", "rprivate"))
    elif run.ipc != "none":
        size = run.shm_size or _DEFAULT_SHM_SIZE
        entries.append(_oci_mount(_SHM, "tmpfs", "shm", *_RESTRICTED_OPTIONS, "mode=1777", f"size={size}"))
    return entries


# -- mounts requested by the task, its image and its sandbox -------------------------------------------------
def _build_requested_mounts(
    plan: ContainerPlan, image: ImageConfig, context: BundleContext
) -> dict[str, Json]:
    """Return the requested mounts, keyed by target.

    Task mounts override generated files and image volumes with the same target.
    """
    entries: dict[str, Json] = {}
    for mount in _iter_task_mounts(plan):
        target = _validate_target(mount.target)
        if target in entries:
            raise EngineError(f"Duplicate mount point: {target}")
        entries[target] = _convert_mount(mount, target, context)

    defaults: dict[str, Json] = {}
    for name, path in CONTAINER_FILES.items():
        source = posixpath.join(context.state_dir, name)
        # As in Docker, these files are read-only if the root filesystem is.
        file = Mount(type="bind", source=source, target=path, read_only=plan.spec.read_only)
        defaults[path] = _build_bind_mount(file, source, context.host)
    for volume in image.volumes:
        target = _validate_target(volume)
        if target not in entries:  # overridden image volumes are never created
            defaults[target] = _convert_mount(Mount(type="volume", target=volume), target, context)
    return entries | {target: entry for target, entry in defaults.items() if target not in entries}


def _iter_task_mounts(plan: ContainerPlan) -> Iterator[Mount]:
    """Yield the sandbox's bind mounts, the task's secrets and configs, and the service's mounts."""
    for source, target in plan.sandbox.binds:
        yield Mount(type="bind", source=source, target=target, read_only=True)
    for source, target, read_only in plan.files:
        yield Mount(type="bind", source=source, target=target, read_only=read_only)
    yield from plan.spec.mounts


def _validate_target(target: str) -> str:
    """Return the normalized target. Raises EngineError if it is relative or the root directory."""
    if not target.startswith("/"):
        raise EngineError(f"invalid mount path: {target!r} mount path must be absolute")
    normalized = normalize_mount_target(target)
    if normalized == "/":
        raise EngineError("invalid mount path: destination can't be '/'")
    return normalized


def _convert_mount(mount: Mount, target: str, context: BundleContext) -> Json:
    """Convert a task mount to an OCI mount."""
    match mount.type or "volume":
        case "bind":
            return {**_build_bind_mount(mount, mount.source, context.host), "destination": target}
        case "image":
            image = context.images[target]
            return _oci_mount(target, image.type, image.source, *image.options)
        case "volume":
            return _oci_mount(
                target,
                "bind",
                context.volume_paths[target],
                "rbind",
                *_read_only_options(mount, context.host),
            )
        case "tmpfs":
            return _oci_mount(target, "tmpfs", "tmpfs", *_build_tmpfs_options(mount))
        case other:
            raise EngineError(
                f"invalid mount {target}: type {other!r} is not supported on Linux. Use bind, volume, tmpfs "
                "or image",
                code="invalid_value",
                field="Mounts.Type",
                value=other,
            )


def _build_bind_mount(mount: Mount, source: str, host: HostProperties) -> Json:
    """Return an OCI bind mount. Propagation defaults to `rprivate`."""
    options = mount.bind_options
    propagation_mode = (options.propagation if options is not None else "") or "rprivate"
    if propagation_mode not in _PROPAGATION_MODES:
        raise EngineError(
            f"invalid propagation mode: {propagation_mode}. Valid modes: {', '.join(_PROPAGATION_MODES)}"
        )
    mode = "bind" if options is not None and options.non_recursive else "rbind"
    return _oci_mount(mount.target, "bind", source, mode, *_read_only_options(mount, host), propagation_mode)


def _read_only_options(mount: Mount, host: HostProperties) -> Sequence[str]:
    """Return the mount's read-only option, if any.

    The mount is recursively read-only if the kernel supports it, unless the task opts out.
    """
    if not mount.read_only:
        return ()
    options, is_supported = mount.bind_options, host.kernel >= _MIN_KERNEL_FOR_RRO
    if options is not None and options.read_only_force_recursive and not is_supported:
        raise EngineError(
            f"cannot mount {mount.target}: bind-recursive=readonly requires Linux 5.12 or later"
        )
    is_non_recursive = options is not None and options.read_only_non_recursive
    return ("rro",) if is_supported and not is_non_recursive else ("ro",)


def _build_tmpfs_options(mount: Mount) -> Sequence[str]:
    """Return the tmpfs mount options. As in Docker, the default is `noexec`."""
    if mount.source:
        raise EngineError(
            f"invalid mount {mount.target}: tmpfs mounts cannot have a source. Remove source "
            f"{mount.source!r}",
            code="conflicting_fields",
            fields=["Mounts.Type", "Mounts.Source"],
        )
    options = mount.tmpfs_options or TmpfsOptions()
    for option in options.options:
        if option not in (("exec",), ("noexec",)):
            raise EngineError(
                f"invalid tmpfs option {'='.join(option)!r} for mount {mount.target}: expected exec or noexec"
            )
    mount_options = ["exec" if ("exec",) in options.options else "noexec", "nosuid", "nodev", "rprivate"]
    if mount.read_only:
        mount_options.append("ro")
    if options.mode:
        mount_options.append(f"mode={options.mode:o}")
    if options.size_bytes:
        mount_options.append(f"size={options.size_bytes}")
    return mount_options
