"""Assembly of a container's OCI runtime spec (1.0 and later). The caller writes it to config.json."""

from typing import Any

from shoal_common.api.services.run_options import RunOptions
from worker.engines.containerd.bundle.context import BundleContext
from worker.engines.containerd.bundle.devices import CDI_DRIVER, apply_cdi_edits, apply_gpu_requests
from worker.engines.containerd.bundle.image_config import ImageConfig
from worker.engines.containerd.bundle.mounts import build_mounts, get_rootfs_propagation
from worker.engines.containerd.bundle.process import build_process, get_hostname
from worker.engines.containerd.bundle.resources import build_device_nodes, build_resources
from worker.engines.containerd.bundle.seccomp import (
    load_default_seccomp_profile,
    parse_seccomp_profile,
    resolve_seccomp_profile,
)
from worker.engines.containerd.bundle.security import UNCONFINED, SecurityOptions, resolve_security_options
from worker.interfaces import ContainerPlan, EngineError

Json = dict[str, Any]

_OCI_VERSION = "1.0.2"
"""Runtime spec version that all supported runtimes accept."""
DEFAULT_CGROUP_PARENT = "/shoal"
_MASKED_PATHS = (
    *(
        "/proc/asound",
        "/proc/acpi",
        "/proc/interrupts",
        "/proc/kcore",
        "/proc/keys",
        "/proc/latency_stats",
        "/proc/timer_list",
    ),
    *(
        "/proc/timer_stats",
        "/proc/sched_debug",
        "/proc/scsi",
        "/sys/firmware",
        "/sys/devices/virtual/powercap",
    ),
)
"""Masked because they leak host information."""
_READ_ONLY_PATHS = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")
"""Read-only because writes would reconfigure the host."""


def get_cgroup_parent(run_options: RunOptions) -> str:
    return run_options.cgroup_parent.rstrip("/") or DEFAULT_CGROUP_PARENT


def build_runtime_spec(plan: ContainerPlan, image: ImageConfig, context: BundleContext) -> Json:
    """Return the OCI runtime spec. Raises EngineError if the image or the host cannot satisfy the plan."""
    run_options, security = plan.run or RunOptions(), resolve_security_options(plan)
    if run_options.storage_opt:
        raise EngineError(
            "--storage-opt requires a node with Docker. Remove the option, or constrain the service to "
            "nodes with Docker",
            code="requires_docker",
            feature="--storage-opt",
        )
    oci_process = build_process(plan, image, context, security)
    spec: Json = {
        "ociVersion": _OCI_VERSION,
        "process": oci_process,
        "root": {"path": context.root, "readonly": plan.spec.read_only},
        "mounts": build_mounts(plan, image, context, security),
        "annotations": dict(run_options.annotation),
        "linux": _build_linux(plan, context, security, oci_process["capabilities"]["bounding"]),
    }
    # runc rejects a spec that sets a hostname in the host's UTS namespace.
    if run_options.uts != "host":
        spec["hostname"] = get_hostname(plan, context)
    # CDI requests were already resolved into `context.edits`.
    requests = [request for request in plan.device_requests if request.driver != CDI_DRIVER]
    return apply_cdi_edits(apply_gpu_requests(spec, requests, context.host), context.edits)


def _build_linux(
    plan: ContainerPlan, context: BundleContext, security: SecurityOptions, capabilities: list[str]
) -> Json:
    """Return the `linux` section: namespaces, resource limits, devices and masked paths."""
    run_options = plan.run or RunOptions()
    linux: Json = {
        "sysctl": _build_sysctls(plan, context, run_options),
        "cgroupsPath": f"{get_cgroup_parent(run_options)}/{context.id}",
        "resources": build_resources(plan, context),
        "namespaces": _build_namespaces(context, run_options),
        "devices": build_device_nodes(plan, context),
        "maskedPaths": []
        if security.bare_system_paths
        else [*_MASKED_PATHS, *context.host.thermal_throttle_paths],
        "readonlyPaths": [] if security.bare_system_paths else list(_READ_ONLY_PATHS),
    }
    if rootfs_propagation := get_rootfs_propagation(plan):
        linux["rootfsPropagation"] = rootfs_propagation
    if (rules := _build_seccomp(context, security, capabilities)) is not None:
        linux["seccomp"] = rules
    return linux


def _build_seccomp(context: BundleContext, security: SecurityOptions, capabilities: list[str]) -> Json | None:
    """Return `linux.seccomp`, or None if the container is unconfined.

    As in Docker, a privileged container is unconfined unless it specifies a profile.
    """
    if security.seccomp == UNCONFINED or (security.privileged and not security.seccomp):
        return None
    if security.seccomp in ("", "builtin"):
        profile = load_default_seccomp_profile()
    else:
        profile = parse_seccomp_profile(security.seccomp)
    return resolve_seccomp_profile(profile, capabilities, context.host)


def _build_sysctls(plan: ContainerPlan, context: BundleContext, run_options: RunOptions) -> Json:
    """Return the default sysctls, overridden by the service's."""
    sysctls: Json = {}
    if context.network != "host":  # allow unprivileged ping and low ports in a private network namespace
        sysctls["net.ipv4.ping_group_range"] = "0 2147483647"
        sysctls["net.ipv4.ip_unprivileged_port_start"] = "0"
    if run_options.domainname:
        sysctls["kernel.domainname"] = run_options.domainname
    return sysctls | dict(plan.spec.sysctls)


def _build_namespaces(context: BundleContext, run_options: RunOptions) -> list[Json]:
    """Return `linux.namespaces`.

    Namespaces shared with the host are omitted. Namespaces shared with another container are joined by path.
    """
    namespaces: list[Json] = [{"type": "mount"}]
    if context.network == "":
        namespaces.append({"type": "network"})
    elif context.network != "host":
        namespaces.append({"type": "network", "path": context.network})
    # Docker defaults to private on cgroup v2 and host on v1.
    cgroup = run_options.cgroupns or ("private" if context.host.unified_cgroups else "host")
    for kind, mode in (
        ("uts", run_options.uts),
        ("pid", run_options.pid),
        ("ipc", run_options.ipc),
        ("cgroup", cgroup),
    ):
        if mode.startswith("/"):
            namespaces.append({"type": kind, "path": mode})
        elif mode != "host":
            namespaces.append({"type": kind})
    return namespaces
