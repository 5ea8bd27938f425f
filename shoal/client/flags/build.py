"""Flags of `build` and their Engine API query parameters.

The engine provides the classic builder and BuildKit. The `buildx` plugin exposes BuildKit features that the
Engine API lacks. These tables record which builder each flag requires.
"""

from collections.abc import Iterator, Mapping

from shoal.client.flags.key_values import DISABLE_CONTENT_TRUST, EXTRA_HOSTS, LABELS, ULIMIT
from shoal.client.flags.parser import BYTES, INT, LIST, SWAP_BYTES, SWITCH, TEXT, Flag, Flags

# -- engine builder flags ------------------------------------------------------------------------------------
QUERY_PARAMS: Mapping[Flag, str] = {
    Flag("cgroup-parent", TEXT, "Parent cgroup for RUN instructions"): "cgroupparent",
    Flag("cpu-period", INT, "CPU CFS period, in microseconds"): "cpuperiod",
    Flag("cpu-quota", INT, "CPU CFS quota, in microseconds per period"): "cpuquota",
    Flag("cpu-shares", INT, "Relative CPU weight", short="c"): "cpushares",
    Flag("cpuset-cpus", TEXT, "Allowed CPUs (e.g. 0-3 or 0,1)"): "cpusetcpus",
    Flag("cpuset-mems", TEXT, "Allowed NUMA memory nodes (e.g. 0-3 or 0,1)"): "cpusetmems",
    Flag("force-rm", SWITCH, "Remove intermediate containers even if the build fails"): "forcerm",
    Flag("memory", BYTES, "Memory limit for RUN instructions", short="m"): "memory",
    Flag("memory-swap", SWAP_BYTES, "Combined memory and swap limit (-1 for unlimited)"): "memswap",
    Flag(
        "network", TEXT, "Network mode for RUN instructions", default='"default"', complete="network"
    ): "networkmode",
    Flag("no-cache", SWITCH, "Disable the build cache"): "nocache",
    Flag(
        "platform", TEXT, "Target platform (e.g. linux/arm64)", env_var="DOCKER_DEFAULT_PLATFORM"
    ): "platform",
    Flag("pull", SWITCH, "Check the registry for newer base images"): "pull",
    Flag("shm-size", BYTES, "Size of /dev/shm"): "shmsize",
    Flag("squash", SWITCH, "Merge the new layers into a single layer"): "squash",
    Flag("target", TEXT, "Target build stage"): "target",
}
"""Flags that map directly to a query parameter."""

OTHER_FLAGS = (
    Flag("add-host", EXTRA_HOSTS, "Additional /etc/hosts entries (HOST:IP)"),
    Flag("build-arg", LIST, "Build arguments (NAME=VALUE)"),
    Flag("cache-from", LIST, "Images to use as a layer cache"),
    Flag("compress", SWITCH, "Accepted for compatibility (no effect)", hidden=True),
    DISABLE_CONTENT_TRUST,
    Flag(
        "file",
        TEXT,
        "Path to the Dockerfile, or - for stdin",
        short="f",
        default='"PATH/Dockerfile"',
        complete="file",
    ),
    Flag("iidfile", TEXT, "Output file for the image ID", complete="file"),
    Flag("label", LABELS, "Image labels"),
    Flag("quiet", SWITCH, "Print only the image ID", short="q"),
    Flag("rm", SWITCH, "Remove intermediate containers", default="true"),
    Flag("secret", LIST, "Build secrets (id=NAME,src=FILE or id=NAME,env=VARIABLE)"),
    Flag("security-opt", LIST, "Security options"),
    Flag("ssh", LIST, "SSH agent socket or keys for the build (default or ID=SOCKET|KEY[,KEY])"),
    Flag("tag", LIST, "Image name and optional tag (NAME[:TAG])", short="t"),
    Flag("ulimit", ULIMIT, "Process resource limits (NAME=SOFT[:HARD])"),
)

BUILDKIT_SESSION_FLAGS = ("secret", "ssh")
"""Flags that require a BuildKit session."""

# -- buildx flags --------------------------------------------------------------------------------------------
BUILDX_FLAGS = tuple(
    Flag(
        name, kind, "Passed to docker buildx", short={"output": "o", "debug": "D"}.get(name, ""), hidden=True
    )
    for kind, names in (
        (LIST, "allow annotation attest build-context cache-to no-cache-filter output policy"),
        (TEXT, "builder call metadata-file progress provenance sbom"),
        (SWITCH, "check debug load push"),
    )
    for name in names.split()
)
"""Flags that only the `buildx` plugin supports."""
BUILDX_NOOP_VALUES = {
    "load": ("true",),
    "progress": ("auto", "plain", "tty"),
    "provenance": ("false",),
    "push": ("false",),
    "sbom": ("false",),
}
"""Values that match the engine builder's behavior and so do not require buildx."""
CLASSIC_ONLY_FLAGS = (
    "cpu-period",
    "cpu-quota",
    "cpu-shares",
    "cpuset-cpus",
    "cpuset-mems",
    "memory",
    "memory-swap",
    "security-opt",
    "squash",
)
"""Flags that BuildKit ignores. Setting one selects the classic builder."""


def find_buildx_only_flag(flags: Flags) -> str:
    """Return a flag that requires buildx, or an empty string if the Engine API is sufficient."""
    for flag in BUILDX_FLAGS:
        if flag.name in flags and str(flags.value(flag.name)).lower() not in BUILDX_NOOP_VALUES.get(
            flag.name, ()
        ):
            return f"--{flag.name}"
    if "," in flags.text("platform"):
        return "--platform with multiple values"
    # The API accepts image names but not cache backends such as type=local,src=DIR.
    if any("=" in source for source in flags.get_list("cache-from")):
        return "--cache-from type=..."
    return ""


def to_buildx_args(flags: Flags) -> Iterator[str]:
    """Convert the flags to `docker buildx build` arguments."""
    for name in flags.names():
        value = flags.value(name)
        if name == DISABLE_CONTENT_TRUST.name:
            continue
        if isinstance(value, bool):
            yield f"--{name}" if value else f"--{name}=false"
            continue
        for item in value if isinstance(value, list | tuple) else (value,):
            text = "{Name}={Soft}:{Hard}".format(**item) if name == "ulimit" else str(item)
            # These flags take an optional value, so they need the --NAME=VALUE form.
            yield from (f"--{name}={text}",) if name in ("provenance", "sbom") else (f"--{name}", text)
