"""Host access policy: detection of service options that break container isolation. Pure.

An option is safe if it affects only the task's own container, resource share and networks. Any other option
could let a task gain root on the host or read another service's data, so administrators can forbid it.
Options that are not known to be safe count as host access.
"""

import glob
import re
from collections.abc import Iterator
from fnmatch import fnmatchcase

from manager.store.snapshot import Snapshot
from shoal_common.api.access.host_paths import (
    HostAccess,
    host_access_for_path,
    host_access_for_volume,
    is_host_access_allowed,
)
from shoal_common.api.cluster_spec import ALLOW_HOST_PATHS_LABEL, ALLOW_PRIVILEGED_LABEL
from shoal_common.api.errors import Forbidden
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import Mount, Privileges, ServiceSpec
from shoal_common.text.suggestion import Suggestion

SAFE_CAPABILITIES = frozenset(
    {
        # Docker's default capabilities.
        "AUDIT_WRITE",
        "CHOWN",
        "DAC_OVERRIDE",
        "FOWNER",
        "FSETID",
        "KILL",
        "MKNOD",
        "NET_BIND_SERVICE",
        "NET_RAW",
        "SETFCAP",
        "SETGID",
        "SETPCAP",
        "SETUID",
        "SYS_CHROOT",
        # Limited to the container's own network, processes and memory.
        "IPC_LOCK",
        "IPC_OWNER",
        "LEASE",
        "NET_ADMIN",
        "NET_BROADCAST",
        "SYS_NICE",
        "SYS_PTRACE",
        "SYS_RESOURCE",
    }
)
_SAFE_SECURITY_OPT = re.compile(
    r"no-new-privileges.*|seccomp[=:]builtin|apparmor[=:](?!unconfined$).+|label[=:]level:.+"
    r"|writable-cgroups[=:]false"
)
_TIME_ZONE_FILES = ("/etc/localtime", "/etc/timezone")
_SERVICE_NAME = "{{.Service.Name}}"
_TEMPLATE = re.compile(r"\{\{.*?(?:\}\}|\Z)", re.DOTALL)


def find_host_access(spec: ServiceSpec, extensions: Extensions) -> Iterator[HostAccess]:
    """Yield every service option that grants host access."""
    container = spec.task_template.container
    if any(network.target == "host" for network in spec.task_template.networks):
        yield HostAccess("network host")
    for name in container.capability_add:
        # Docker accepts any case, with or without the CAP_ prefix.
        if name.upper().removeprefix("CAP_") not in SAFE_CAPABILITIES:
            yield HostAccess(f"cap-add {name}")
    yield from _find_privilege_access(container.privileges or Privileges())
    yield from _find_run_option_access(extensions.run or RunOptions())
    for device in extensions.devices:
        yield host_access_for_path("device", device.path_on_host)
    for mount in container.mounts:
        yield from _find_mount_access(mount)


def _find_run_option_access(run: RunOptions) -> Iterator[HostAccess]:
    if run.privileged:
        yield HostAccess("privileged")
    for name in ("pid", "ipc", "uts", "userns", "cgroupns"):
        if getattr(run, name) == "host":
            yield HostAccess(f"{name} host")
    for option in run.security_opt:
        if _SAFE_SECURITY_OPT.fullmatch(option):
            continue
        is_profile = option.startswith("seccomp={")  # inline JSON profile
        yield HostAccess("a custom seccomp profile" if is_profile else f"security-opt {option}")
    for rule in run.device_cgroup_rule:
        yield HostAccess(f"device-cgroup-rule {rule}")
    # Runtimes interpret some annotations, and there is no complete list of them.
    for name in run.annotation:
        yield HostAccess(f"annotation {name}")


def _find_privilege_access(privileges: Privileges) -> Iterator[HostAccess]:
    """Yield the host access granted by the seccomp, AppArmor and SELinux settings."""
    if privileges.seccomp is not None and privileges.seccomp.mode not in ("", "default"):
        yield HostAccess(f"seccomp mode {privileges.seccomp.mode}")
    if privileges.app_armor is not None and privileges.app_armor.mode not in ("", "default"):
        yield HostAccess(f"AppArmor mode {privileges.app_armor.mode}")
    context = privileges.selinux_context
    if context is not None and (context.disable or context.user or context.role or context.type):
        yield HostAccess("a custom SELinux context")


