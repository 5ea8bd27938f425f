"""Flags of `service create` and `service update`.

Scalar flags are shared. For each list, `create` has one repeatable flag and `update` has --NAME-add and
--NAME-rm. Names match the Docker CLI. Shoal-specific flags are in `service_options`.
"""

from collections.abc import Iterable

from shoal.client.flags.attachments import CONFIG, MOUNT, NETWORK, SECRET
from shoal.client.flags.key_values import (
    ADDRESSES,
    CREDENTIAL_SPEC,
    DNS_SEARCH,
    ENV,
    EXTRA_HOSTS,
    GENERIC_RESOURCES,
    LABELS,
    PREFERENCES,
    ULIMIT,
)
from shoal.client.flags.parser import (
    BYTES,
    COMMAND,
    DECIMAL,
    DURATION,
    FLOAT,
    INT,
    LIST,
    POSITIVE_DURATION,
    SWITCH,
    TEXT,
    UINT,
    Flag,
    FlagType,
)
from shoal.client.flags.ports import PORTS, REMOVED_PORTS
from shoal.client.flags.service_options import RUN_OPTIONS, SHOAL_OPTIONS

UNITS = "(ns|us|ms|s|m|h)"
DETACH = Flag("detach", SWITCH, "Do not wait for the operation to complete", short="d")
QUIET_PROGRESS = Flag("quiet", SWITCH, "Hide progress output", short="q")

# -- shared flags --------------------------------------------------------------------------------------------
_COMMON = (
    DETACH,
    QUIET_PROGRESS,
    Flag("workdir", TEXT, "Container working directory", short="w"),
    Flag("user", TEXT, "User to run as (NAME|UID[:GROUP|GID])", short="u"),
    Flag("credential-spec", CREDENTIAL_SPEC, "Managed service account credential spec (Windows)"),
    Flag("hostname", TEXT, "Container hostname (supports templates)"),
    Flag("entrypoint", COMMAND, "Override the image's ENTRYPOINT"),
    Flag("cap-add", LIST, "Linux capabilities to add"),
    Flag("cap-drop", LIST, "Linux capabilities to drop"),
    Flag("limit-cpu", DECIMAL, "CPU limit per task"),
    Flag("limit-memory", BYTES, "Memory limit per task"),
    Flag("limit-pids", INT, "Maximum number of processes per task (0 for unlimited)"),
    Flag("reserve-cpu", DECIMAL, "CPU reservation per task"),
    Flag("reserve-memory", BYTES, "Memory reservation per task"),
    Flag(
        "stop-grace-period",
        DURATION,
        f"Time to wait for a task to stop before killing it {UNITS}",
        default="10s",
    ),
    Flag("stop-signal", TEXT, "Signal used to stop a task"),
    Flag("replicas", UINT, "Number of tasks"),
    Flag("replicas-max-per-node", UINT, "Maximum number of tasks per node (0 for unlimited)"),
    Flag("max-concurrent", UINT, "Maximum number of concurrent job tasks (default: same as --replicas)"),
    Flag(
        "restart-condition",
        TEXT,
        "Restart condition: none, on-failure or any",
        default='"any"',
        complete="none|on-failure|any",
    ),
    Flag("restart-delay", DURATION, f"Delay before restarting a task {UNITS}", default="5s"),
    Flag("restart-max-attempts", UINT, "Maximum restart attempts per task"),
    Flag("restart-window", DURATION, f"Time window for counting restart attempts {UNITS}"),
    Flag(
        "endpoint-mode",
        TEXT,
        "Service discovery mode: vip or dnsrr",
        default='"vip"',
        complete="vip|dnsrr",
    ),
    Flag("with-registry-auth", SWITCH, "Forward registry credentials to the nodes that run the tasks"),
    Flag("no-resolve-image", SWITCH, "Skip the registry lookup of the image's digest and platforms"),
    Flag("log-driver", TEXT, "Logging driver"),
    Flag("log-opt", LIST, "Log driver options"),
    Flag("health-cmd", TEXT, "Health check command"),
    Flag("health-interval", POSITIVE_DURATION, "Health check interval (ms|s|m|h)"),
    Flag("health-timeout", POSITIVE_DURATION, "Health check timeout (ms|s|m|h)"),
    Flag("health-retries", INT, "Consecutive failed checks before a task is marked unhealthy"),
    Flag(
        "health-start-period",
        POSITIVE_DURATION,
        "Startup grace period during which failed checks are not counted (ms|s|m|h)",
    ),
    Flag(
        "health-start-interval", POSITIVE_DURATION, "Health check interval during the start period (ms|s|m|h)"
    ),
    Flag("no-healthcheck", SWITCH, "Disable the image's health check"),
    Flag("tty", SWITCH, "Allocate a TTY for each task", short="t"),
    Flag("read-only", SWITCH, "Make the root filesystem read-only"),
    Flag("init", SWITCH, "Run an init process as PID 1 to forward signals and reap zombies"),
    Flag("isolation", TEXT, "Container isolation mode (Windows)"),
    *SHOAL_OPTIONS,
    Flag("oom-score-adj", INT, "OOM score adjustment (-1000 to 1000)"),
    Flag("interactive", SWITCH, "Keep stdin open for `shoal attach`", short="i"),
    *RUN_OPTIONS,
)
# There are about a hundred flags, so the help output groups them.
_HEALTH_PREFIXES = ("health-", "no-healthcheck", "readiness-", "restart-")
COMMON = tuple(
    flag._replace(group="Health, readiness and restarts") if flag.name.startswith(_HEALTH_PREFIXES) else flag
    for flag in _COMMON
)


