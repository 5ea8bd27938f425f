"""Maps a task's `docker run` options to the container's HostConfig."""

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal_common.api.services.run_options import RunOptions
from worker.engines.docker.versions import (
    MIN_API_VERSION,
    PODMAN_UNSUPPORTED,
    EngineVersions,
    PodmanRelease,
    Unsupported,
)

Json = dict[str, Any]

_HANDLED_SEPARATELY = ("SecurityOpt", "SwapBytes", "Domainname", "MacAddress")
"""Options that are not HostConfig fields, or that must be merged with the service spec."""
_UNMASK_SYSTEM_PATHS = "systempaths=unconfined"
"""Security option that exposes all of /proc and /sys to the container."""
_MIN_PODMAN_RELEASE: Mapping[str, PodmanRelease] = {
    "runtime": PODMAN_UNSUPPORTED,
    "domainname": PODMAN_UNSUPPORTED,
    "mac_address": PODMAN_UNSUPPORTED,
    "device_cgroup_rule": (4, 5),
    "cgroupns": (5, 6),
}
"""First Podman release that honors each option through the Docker API."""


def build_host_config_overrides(run_options: RunOptions, host_config: Json, engine: EngineVersions) -> Json:
    """Return the fields to add to or replace in `host_config`, which was built from the rest of the plan."""
    if run_options.annotation and not engine.supports((1, 43), min_podman_version=(5, 1)):
        raise Unsupported(engine.describe_unsupported("--annotation", (1, 43), min_podman_version=(5, 1)))
    overrides: Json = {
        name: value
        for name, value in msgspec.to_builtins(run_options).items()
        if name not in _HANDLED_SEPARATELY
    }
    if run_options.security_opt:
        options = [option for option in run_options.security_opt if option != _UNMASK_SYSTEM_PATHS]
        overrides["SecurityOpt"] = [*host_config.get("SecurityOpt", []), *options]
    if _UNMASK_SYSTEM_PATHS in run_options.security_opt:
        # Empty lists override the engine's default masked and read-only paths.
        overrides |= {"MaskedPaths": [], "ReadonlyPaths": []}
    if run_options.memory_swap is not None:
        # Docker's limit is memory plus swap.
        if run_options.memory_swap < 0:
            overrides["MemorySwap"] = -1
        else:
            overrides["MemorySwap"] = host_config.get("Memory", 0) + run_options.memory_swap
    return overrides


def adapt_run_options_for_podman(run_options: RunOptions, host_config: Json, engine: EngineVersions) -> Json:
    """Adapt the HostConfig for Podman. Raises Unsupported for options that Podman would ignore."""
    for option, min_release in _MIN_PODMAN_RELEASE.items():
        if getattr(run_options, option) and not engine.supports(
            MIN_API_VERSION, min_podman_version=min_release
        ):
            raise Unsupported(
                engine.describe_unsupported(
                    f"--{option.replace('_', '-')}", MIN_API_VERSION, min_podman_version=min_release
                )
            )
    if (run_options.memory_swap or 0) < 0:
        raise Unsupported(
            "--memory-swap -1 is not supported on Podman. Set a limit, or schedule the service on nodes "
            "that run Docker",
            code="requires_docker",
            feature="--memory-swap -1",
        )
    if _UNMASK_SYSTEM_PATHS not in run_options.security_opt:
        return host_config
    remaining = {
        name: value for name, value in host_config.items() if name not in ("MaskedPaths", "ReadonlyPaths")
    }
    return {**remaining, "SecurityOpt": [*host_config.get("SecurityOpt", []), _UNMASK_SYSTEM_PATHS]}