def _find_mount_access(mount: Mount) -> Iterator[HostAccess]:
    if mount.type == "bind" and not (mount.read_only and mount.source in _TIME_ZONE_FILES):
        yield host_access_for_path("a mount of", mount.source)
    if mount.type != "volume" or mount.driver is None:
        return
    # Driver options can turn a `local` volume into a bind mount.
    access = host_access_for_volume(mount.driver)
    if access is not None:
        yield access


# -- cluster policy ------------------------------------------------------------------------------------------
def find_forbidden_access(
    snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions
) -> tuple[HostAccess, ...]:
    """Return the service options that the cluster's host access policy forbids."""
    if not _is_host_access_forbidden(snapshot):
        return ()
    return find_access_outside_allowlist(snapshot, spec, extensions)


def _is_host_access_forbidden(snapshot: Snapshot) -> bool:
    return snapshot.settings.get(ALLOW_PRIVILEGED_LABEL, "true") != "true"


def find_access_outside_allowlist(
    snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions
) -> tuple[HostAccess, ...]:
    """Return a spec's host access, excluding paths allowed by `--allow-host-path`."""
    allowed = get_allowed_host_paths(snapshot)
    accesses = dict.fromkeys(
        (*find_host_access(spec, extensions), *_find_existing_volume_access(snapshot, spec))
    )
    return tuple(access for access in accesses if not is_host_access_allowed(access, allowed))


def _find_existing_volume_access(snapshot: Snapshot, spec: ServiceSpec) -> Iterator[HostAccess]:
    """Yield the host access granted by mounted volumes that already exist.

    Engines ignore a mount's driver options if the volume exists, so use the options that nodes report. Every
    node counts, because the task could be scheduled on any of them.
    """
    names = [
        mount.source.replace(_SERVICE_NAME, spec.name)
        for mount in spec.task_template.container.mounts
        if mount.type == "volume" and mount.source
    ]
    if not names:
        return
    # Templates are expanded on the node, so treat them as wildcards.
    globs = ["*".join(map(glob.escape, _TEMPLATE.split(name))) for name in names]
    for node in snapshot.nodes.values():
        for name, driver in node.description.host_volumes.items():
            if any(fnmatchcase(name, pattern) for pattern in globs):
                access = host_access_for_volume(driver)
                if access is not None:
                    yield access


def get_allowed_host_paths(snapshot: Snapshot) -> tuple[str, ...]:
    """Return the host path patterns that any service may use (`--allow-host-path`)."""
    return tuple(path for path in snapshot.settings.get(ALLOW_HOST_PATHS_LABEL, "").split(",") if path)


def get_volume_path_allowlist(snapshot: Snapshot, service: Service) -> tuple[str, ...] | None:
    """Return the host paths that new tasks' volumes may resolve to, or None if unrestricted.

    Nodes enforce the allowlist for services changed by team members. If the cluster forbids host access, it
    also applies to every service that does not already have such access.
    """
    has_host_access = bool(find_forbidden_access(snapshot, service.spec, service.extensions))
    # Restricting volumes is pointless if the service already has host access.
    if service.confined or (_is_host_access_forbidden(snapshot) and not has_host_access):
        return get_allowed_host_paths(snapshot)
    return None


def find_new_forbidden_access(
    snapshot: Snapshot, service: Service, spec: ServiceSpec, extensions: Extensions
) -> list[HostAccess]:
    """Return the forbidden options that an update adds.

    Options that the service already has are exempt. During a canary update, so are those of the previous
    spec, which the remaining tasks still use.
    """
    existing = find_forbidden_access(snapshot, service.spec, service.extensions)
    if service.canaries is not None and service.previous_spec is not None:
        existing += find_forbidden_access(
            snapshot, service.previous_spec, service.previous_extensions or service.extensions
        )
    return [access for access in find_forbidden_access(snapshot, spec, extensions) if access not in existing]


def check_host_access(
    snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions, *, existing: Service | None = None
) -> None:
    """Raise Forbidden if the spec adds host access that the cluster forbids."""
    violations = [*find_forbidden_access(snapshot, spec, extensions)]
    if existing is not None:
        violations = find_new_forbidden_access(snapshot, existing, spec, extensions)
    if not violations:
        return
    access = violations[0]
    hint = f"`{Suggestion('swarm update --allow-privileged')}`"
    if access.path:
        hint += (
            f", or allow only this path with `{Suggestion('swarm update --allow-host-path', access.path)}`"
        )
    raise Forbidden(
        f"service {spec.name}: {access.description} grants host access, which this cluster does not allow. "
        f"An administrator can allow it with {hint}",
        code="host_access_denied",
        service=spec.name,
        path=access.path or None,
    )
