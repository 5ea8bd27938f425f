"""The `process` section of the OCI spec: arguments, environment, working directory, user and rlimits."""

from collections.abc import Mapping, Sequence
from typing import Any

from shoal_common.api.specs import ContainerSpec
from shoal_common.system.ulimits import ULIMITS
from worker.engines.containerd.bundle.apparmor import DOCKER_DEFAULT_PROFILE
from worker.engines.containerd.bundle.context import BundleContext, HostProperties
from worker.engines.containerd.bundle.image_config import ImageConfig
from worker.engines.containerd.bundle.security import UNCONFINED, SecurityOptions, resolve_capabilities
from worker.engines.containerd.bundle.users import resolve_user
from worker.interfaces import ContainerPlan, EngineError

Json = dict[str, Any]

INIT_PATH = "/sbin/docker-init"
"""Container path of the `--init` binary, as in Docker."""
_DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""Docker's default PATH."""
_DEFAULT_NOFILE = (1024, 524_288)
"""Soft and hard RLIMIT_NOFILE. These are systemd's defaults, which Docker containers inherit."""
_RLIM_INFINITY = (1 << 64) - 1


def build_process(
    plan: ContainerPlan, image: ImageConfig, context: BundleContext, security: SecurityOptions
) -> Json:
    """Return the `process` section of the OCI spec."""
    spec = plan.spec
    user = resolve_user(spec.user or image.user, spec.groups, passwd=image.passwd, group=image.group)
    granted = resolve_capabilities(
        spec.capability_add,
        spec.capability_drop,
        privileged=security.privileged,
        available=context.host.capabilities,
    )
    arguments = build_args(spec, image)
    if has_init(plan):
        # `--` stops the init binary from parsing the command's options.
        arguments = [INIT_PATH, "--", *arguments]
    oci_process: Json = {
        "terminal": spec.tty,
        "user": {"uid": user.uid, "gid": user.gid, "additionalGids": list(user.groups)},
        "args": arguments,
        "env": build_environment(plan, image, get_hostname(plan, context)),
        "cwd": _validate_working_dir(spec.dir or image.working_dir),
        # No inheritable capabilities, as in Docker since CVE-2022-24769.
        "capabilities": {"bounding": granted, "effective": granted, "permitted": granted},
        "rlimits": _build_rlimits(spec, context.host),
        "oomScoreAdj": spec.oom_score_adj,
        "noNewPrivileges": security.no_new_privileges,
    }
    # runc rejects any profile if AppArmor is disabled.
    if context.host.apparmor_profile:
        oci_process["apparmorProfile"] = _select_apparmor_profile(security, context.host.apparmor_profile)
    return oci_process


def _select_apparmor_profile(security: SecurityOptions, default: str) -> str:
    """Return the task's profile or the default. Privileged containers default to unconfined."""
    if security.apparmor == DOCKER_DEFAULT_PROFILE:
        return default
    if security.apparmor:
        return security.apparmor
    return UNCONFINED if security.privileged else default


def get_hostname(plan: ContainerPlan, context: BundleContext) -> str:
    """Return the container's hostname.

    Used for HOSTNAME, /etc/hostname and, unless it is shared with the host, the UTS namespace.
    """
    uses_host_name = context.network == "host" or (plan.run is not None and plan.run.uts == "host")
    return plan.hostname or (context.host.name if uses_host_name else context.id[:12])


def has_init(plan: ContainerPlan) -> bool:
    """Return True if the container gets an init process. The host PID namespace already has one."""
    return bool(plan.spec.init) and not (plan.run is not None and plan.run.pid == "host")


# -- arguments and environment -------------------------------------------------------------------------------
def build_args(spec: ContainerSpec, image: ImageConfig) -> list[str]:
    """Return the container's argv.

    Overriding the entrypoint also discards the image's command. An entrypoint of `[""]` clears it.
    """
    entrypoint = list(spec.command or image.entrypoint)
    if entrypoint == [""]:
        entrypoint = []
    command = () if spec.command else image.command
    arguments = [*entrypoint, *(spec.args or command)]
    if not arguments:
        raise EngineError(
            f'exec: "": image {spec.image} has no default command. Specify a command for the service',
            code="no_command",
            image=spec.image,
        )
    return arguments


def build_environment(plan: ContainerPlan, image: ImageConfig, hostname: str) -> list[str]:
    """Merge the default, image and task environments, in increasing order of precedence.

    An entry without `=` unsets the variable.
    """
    values = {"PATH": _DEFAULT_PATH, "HOSTNAME": hostname}
    # Matches Docker.
    if plan.spec.tty:
        values["TERM"] = "xterm"
    entries: Mapping[str, str] = {entry.partition("=")[0]: entry for entry in (*image.env, *plan.spec.env)}
    for name, entry in entries.items():
        if "=" in entry:
            values[name] = entry.partition("=")[2]
        else:
            values.pop(name, None)
    return [f"{name}={value}" for name, value in values.items()]


def _validate_working_dir(path: str) -> str:
    """Return the working directory. Raises EngineError for a relative path."""
    if path and not path.startswith("/"):
        raise EngineError(
            f"chdir to cwd: the working directory {path!r} is invalid, it needs to be an absolute path"
        )
    return path or "/"


# -- rlimits -------------------------------------------------------------------------------------------------
def _build_rlimits(spec: ContainerSpec, host: HostProperties) -> Sequence[Json]:
    """Return the default rlimits, overridden by the task's ulimits.

    The defaults are capped at the daemon's hard limit, which runc cannot exceed.
    """
    soft, hard = _DEFAULT_NOFILE
    if host.max_open_files >= 0:
        soft, hard = min(soft, host.max_open_files), min(hard, host.max_open_files)
    limits = {"nofile": (soft, hard)}
    for ulimit in spec.ulimits:
        limits[ulimit.name.lower()] = (ulimit.soft, ulimit.hard)
    unknown = sorted(limits.keys() - ULIMITS)
    if unknown:
        raise EngineError(f"invalid ulimit type: {unknown[0]}. Valid types: {', '.join(sorted(ULIMITS))}")
    return [
        {"type": f"RLIMIT_{name.upper()}", "soft": _to_rlimit(soft), "hard": _to_rlimit(hard)}
        for name, (soft, hard) in limits.items()
    ]


def _to_rlimit(limit: int) -> int:
    """Convert a ulimit value to an rlimit. Negative values mean unlimited."""
    return _RLIM_INFINITY if limit < 0 else limit
