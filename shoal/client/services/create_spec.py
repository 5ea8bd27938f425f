"""Conversion of `service create` flags to a ServiceSpec. Does no I/O: the caller resolves names.

The spec contains only the specified values. The managers apply the defaults.

`service update` has a separate implementation, because the Docker CLI treats the two commands differently:
create preserves list order and omits zeros, while `update_spec` sorts the lists that it modifies. Both must
match the Docker CLI exactly, or switching between clients would restart all tasks. tests/unit/shoal/cli/data
contains reference specs from the Docker CLI.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from shoal.client.errors import CliError
from shoal.client.flags import values
from shoal.client.flags.parser import Flags
from stack_specs.conversion import capabilities
from stack_specs.syntax import envfile

Spec = dict[str, Any]

RESTART_DEFAULTS: Mapping[str, Any] = {"Condition": "any", "Delay": 5_000_000_000, "MaxAttempts": 0}
"""The managers' default restart policy.

The policy is sent as a whole, so setting one flag requires values for the other fields.
"""
ROLLOUT_DEFAULTS: Mapping[str, Any] = {
    "Parallelism": 1,
    "Monitor": 5_000_000_000,
    "FailureAction": "pause",
    "MaxFailureRatio": 0,
    "Order": "stop-first",
}
ROLLOUT_FIELDS = ("Parallelism", "Delay", "Monitor", "FailureAction", "MaxFailureRatio", "Order")
RESTART_FLAGS = ("restart-condition", "restart-delay", "restart-max-attempts", "restart-window")
"""In the same order as the restart policy's fields."""
HEALTH_FLAGS = (
    "health-cmd",
    "health-interval",
    "health-timeout",
    "health-retries",
    "health-start-period",
    "health-start-interval",
)


def get_rollout_flags(name: str) -> tuple[str, ...]:
    """Return the flag names for "update" or "rollback", in the order of ROLLOUT_FIELDS."""
    suffixes = ("parallelism", "delay", "monitor", "failure-action", "max-failure-ratio", "order")
    return tuple(f"{name}-{suffix}" for suffix in suffixes)


class ResolvedIds:
    """Name-to-ID maps for the objects that flags reference. The caller resolves them to keep this module free
    of I/O.
    """

    def __init__(
        self,
        *,
        networks: Mapping[str, str] | None = None,
        secrets: Mapping[str, str] | None = None,
        configs: Mapping[str, str] | None = None,
    ) -> None:
        self.networks, self.secrets, self.configs = networks or {}, secrets or {}, configs or {}


# -- service spec --------------------------------------------------------------------------------------------
def build_service_spec(
    flags: Flags,
    image: str,
    args: Sequence[str],
    *,
    resolved_ids: ResolvedIds,
    read: Callable[[str], bytes],
    env: Mapping[str, str],
) -> Spec:
    """Build the ServiceSpec for `service create`."""
    task: Spec = {
        "ContainerSpec": _build_container_spec(
            flags, image, args, resolved_ids=resolved_ids, read=read, env=env
        ),
        "Resources": build_resources(flags),
        # Without these flags, the managers apply the default policy.
        "RestartPolicy": build_restart_policy(flags, {}) if flags.has_any(*RESTART_FLAGS) else None,
        "Placement": {
            "Constraints": flags.get_list("constraint"),
            "Preferences": build_placement_preferences(flags.get_list("placement-pref")),
            "MaxReplicas": flags.value("replicas-max-per-node"),
        },
        "Networks": build_network_attachments(flags.get_list("network"), resolved_ids.networks),
        "LogDriver": build_log_driver(flags),
        "ForceUpdate": 0,
    }
    endpoint = {"Mode": flags.text("endpoint-mode", "vip").lower(), "Ports": flags.get_list("publish")}
    spec: Spec = {
        "Name": flags.text("name"),
        "Labels": values.parse_key_values(flags.get_list("label")),
        "TaskTemplate": omit_empty(task),
        "Mode": _build_mode(flags),
        "EndpointSpec": omit_empty(endpoint),
    }
    is_job = "ReplicatedJob" in spec["Mode"] or "GlobalJob" in spec["Mode"]
    for field, name in (("UpdateConfig", "update"), ("RollbackConfig", "rollback")):
        if not flags.has_any(*get_rollout_flags(name)):
            continue
        if is_job:
            raise CliError("update and rollback configuration is not supported for jobs")
        spec[field] = build_rollout_config(flags, name, {})
    return spec


