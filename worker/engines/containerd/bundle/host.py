"""Detection of the host properties that affect OCI specs."""

import gzip
import platform
import re
import resource
import shutil
import socket
from contextlib import suppress
from functools import cache
from pathlib import Path

from worker.engines.containerd.bundle.apparmor import load_default_profile
from worker.engines.containerd.bundle.context import HostProperties
from worker.engines.host_dns import read_host_resolv_conf, read_text_or_empty

_ARCHITECTURES = {
    "x86_64": "amd64",
    "aarch64": "arm64",
    "i686": "386",
    "armv7l": "arm",
    "armv6l": "arm",
    "loongarch64": "loong64",
}
"""Maps `uname -m` names to image platform architectures."""
_INIT_BINARIES = ("docker-init", "tini-static", "catatonit")
"""Statically linked init binaries, which work in any image."""
_COMPAT_KERNEL_OPTIONS = {
    "SCMP_ARCH_X32": ("CONFIG_X86_X32_ABI=y", "CONFIG_X86_X32=y"),
    "SCMP_ARCH_X86": ("CONFIG_IA32_EMULATION=y",),
}
"""Kernel config options that enable each compatibility architecture on x86_64."""
_GPU_HOOK = "nvidia-container-runtime-hook"
"""NVIDIA runtime hook that injects GPUs before a container starts."""


def read_host_properties(root: Path = Path("/")) -> HostProperties:
    """Read the host properties and load the default AppArmor profile. Raises EngineError.

    Cheap enough to call for every container, because nameservers and profiles can change at runtime.
    """
    kernel = read_text_or_empty(root / "proc/sys/kernel/osrelease").strip()
    release = re.match(r"(\d+)\.(\d+)", kernel)
    # The daemon can only grant capabilities that it holds.
    effective = re.search(r"^CapEff:\s*(\w+)", read_text_or_empty(root / "proc/self/status"), re.MULTILINE)
    cgroup_root = root / "sys/fs/cgroup"
    # This file exists only in pure cgroup v2 mode.
    unified = (cgroup_root / "cgroup.controllers").exists()
    # The cgroup v2 root has no limit files, so probe its children.
    swap, weight = (
        ("*/memory.swap.max", "*/io.weight")
        if unified
        else ("memory/memory.memsw.limit_in_bytes", "blkio/blkio.weight")
    )
    return HostProperties(
        name=socket.gethostname(),
        architecture=_ARCHITECTURES.get(platform.machine(), platform.machine()),
        kernel=(int(release[1]), int(release[2])) if release else (0, 0),
        unsupported_architectures=_detect_unsupported_architectures(root, kernel)
        if platform.machine() == "x86_64"
        else (),
        unified_cgroups=unified,
        capabilities=int(effective[1], 16) if effective else 0,
        max_open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        supports_swap_limit=any(cgroup_root.glob(swap)),
        supports_io_weight=any(cgroup_root.glob(weight)),
        thermal_throttle_paths=tuple(
            f"/{throttle_dir.relative_to(root)}"
            for throttle_dir in sorted(root.glob("sys/devices/system/cpu/cpu*/thermal_throttle"))
        ),
        apparmor_profile=load_default_profile(root, shutil.which("apparmor_parser")),
        init=next((path for name in _INIT_BINARIES if (path := shutil.which(name))), ""),
        gpu_hook=shutil.which(_GPU_HOOK) or "",
        hosts=read_text_or_empty(root / "etc/hosts"),
        resolv_conf=read_host_resolv_conf(root),
    )


@cache
def _detect_unsupported_architectures(root: Path, release: str) -> tuple[str, ...]:
    """Return the architectures that the kernel cannot run, or none if its config is unavailable."""
    kernel_config = read_text_or_empty(root / f"boot/config-{release}")
    with suppress(OSError, EOFError):
        kernel_config = kernel_config or gzip.decompress((root / "proc/config.gz").read_bytes()).decode(
            errors="replace"
        )
    return tuple(
        name
        for name, settings in _COMPAT_KERNEL_OPTIONS.items()
        if kernel_config and not any(setting in kernel_config for setting in settings)
    )