def _build_rollout_flags(name: str, past_tense: str, actions: str) -> tuple[Flag, ...]:
    """Build the --update-* or --rollback-* flags. `actions` lists the failure actions, separated by |."""
    flags = (
        Flag(
            f"{name}-parallelism", UINT, f"Number of tasks {past_tense} in parallel (0 for all)", default="1"
        ),
        Flag(f"{name}-delay", DURATION, f"Delay between batches of tasks {UNITS}", default="0s"),
        Flag(
            f"{name}-monitor",
            DURATION,
            f"Time to monitor each task for failure after it is {past_tense} {UNITS}",
            default="5s",
        ),
        Flag(
            f"{name}-failure-action",
            TEXT,
            f"Action on {name} failure: {actions.replace('|', ', ')}",
            default='"pause"',
            complete=actions,
        ),
        Flag(f"{name}-max-failure-ratio", FLOAT, "Fraction of tasks allowed to fail (0 to 1)", default="0"),
        Flag(
            f"{name}-order",
            TEXT,
            "Task replacement order: start-first or stop-first",
            default='"stop-first"',
            complete="start-first|stop-first",
        ),
    )
    return tuple(flag._replace(group="Updates and rollbacks") for flag in flags)


ROLLOUT = _build_rollout_flags("update", "updated", "pause|continue|rollback") + _build_rollout_flags(
    "rollback", "rolled back", "pause|continue"
)

# -- service create ------------------------------------------------------------------------------------------
CREATE = (
    *COMMON,
    *ROLLOUT,
    Flag("name", TEXT, "Service name"),
    Flag(
        "mode",
        TEXT,
        "Scheduling mode: replicated, global, replicated-job or global-job",
        default='"replicated"',
        complete="replicated|global|replicated-job|global-job",
    ),
    Flag("label", LABELS, "Service labels", short="l"),
    Flag("container-label", LABELS, "Container labels"),
    Flag("env", ENV, "Environment variables", short="e"),
    Flag("env-file", LIST, "Files to read environment variables from", complete="file"),
    Flag("mount", MOUNT, "Filesystem mounts"),
    Flag("constraint", LIST, "Node placement constraints"),
    Flag("placement-pref", PREFERENCES, "Placement preferences (e.g. spread=node.labels.rack)"),
    Flag("network", NETWORK, "Networks to attach to", complete="network"),
    Flag("secret", SECRET, "Secrets to mount in the containers", complete="secret"),
    Flag("config", CONFIG, "Configs to mount in the containers", complete="config"),
    Flag(
        "publish",
        PORTS,
        "Ports to publish ([PUBLISHED:]TARGET[/PROTOCOL] or target=...,published=...)",
        short="p",
    ),
    Flag("group", LIST, "Supplementary groups for the container user"),
    Flag("dns", ADDRESSES, "Custom DNS servers"),
    Flag("dns-option", LIST, "DNS resolver options"),
    Flag("dns-search", DNS_SEARCH, "DNS search domains"),
    Flag("host", EXTRA_HOSTS, "Additional /etc/hosts entries (HOST:IP)"),
    Flag("sysctl", LIST, "Kernel parameters"),
    Flag("ulimit", ULIMIT, "Process resource limits (NAME=SOFT[:HARD])"),
    Flag(
        "generic-resource",
        GENERIC_RESOURCES,
        "User-defined resources to reserve per task (e.g. gpu=2)",
    ),
)