def _build_container_spec(
    flags: Flags,
    image: str,
    args: Sequence[str],
    *,
    resolved_ids: ResolvedIds,
    read: Callable[[str], bytes],
    env: Mapping[str, str],
) -> Spec:
    secrets = build_file_references(flags.get_list("secret"), resolved_ids.secrets, "secret")
    configs = build_file_references(flags.get_list("config"), resolved_ids.configs, "config")
    privileges = build_privileges(flags, resolved_ids.configs)
    if privileges:
        configs += build_credential_configs(flags, resolved_ids.configs)
    cap_add, cap_drop = capabilities.effective_capabilities(
        flags.get_list("cap-add"), flags.get_list("cap-drop")
    )
    dns = {
        "Nameservers": flags.get_list("dns"),
        "Search": flags.get_list("dns-search"),
        "Options": flags.get_list("dns-option"),
    }
    container = {
        "Image": image,
        "Labels": values.parse_key_values(flags.get_list("container-label")),
        "Command": flags.value("entrypoint"),
        "Args": list(args),
        "Hostname": flags.text("hostname"),
        "Env": build_environment(flags.get_list("env-file"), flags.get_list("env"), read=read, env=env),
        "Dir": flags.text("workdir"),
        "User": flags.text("user"),
        "Groups": flags.get_list("group"),
        "Privileges": privileges,
        # The Docker CLI always sends Init, but sends the other booleans only if they are true.
        "Init": flags.is_enabled("init"),
        "StopSignal": flags.text("stop-signal"),
        "TTY": flags.is_enabled("tty") or None,
        "OpenStdin": flags.is_enabled("interactive") or None,
        "ReadOnly": flags.is_enabled("read-only") or None,
        "Mounts": flags.get_list("mount"),
        "StopGracePeriod": flags.value("stop-grace-period"),
        "Healthcheck": build_healthcheck(flags),
        "Hosts": [format_hosts_line(entry) for entry in flags.get_list("host")],
        "DNSConfig": omit_empty(dns),
        "Secrets": secrets,
        "Configs": configs,
        "Isolation": flags.text("isolation"),
        "Sysctls": values.parse_key_values(flags.get_list("sysctl")),
        "CapabilityAdd": cap_add,
        "CapabilityDrop": cap_drop,
        "Ulimits": normalize_ulimits(flags.get_list("ulimit")),
        "OomScoreAdj": flags.number("oom-score-adj") or None,
    }
    return omit_empty(container)


def omit_empty(spec: Mapping[str, Any]) -> Spec:
    """Return the spec without fields that are None, "", [] or {}. Keeps False and 0."""
    return {key: value for key, value in spec.items() if value is not None and value not in ("", [], {})}


def _build_mode(flags: Flags) -> Spec:
    """Build the service mode. Raises CliError if a flag does not apply to the mode."""
    mode = flags.text("mode", "replicated")
    replicas, concurrent = flags.number("replicas"), flags.number("max-concurrent")
    if mode not in {"replicated", "global", "replicated-job", "global-job"}:
        raise CliError(
            f"Unknown mode: {mode}, only replicated, global, replicated-job and global-job are supported"
        )
    if mode.startswith("global"):
        if replicas is not None:
            raise CliError("replicas can only be used with replicated or replicated-job mode")
        if flags.value("replicas-max-per-node"):
            raise CliError("replicas-max-per-node can only be used with replicated or replicated-job mode")
    if concurrent is not None and mode != "replicated-job":
        raise CliError("max-concurrent can only be used with replicated-job mode")
    match mode:
        case "global":
            return {"Global": {}}
        case "global-job":
            return {"GlobalJob": {}}
        case "replicated-job":
            # Without --max-concurrent, all of a job's tasks run concurrently.
            max_concurrent = replicas if concurrent is None else concurrent
            return {
                "ReplicatedJob": omit_empty({"MaxConcurrent": max_concurrent, "TotalCompletions": replicas})
            }
        case _:
            # If Replicas is omitted, the managers default to 1.
            return {"Replicated": omit_empty({"Replicas": replicas})}


