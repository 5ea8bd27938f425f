"""Flags for service options that have no field in the Docker API.

The flags are generated from `shoal_common.api.services.service_options`. Values stay strings here and are
parsed by `stack_specs.options.service_options`, so that flags, labels and stack file keys share one syntax.

Users often try `docker run` flags on a service. `RUN_OPTIONS` lists the supported ones, and `RUN_FLAG_HINTS`
supplies the "unknown flag" hint for the rest.
"""

from collections.abc import Iterable, Mapping

from shoal.client.flags.parser import LIST, TEXT, TEXT_DURATION, Flag, FlagType
from shoal_common.api.services import service_options
from shoal_common.api.services.service_options import Option, ValueSyntax, iter_option_flags

_FLAG_TYPES: Mapping[ValueSyntax, FlagType] = {
    **dict.fromkeys((ValueSyntax.DURATION, ValueSyntax.DURATION_OR_OFF), TEXT_DURATION),
    **dict.fromkeys((ValueSyntax.COUNT, ValueSyntax.UNSIGNED), FlagType("uint")),
    **dict.fromkeys((ValueSyntax.NUMBER, ValueSyntax.SWAPPINESS), FlagType("int")),
    **dict.fromkeys((ValueSyntax.SIZE, ValueSyntax.SWAP), FlagType("bytes")),
    **dict.fromkeys(
        (
            ValueSyntax.ENTRIES,
            ValueSyntax.DEPENDENCIES,
            ValueSyntax.DEVICES,
            ValueSyntax.ROUTES,
            ValueSyntax.NETWORKS,
            ValueSyntax.DESTINATIONS,
        ),
        LIST,
    ),
    **dict.fromkeys((ValueSyntax.DISK_WEIGHTS, ValueSyntax.DISK_BYTES, ValueSyntax.DISK_OPERATIONS), LIST),
    ValueSyntax.PERCENTAGE: FlagType("percent"),
    ValueSyntax.HEADERS: FlagType("map", repeatable=True),
    ValueSyntax.PAIRS: FlagType("map", repeatable=True),
    ValueSyntax.SWITCH: FlagType("", is_boolean=True),
}
"""Flag type for each value syntax. Unlisted syntaxes are plain strings."""


def _build_flags(options: Iterable[Option], group: str = "") -> tuple[Flag, ...]:
    return tuple(
        Flag(
            name,
            _FLAG_TYPES.get(row.syntax, TEXT),
            row.help,
            default=row.default,
            complete=row.complete,
            group=group,
        )
        for name, _, row in iter_option_flags(options)
    )


SHOAL_OPTIONS = _build_flags(service_options.OPTIONS)
"""Options with no Docker equivalent, for either services or containers."""
RUN_OPTIONS = _build_flags(service_options.RUN_OPTIONS, "Container options (same as `shoal run`)")
"""Options that Docker supports only for `run`, and Shoal also supports for services."""

RUN_FLAG_HINTS: Mapping[str, str] = {
    "add-host": "use --host NAME:IP",
    "attach": "tasks run in the background. Attach to a task with `shoal attach TASK`",
    "cidfile": "container IDs change when tasks are replaced. List the tasks with `shoal service ps -q`",
    "cpu-count": "this option is Windows-only",
    "cpu-percent": "this option is Windows-only",
    "cpus": "use --limit-cpu",
    "detach-keys": "use this option with `shoal attach`",
    "disable-content-trust": "this option was removed from Docker",
    "expose": "all ports are reachable between services on the same network",
    "group-add": "use --group",
    "io-maxbandwidth": "this option is Windows-only",
    "io-maxiops": "this option is Windows-only",
    "ip": (
        "task IP addresses are assigned automatically. Use the service name or virtual IP as a stable address"
    ),
    "ip6": "task IP addresses are assigned automatically",
    "kernel-memory": "Linux no longer supports kernel memory limits",
    "label-file": "use --container-label KEY=VALUE",
    "link": "services on the same network can resolve each other by name",
    "link-local-ip": "task IP addresses are assigned automatically",
    "memory": "use --limit-memory",
    "network-alias": "use --network name=NETWORK,alias=NAME",
    "pids-limit": "use --limit-pids",
    "platform": "use --constraint node.platform.arch==x86_64",
    "publish-all": "use --publish for each port",
    "pull": "the registry is checked for the image each time a task starts",
    "restart": "use --restart-condition (none, on-failure or any) and --restart-max-attempts",
    "rm": (
        "finished tasks are removed automatically. Set how many are retained with `shoal swarm update "
        "--task-history-limit`"
    ),
    "sig-proxy": "use this option with `shoal attach`",
    "stop-timeout": "use --stop-grace-period with a duration such as 30s",
    "tmpfs": "use --mount type=tmpfs,target=PATH",
    "use-api-socket": "use --mount type=bind,source=/var/run/docker.sock,target=/var/run/docker.sock",
    "volume": "use --mount type=volume,source=NAME,target=PATH, or type=bind for a host directory",
    "volume-driver": "use --mount type=volume,volume-driver=DRIVER,source=NAME,target=PATH",
    "volumes-from": (
        "tasks may run on a different node from the source container. Mount its volumes by name instead"
    ),
}
"""For each unsupported `run` flag, the service equivalent or the reason there is none."""

SHORT_FLAG_HINTS: Mapping[str, str] = {
    "net": "use --network",
    **{
        letter: RUN_FLAG_HINTS[name]
        for letter, name in {"a": "attach", "m": "memory", "P": "publish-all", "v": "volume"}.items()
    },
    "c": "use --cpu-shares",
}
"""Hints for unsupported short flags."""
