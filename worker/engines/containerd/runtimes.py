"""OCI runtime selection: runc by default, or the runtime set by the service or node."""

from collections.abc import Mapping

import msgspec

from worker.interfaces import EngineError

RUNC, CRUN = "runc", "crun"


class RuntimeConfig(msgspec.Struct, frozen=True):
    """An entry under `runtimes` in daemon.json."""

    path: str = ""


class RuntimeSettings(msgspec.Struct, frozen=True, kw_only=True, rename="kebab"):
    """Runtime settings from dockerd's daemon.json."""

    default_runtime: str = RUNC
    """Used by services that specify no runtime."""
    runtimes: Mapping[str, RuntimeConfig] = {}
    """Additional runtimes, keyed by name."""

    @property
    def binaries(self) -> Mapping[str, str]:
        """Runtime binaries keyed by name. Always includes runc and crun."""
        return {
            RUNC: RUNC,
            CRUN: CRUN,
            # Listed last, so that node settings can override the built-in names.
            **{name: runtime.path or name for name, runtime in self.runtimes.items()},
        }


def resolve_runtime_binary(requested: str, settings: RuntimeSettings, *, unified_cgroups: bool) -> str:
    """Return the binary for the requested runtime, or for the node's default if `requested` is empty.

    Raises EngineError.
    """
    name = requested or settings.default_runtime
    if name not in settings.binaries:
        raise EngineError(
            f"unknown or invalid runtime name: {name}. Available runtimes on this node: "
            f"{', '.join(sorted(settings.binaries))}",
            code="unknown_runtime",
            runtime=name,
            available=sorted(settings.binaries),
        )
    if name == CRUN and not unified_cgroups:
        raise EngineError(
            "runtime crun requires the unified cgroup v2 hierarchy. Use a different runtime, or boot the "
            "host with systemd.unified_cgroup_hierarchy=1",
            code="cgroup_v2_required",
            runtime=name,
        )
    return settings.binaries[name]
