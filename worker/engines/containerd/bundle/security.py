"""Container security options and Linux capabilities.

Options use the `docker run --security-opt` syntax. Unknown options are rejected, because ignoring one could
give a container more privileges than intended. The defaults match Docker's, so that images work on both
engines.
"""

from collections.abc import Sequence

from shoal_common.api.values import Value
from worker.engines.docker.create import build_security_options
from worker.interfaces import ContainerPlan, EngineError

UNCONFINED = "unconfined"
"""Option value that disables a security profile."""
_BOOLEAN_VALUES = {"": True, "true": True, "1": True, "false": False, "0": False}
"""Boolean spellings that Docker accepts. A bare `no-new-privileges` means true."""


class SecurityOptions(Value, frozen=True, kw_only=True):
    """Parsed security options of a container."""

    privileged: bool = False
    no_new_privileges: bool = False
    writable_cgroups: bool = False
    bare_system_paths: bool = False
    """Leave /proc and /sys unmasked (`systempaths=unconfined`)."""
    seccomp: str = ""
    """JSON profile, `unconfined`, or empty for the default."""
    apparmor: str = ""
    """Profile name, or empty for the default."""


def resolve_security_options(plan: ContainerPlan) -> SecurityOptions:
    """Combine the security options from a task's spec and its `docker run` options."""
    run = plan.run
    privileged = run is not None and run.privileged
    options = [*build_security_options(plan.spec.privileges), *(run.security_opt if run is not None else ())]
    return _parse_options(options, privileged=privileged)


def _parse_options(options: Sequence[str], *, privileged: bool) -> SecurityOptions:
    """Parse `--security-opt` values.

    SELinux labels are ignored, as in dockerd without --selinux-enabled. Privileged mode only relaxes the
    defaults, and options can tighten them again.
    """
    values: dict[str, str | bool] = {"writable_cgroups": privileged, "bare_system_paths": privileged}
    for option in options:
        # Docker still accepts the legacy colon separator, as in seccomp:unconfined.
        separator_index = min(
            (
                separator_index
                for separator_index in (option.find("="), option.find(":"))
                if separator_index > 0
            ),
            default=len(option),
        )
        name, value = option[:separator_index], option[separator_index + 1 :]
        match name:
            case "no-new-privileges" | "writable-cgroups" if value in _BOOLEAN_VALUES:
                values[name.replace("-", "_")] = _BOOLEAN_VALUES[value]
            case "seccomp" | "apparmor" if value:
                values[name] = value
            case "systempaths" if value == UNCONFINED:
                values["bare_system_paths"] = True
            case "label" | "disable":
                pass
            case _:
                raise EngineError(f"invalid --security-opt: {option[:80]!r}")
    return SecurityOptions(privileged=privileged, **values)  # type: ignore[arg-type]


# -- capabilities --------------------------------------------------------------------------------------------
_ALL_CAPABILITIES = [
    "chown",
    "dac_override",
    "dac_read_search",
    "fowner",
    "fsetid",
    "kill",
    "setgid",
    "setuid",
    "setpcap",
    "linux_immutable",
    "net_bind_service",
    "net_broadcast",
    "net_admin",
    "net_raw",
    "ipc_lock",
    "ipc_owner",
    "sys_module",
    "sys_rawio",
    "sys_chroot",
    "sys_ptrace",
    "sys_pacct",
    "sys_admin",
    "sys_boot",
    "sys_nice",
    "sys_resource",
    "sys_time",
    "sys_tty_config",
    "mknod",
    "lease",
    "audit_write",
    "audit_control",
    "setfcap",
    "mac_override",
    "mac_admin",
    "syslog",
    "wake_alarm",
    "block_suspend",
    "audit_read",
    "perfmon",
    "bpf",
    "checkpoint_restore",
]
"""Indexed by kernel capability number."""
_DEFAULT_CAPABILITIES = [
    "chown",
    "dac_override",
    "fsetid",
    "fowner",
    "mknod",
    "net_raw",
    "setgid",
    "setuid",
    "setfcap",
    "setpcap",
    "net_bind_service",
    "sys_chroot",
    "kill",
    "audit_write",
]
"""Docker's default capability set."""


def resolve_capabilities(
    added: Sequence[str], dropped: Sequence[str], *, privileged: bool, available: int
) -> list[str]:
    """Return the container's capabilities.

    `available` is a bitmask of the capabilities that the host supports. Raises EngineError for any other.
    """
    supported = [
        _canonical_name(name) for number, name in enumerate(_ALL_CAPABILITIES) if available >> number & 1
    ]
    # As in Docker, `--cap-drop` has no effect on a privileged container.
    if privileged:
        return supported
    add, drop = (_normalize_capabilities(names, supported) for names in (added, dropped))
    if "ALL" in add:
        return [name for name in supported if name not in drop]
    defaults = (
        []
        if "ALL" in drop
        else [
            name
            for name in map(_canonical_name, _DEFAULT_CAPABILITIES)
            if name in supported and name not in drop
        ]
    )
    return list(dict.fromkeys((*defaults, *add)))


def _canonical_name(name: str) -> str:
    """Return the capability name in `CAP_*` form."""
    return name.upper() if name.upper().startswith("CAP_") else f"CAP_{name.upper()}"


def _normalize_capabilities(names: Sequence[str], supported: Sequence[str]) -> list[str]:
    """Convert the names to `CAP_*` form. Raises EngineError if one is unknown or unsupported."""
    normalized = ["ALL" if name.upper() == "ALL" else _canonical_name(name) for name in names]
    for name in normalized:
        if name != "ALL" and name not in supported:
            raise EngineError(f'unknown capability, or not supported on this host: "{name}"')
    return normalized