# -- resources, restarts and updates -------------------------------------------------------------------------
def build_resources(flags: Flags) -> Spec:
    """Build the resource limits and reservations. Zero means unlimited and is omitted."""
    limits = {
        "NanoCPUs": flags.value("limit-cpu"),
        "MemoryBytes": flags.value("limit-memory"),
        "Pids": flags.value("limit-pids"),
    }
    reservations = {
        "NanoCPUs": flags.value("reserve-cpu"),
        "MemoryBytes": flags.value("reserve-memory"),
        "GenericResources": parse_generic_resources(flags.get_list("generic-resource")),
    }
    return {"Limits": _omit_zeros(limits), "Reservations": _omit_zeros(reservations)}


def _omit_zeros(amounts: Mapping[str, Any]) -> Spec:
    return {key: value for key, value in amounts.items() if value}


def parse_generic_resources(entries: Sequence[str]) -> list[Spec]:
    """Parse discrete resource requests such as gpu=2. Docker's named form is valid only for nodes."""
    requests: list[Spec] = []
    for entry in entries:
        kind, _, count = entry.partition("=")
        if not count.lstrip("-").isdecimal():
            raise CliError(
                f"invalid generic-resource request `{kind}={count}`: expected a count, such as {kind}=2"
            )
        if count.startswith("-"):
            raise CliError(f"invalid generic-resource request `{kind}={count}`: the count cannot be negative")
        requests.append({"DiscreteResourceSpec": {"Kind": kind, "Value": int(count)}})
    return requests


def build_restart_policy(flags: Flags, current: Mapping[str, Any]) -> Spec:
    """Apply the restart flags to the current policy, or to the defaults if there is none."""
    fields = ("Condition", "Delay", "MaxAttempts", "Window")
    return _apply_flags(current or RESTART_DEFAULTS, flags, dict(zip(fields, RESTART_FLAGS, strict=True)))


def build_rollout_config(flags: Flags, name: str, current: Mapping[str, Any]) -> Spec:
    """Apply the update or rollback flags to the current config, or to the defaults if there is none."""
    fields = dict(zip(ROLLOUT_FIELDS, get_rollout_flags(name), strict=True))
    return _apply_flags(current or ROLLOUT_DEFAULTS, flags, fields)


def _apply_flags(config: Mapping[str, Any], flags: Flags, fields: Mapping[str, str]) -> Spec:
    """Return the config with overrides from the flags that are set. `fields` maps field names to flags."""
    overrides = {field: flags.value(flag) for field, flag in fields.items() if flag in flags}
    return {**config, **overrides}


# -- health checks and logs ----------------------------------------------------------------------------------
def build_healthcheck(flags: Flags) -> Spec | None:
    """Build the health check, or return None to inherit the image's. Raises CliError if flags conflict."""
    if flags.is_enabled("no-healthcheck"):
        if flags.has_any(*HEALTH_FLAGS):
            raise CliError("--no-healthcheck conflicts with --health-* options")
        return {"Test": ["NONE"]}
    if not flags.has_any(*HEALTH_FLAGS):
        return None
    command = flags.text("health-cmd")
    check = {
        "Test": ["CMD-SHELL", command] if command else None,
        # Zero selects the default, as in the Docker CLI.
        "Interval": flags.value("health-interval") or None,
        "Timeout": flags.value("health-timeout") or None,
        "StartPeriod": flags.value("health-start-period") or None,
        "StartInterval": flags.value("health-start-interval") or None,
        "Retries": flags.value("health-retries") or None,
    }
    return omit_empty(check)


def get_ignored_flag_warning(flags: Flags) -> str:
    """Return a warning if a flag has no effect, or "" otherwise. Docker also ignores such flags."""
    if flags.get_list("log-opt") and not flags.text("log-driver"):
        return (
            "--log-opt is ignored without --log-driver: tasks use their node's default logging configuration"
        )
    return ""