# -- service update ------------------------------------------------------------------------------------------
def _build_add_rm_flags(
    name: str, add_type: FlagType, description: str, *, remove_type: FlagType = LIST, complete: str = ""
) -> Iterable[Flag]:
    """Yield the --NAME-add and --NAME-rm flags for a list.

    Entries are usually removed by name, so `remove_type` defaults to plain strings.
    """
    yield Flag(f"{name}-add", add_type, f"Add or update {description}", complete=complete)
    yield Flag(f"{name}-rm", remove_type, f"Remove {description}", complete=complete)


UPDATE = (
    *(flag._replace(default="") for flag in (*COMMON, *ROLLOUT)),
    Flag("image", TEXT, "Container image"),
    Flag("no-readiness", SWITCH, "Remove the readiness check"),
    Flag("no-primary", SWITCH, "Remove the primary check"),
    Flag("no-schedule", SWITCH, "Remove the schedule"),
    Flag("no-autoscale", SWITCH, "Disable autoscaling and keep the current replica count"),
    Flag("no-web", SWITCH, "Remove all HTTP ingress hostnames and options"),
    Flag("web-rm", LIST, "Remove an HTTP ingress hostname (HOST[/PATH])"),
    Flag("args", COMMAND, "Container command arguments"),
    Flag("rollback", SWITCH, "Roll back to the previous service spec"),
    Flag("pause", SWITCH, "Pause the running update after the current batch of tasks"),
    Flag("continue", SWITCH, "Resume a paused update"),
    Flag("force", SWITCH, "Replace the tasks even if nothing changed"),
    *_build_add_rm_flags("label", LABELS, "a service label"),
    *_build_add_rm_flags("container-label", LABELS, "a container label"),
    *_build_add_rm_flags("env", ENV, "an environment variable"),
    *_build_add_rm_flags("mount", MOUNT, "a mount by target path"),
    *_build_add_rm_flags("constraint", LIST, "a placement constraint"),
    *_build_add_rm_flags("placement-pref", PREFERENCES, "a placement preference", remove_type=PREFERENCES),
    *_build_add_rm_flags("network", NETWORK, "a network", complete="network"),
    *_build_add_rm_flags("secret", SECRET, "a secret", complete="secret"),
    *_build_add_rm_flags("config", CONFIG, "a config", complete="config"),
    *_build_add_rm_flags("publish", PORTS, "a published port by target port", remove_type=REMOVED_PORTS),
    *_build_add_rm_flags("group", LIST, "a supplementary group"),
    *_build_add_rm_flags("dns", ADDRESSES, "a DNS server"),
    *_build_add_rm_flags("dns-option", LIST, "a DNS resolver option"),
    *_build_add_rm_flags("dns-search", DNS_SEARCH, "a DNS search domain"),
    *_build_add_rm_flags("host", EXTRA_HOSTS, "an /etc/hosts entry (HOST:IP)"),
    *_build_add_rm_flags("sysctl", LIST, "a kernel parameter"),
    *_build_add_rm_flags("ulimit", ULIMIT, "a process resource limit"),
    *_build_add_rm_flags("generic-resource", GENERIC_RESOURCES, "a user-defined resource"),
)
"""Defaults are hidden, because an unset flag leaves the current value unchanged."""