def build_log_driver(flags: Flags) -> Spec | None:
    name = flags.text("log-driver")
    if not name:
        return None
    return omit_empty({"Name": name, "Options": values.parse_key_values(flags.get_list("log-opt"))})


# -- placement, networks, secrets and configs ----------------------------------------------------------------
def build_placement_preferences(spreads: Sequence[str]) -> list[Spec]:
    return [{"Spread": {"SpreadDescriptor": spread}} for spread in spreads]


def build_network_attachments(attachments: Sequence[Mapping[str, Any]], ids: Mapping[str, str]) -> list[Spec]:
    """Return the network attachments with names resolved to IDs.

    The result is sorted, because the managers treat a reordered list as a change and restart all tasks.
    """
    by_id = [{**attachment, "Target": ids[attachment["Target"]]} for attachment in attachments]
    return sorted(by_id, key=lambda attachment: str(attachment["Target"]))


def build_file_references(
    requested: Sequence[Mapping[str, Any]], ids: Mapping[str, str], kind: str
) -> list[Spec]:
    """Return secret or config references with their IDs filled in.

    Raises CliError if an object does not exist or two references have the same target.
    """
    prefix = kind.capitalize()
    targets = set()
    resolved = []
    for reference in requested:
        name, target = reference[f"{prefix}Name"], reference["File"]["Name"]
        if target in targets:
            raise CliError(f"duplicate {kind} target for {name} not allowed")
        if name not in ids:
            raise CliError(f"{kind} not found: {name}")
        targets.add(target)
        resolved.append({**reference, f"{prefix}ID": ids[name]})
    return resolved


def build_privileges(flags: Flags, config_ids: Mapping[str, str]) -> Spec | None:
    """Build the Privileges field for a Windows credential spec, resolving a config name to its ID."""
    spec = flags.value("credential-spec")
    if not spec:
        return None
    if name := spec.get("Config"):
        if name not in config_ids:
            raise CliError(f"config not found: {name}")
        spec = {"Config": config_ids[name]}
    return {"CredentialSpec": dict(spec), "NoNewPrivileges": False}


def build_credential_configs(flags: Flags, config_ids: Mapping[str, str]) -> list[Spec]:
    """Return a list with the reference to the credential spec's config, or [] if it has none.

    The service must reference the config, because nodes receive only referenced configs.
    """
    name = flags.value("credential-spec").get("Config")
    if not name:
        return []
    return [{"ConfigID": config_ids[name], "ConfigName": name, "Runtime": {}}]


# -- container list fields -----------------------------------------------------------------------------------
def format_hosts_line(entry: str) -> str:
    """Convert HOST:IP to the hosts file format, IP HOST."""
    host, _, ip = entry.partition(":")
    return f"{ip} {host}"


def normalize_ulimits(entries: Sequence[Spec]) -> list[Spec]:
    """Sort ulimits by name. For duplicate names, the last entry wins."""
    by_name = {limit["Name"]: limit for limit in entries}
    return [by_name[name] for name in sorted(by_name)]


def build_environment(
    files: Sequence[str], entries: Sequence[str], *, read: Callable[[str], bytes], env: Mapping[str, str]
) -> list[str]:
    """Merge the variables from env files and flags, in that order.

    Overriding a variable with a new value moves it to the later position. This matches the Docker CLI; a
    different order would restart all tasks.
    """
    file_entries: list[str] = []
    for path in files:
        file_entries += _parse_env_file(path, read(path), env)
    variables: dict[str, str] = {}
    for entry in (*file_entries, *entries):
        name = entry.partition("=")[0]
        if variables.get(name) != entry:
            variables.pop(name, None)
        variables[name] = entry
    return list(variables.values())


def _parse_env_file(path: str, source: bytes, env: Mapping[str, str]) -> list[str]:
    """Parse an env file into NAME=VALUE entries. Raises CliError that includes the path."""
    try:
        return [f"{name}={value}" for name, value in envfile.parse_env_file(source, env)]
    except ValueError as error:
        raise CliError(f"{path}: {error}") from error
