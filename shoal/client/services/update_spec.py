"""Application of `service update` flags to the current ServiceSpec. Does no I/O.

--NAME-add and --NAME-rm modify a list, and other flags replace a value. All other fields are preserved.

Any change to the task template restarts the tasks, even a reordered list. Modified lists are therefore sorted
as in the Docker CLI, which makes repeated updates idempotent. tests/unit/shoal/cli/data contains reference
specs from the Docker CLI.
"""

import copy
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from shoal.client.errors import CliError
from shoal.client.flags import values
from shoal.client.flags.parser import Flags
from shoal.client.services import create_spec
from shoal.client.services.create_spec import ResolvedIds, Spec
from shoal_common.text.suggestion import Suggestion
from stack_specs.conversion.capabilities import normalize_capability, sort_capabilities

SCALAR_FLAG_PATHS: Mapping[str, tuple[str, ...]] = {
    "image": ("TaskTemplate", "ContainerSpec", "Image"),
    "args": ("TaskTemplate", "ContainerSpec", "Args"),
    "entrypoint": ("TaskTemplate", "ContainerSpec", "Command"),
    "workdir": ("TaskTemplate", "ContainerSpec", "Dir"),
    "user": ("TaskTemplate", "ContainerSpec", "User"),
    "hostname": ("TaskTemplate", "ContainerSpec", "Hostname"),
    "init": ("TaskTemplate", "ContainerSpec", "Init"),
    "isolation": ("TaskTemplate", "ContainerSpec", "Isolation"),
    "tty": ("TaskTemplate", "ContainerSpec", "TTY"),
    "interactive": ("TaskTemplate", "ContainerSpec", "OpenStdin"),
    "read-only": ("TaskTemplate", "ContainerSpec", "ReadOnly"),
    "stop-signal": ("TaskTemplate", "ContainerSpec", "StopSignal"),
    "stop-grace-period": ("TaskTemplate", "ContainerSpec", "StopGracePeriod"),
    "oom-score-adj": ("TaskTemplate", "ContainerSpec", "OomScoreAdj"),
    "limit-cpu": ("TaskTemplate", "Resources", "Limits", "NanoCPUs"),
    "limit-memory": ("TaskTemplate", "Resources", "Limits", "MemoryBytes"),
    "limit-pids": ("TaskTemplate", "Resources", "Limits", "Pids"),
    "reserve-cpu": ("TaskTemplate", "Resources", "Reservations", "NanoCPUs"),
    "reserve-memory": ("TaskTemplate", "Resources", "Reservations", "MemoryBytes"),
    "replicas-max-per-node": ("TaskTemplate", "Placement", "MaxReplicas"),
    "endpoint-mode": ("EndpointSpec", "Mode"),
}
"""Maps each flag to the path of the spec field that it replaces."""
_DNS_FIELDS = {"Nameservers": "dns", "Search": "dns-search", "Options": "dns-option"}
_DNS_FLAGS = ("dns-add", "dns-rm", "dns-search-add", "dns-search-rm", "dns-option-add", "dns-option-rm")
_HEALTH_FIELDS = {
    "Interval": "health-interval",
    "Timeout": "health-timeout",
    "Retries": "health-retries",
    "StartPeriod": "health-start-period",
    "StartInterval": "health-start-interval",
}


# -- service spec --------------------------------------------------------------------------------------------
def apply_update_flags(current: Mapping[str, Any], flags: Flags, *, resolved_ids: ResolvedIds) -> Spec:
    """Return the updated spec without modifying `current`."""
    spec: Spec = copy.deepcopy(dict(current))
    task = spec.setdefault("TaskTemplate", {})
    container = task.setdefault("ContainerSpec", {})
    for flag, path in SCALAR_FLAG_PATHS.items():
        if flag in flags:
            _ensure_path(spec, path[:-1])[path[-1]] = flags.value(flag)
    _update_maps(spec, task, container, flags)
    _update_container(container, flags, resolved_ids)
    _update_task(spec, task, flags, resolved_ids)
    _update_mode(spec, flags)
    for field, name in (("UpdateConfig", "update"), ("RollbackConfig", "rollback")):
        if flags.has_any(*create_spec.get_rollout_flags(name)):
            spec[field] = create_spec.build_rollout_config(flags, name, spec.get(field) or {})
    if flags.has_any("publish-add", "publish-rm"):
        endpoint = _ensure_path(spec, ("EndpointSpec",))
        endpoint["Ports"] = merge_ports(
            endpoint.get("Ports") or [], flags.get_list("publish-add"), flags.get_list("publish-rm")
        )
    return spec


def find_noop_removals(
    current: Mapping[str, Any], flags: Flags, *, resolved_ids: ResolvedIds
) -> Iterator[tuple[str, Any]]:
    """Yield (flag, value) for each --NAME-rm value that removes nothing.

    The Docker CLI accepts these silently so that scripts can repeat an update, but they may be typos.
    --web-rm is checked separately, because hostnames are not in the spec.
    """
    size = _count_values(current)
    removals = [flag for flag in flags.names() if flag.endswith("-rm") and flag != "web-rm"]
    for flag in removals:
        for value in flags.get_list(flag):
            # Apply each removal in isolation, because other flags also change the value count.
            updated = apply_update_flags(current, Flags({flag: (value,)}), resolved_ids=resolved_ids)
            if _count_values(updated) == size:
                yield flag, value


def _count_values(value: Any) -> int:
    """Count the non-null leaf values in a spec."""
    if isinstance(value, Mapping):
        return sum(map(_count_values, value.values()))
    if isinstance(value, list):
        return sum(map(_count_values, value))
    return value is not None


def _update_maps(spec: Spec, task: Spec, container: Spec, flags: Flags) -> None:
    """Update labels, sysctls and the log driver."""
    for parent, field, name in (
        (spec, "Labels", "label"),
        (container, "Labels", "container-label"),
        (container, "Sysctls", "sysctl"),
    ):
        if not flags.has_any(f"{name}-add", f"{name}-rm"):
            continue
        pairs = dict(parent.get(field) or {})
        for entry in flags.get_list(f"{name}-rm"):
            pairs.pop(entry.partition("=")[0], None)
        parent[field] = {**pairs, **values.parse_key_values(flags.get_list(f"{name}-add"))}
    if driver := create_spec.build_log_driver(flags):
        task["LogDriver"] = driver  # replace entirely, because options are driver-specific


# -- container spec ------------------------------------------------------------------------------------------
def _update_container(container: Spec, flags: Flags, resolved_ids: ResolvedIds) -> None:
    """Update the ContainerSpec's list fields and health check."""
    _update_env(container, flags)
    # Unlike the Docker CLI, sort mounts only when they change, to avoid replacing tasks unnecessarily.
    if flags.has_any("mount-add", "mount-rm"):
        container["Mounts"] = merge_mounts(
            container.get("Mounts") or [], flags.get_list("mount-add"), flags.get_list("mount-rm")
        )
    if flags.has_any("group-add", "group-rm"):
        container["Groups"] = _merge_sorted(container.get("Groups"), flags, "group")
    if flags.has_any(*_DNS_FLAGS):
        dns = container.get("DNSConfig") or {}
        lists = {field: _merge_sorted(dns.get(field), flags, name) for field, name in _DNS_FIELDS.items()}
        container["DNSConfig"] = create_spec.omit_empty(lists)
    if flags.has_any("host-add", "host-rm"):
        container["Hosts"] = merge_hosts(
            container.get("Hosts") or [], flags.get_list("host-add"), flags.get_list("host-rm")
        )
    if flags.has_any("ulimit-add", "ulimit-rm"):
        # Remove first, so that --ulimit-rm and --ulimit-add with the same name replace the limit.
        removed = set(flags.get_list("ulimit-rm"))
        remaining = [limit for limit in container.get("Ulimits") or [] if limit["Name"] not in removed]
        container["Ulimits"] = create_spec.normalize_ulimits([*remaining, *flags.get_list("ulimit-add")])
    if flags.has_any("cap-add", "cap-drop"):
        container["CapabilityAdd"], container["CapabilityDrop"] = merge_capabilities(
            container.get("CapabilityAdd") or [],
            container.get("CapabilityDrop") or [],
            flags.get_list("cap-add"),
            flags.get_list("cap-drop"),
        )
    _update_health(container, flags)
    _update_references(container, flags, resolved_ids)
    _update_credentials(container, flags, resolved_ids)


def _update_env(container: Spec, flags: Flags) -> None:
    """Update environment variables.

    An overridden variable keeps its position, so that repeated updates are idempotent.
    """
    if not flags.has_any("env-add", "env-rm"):
        return
    removed = set(flags.get_list("env-rm"))
    variables = {}
    for entry in container.get("Env") or []:
        name = entry.partition("=")[0]
        if name not in removed:
            variables[name] = entry
    for entry in flags.get_list("env-add"):
        variables[entry.partition("=")[0]] = entry
    container["Env"] = list(variables.values())


def _ensure_path(spec: Spec, path: Sequence[str]) -> Spec:
    """Return the nested object at `path`, creating any levels that are missing or null."""
    for field in path:
        if not isinstance(spec.get(field), dict):
            spec[field] = {}
        spec = spec[field]
    return spec


def _merge_sorted(current: Iterable[str] | None, flags: Flags, name: str) -> list[str]:
    """Apply --NAME-add and --NAME-rm to a list of strings, and sort the result."""
    entries = {*(current or []), *flags.get_list(f"{name}-add")}
    return sorted(entries - set(flags.get_list(f"{name}-rm")))


def _update_health(container: Spec, flags: Flags) -> None:
    """Update the health check. A new command overrides an earlier --no-healthcheck."""
    if flags.is_enabled("no-healthcheck"):
        container["Healthcheck"] = create_spec.build_healthcheck(flags)
        return
    if not flags.has_any(*create_spec.HEALTH_FLAGS):
        return
    check = dict(container.get("Healthcheck") or {})
    if check.get("Test") == ["NONE"]:
        check["Test"] = None
    for field, flag in _HEALTH_FIELDS.items():
        if flag in flags:
            check[field] = flags.value(flag)
    if "health-cmd" in flags:
        command = flags.text("health-cmd")
        check["Test"] = ["CMD-SHELL", command] if command else None
    container["Healthcheck"] = check


def _update_references(container: Spec, flags: Flags, resolved_ids: ResolvedIds) -> None:
    """Update secret and config references."""
    for field, kind, ids in (
        ("Secrets", "secret", resolved_ids.secrets),
        ("Configs", "config", resolved_ids.configs),
    ):
        if not flags.has_any(f"{kind}-add", f"{kind}-rm"):
            continue
        removed = set(flags.get_list(f"{kind}-rm"))
        remaining = []
        for reference in container.get(field) or []:
            if is_credential(reference) or reference[f"{kind.capitalize()}Name"] not in removed:
                remaining.append(reference)
        container[field] = remaining + create_spec.build_file_references(
            flags.get_list(f"{kind}-add"), ids, kind
        )


def _update_credentials(container: Spec, flags: Flags, resolved_ids: ResolvedIds) -> None:
    """Update the Windows credential spec."""
    if "credential-spec" not in flags:
        return
    _ensure_path(container, ("Privileges",)).update(
        create_spec.build_privileges(flags, resolved_ids.configs) or {}
    )
    # Drop the reference to the previous credential config.
    files = [config for config in container.get("Configs") or [] if not is_credential(config)]
    container["Configs"] = files + create_spec.build_credential_configs(flags, resolved_ids.configs)


# -- placement, networks and mode ----------------------------------------------------------------------------
def _update_task(spec: Spec, task: Spec, flags: Flags, resolved_ids: ResolvedIds) -> None:
    """Update the task template's fields outside the ContainerSpec."""
    if flags.has_any(*create_spec.RESTART_FLAGS):
        task["RestartPolicy"] = create_spec.build_restart_policy(flags, task.get("RestartPolicy") or {})
    if flags.has_any("constraint-add", "constraint-rm"):
        placement = _ensure_path(task, ("Placement",))
        placement["Constraints"] = _merge_sorted(placement.get("Constraints"), flags, "constraint")
    if flags.has_any("placement-pref-add", "placement-pref-rm"):
        placement = _ensure_path(task, ("Placement",))
        removed = create_spec.build_placement_preferences(flags.get_list("placement-pref-rm"))
        remaining = [
            preference for preference in placement.get("Preferences") or [] if preference not in removed
        ]
        placement["Preferences"] = remaining + create_spec.build_placement_preferences(
            flags.get_list("placement-pref-add")
        )
    if flags.has_any("generic-resource-add", "generic-resource-rm"):
        reservations = _ensure_path(task, ("Resources", "Reservations"))
        reservations["GenericResources"] = merge_generic_resources(
            reservations.get("GenericResources") or [], flags
        )
    if flags.has_any("network-add", "network-rm"):
        attached = task.get("Networks") or spec.get("Networks") or []
        task["Networks"] = _merge_networks(attached, flags, resolved_ids.networks)
        spec.pop("Networks", None)  # deprecated location from older API versions
    if flags.is_enabled("force"):
        # Incrementing the counter changes the spec, which replaces all tasks.
        task["ForceUpdate"] = int(task.get("ForceUpdate") or 0) + 1


def _merge_networks(current: Sequence[Spec], flags: Flags, ids: Mapping[str, str]) -> list[Spec]:
    """Apply --network-add and --network-rm. Raises CliError if an added network is already attached."""
    removed = {ids[name] for name in flags.get_list("network-rm")}
    remaining = [network for network in current if network["Target"] not in removed]
    added = create_spec.build_network_attachments(flags.get_list("network-add"), ids)
    attached = {network["Target"] for network in remaining}
    for network in added:
        if network["Target"] in attached:
            raise CliError(f"service is already attached to network {network['Target']}")
        attached.add(network["Target"])
    return sorted([*remaining, *added], key=lambda network: str(network["Target"]))


def _update_mode(spec: Spec, flags: Flags) -> None:
    """Update the replica count or job concurrency. The mode itself is immutable."""
    mode = _ensure_path(spec, ("Mode",))
    if "replicas" in flags:
        if not isinstance(mode.get("Replicated"), dict):
            raise CliError(
                "replicas can only be used with replicated mode. Scale a job with "
                f"`{Suggestion('service scale')}`"
            )
        mode["Replicated"]["Replicas"] = flags.number("replicas")
    # The Docker CLI ignores this flag on update.
    if "max-concurrent" in flags:
        if not isinstance(mode.get("ReplicatedJob"), dict):
            raise CliError("max-concurrent can only be used with replicated-job mode")
        mode["ReplicatedJob"]["MaxConcurrent"] = flags.number("max-concurrent")


def is_credential(reference: Mapping[str, Any]) -> bool:
    """Return True if the config reference belongs to a credential spec.

    Such a config is not mounted in the container, so --config-rm must not remove it.
    """
    return reference.get("Runtime") is not None


# -- lists with special merge rules --------------------------------------------------------------------------
def merge_mounts(current: Sequence[Spec], added: Sequence[Spec], removed: Sequence[str]) -> list[Spec]:
    """Apply --mount-add and --mount-rm, matching mounts by target.

    Removals apply first, and an added mount replaces an existing one. Raises CliError if two added mounts
    have the same target.
    """
    by_target: dict[str, Spec] = {}
    for mount in added:
        if mount["Target"] in by_target:
            raise CliError(f"duplicate mount target: {mount['Target']}")
        by_target[mount["Target"]] = mount
    for mount in current:
        if mount["Target"] not in removed:
            by_target.setdefault(mount["Target"], mount)
    return sorted(
        by_target.values(), key=lambda mount: (str(mount.get("Source") or ""), str(mount["Target"]))
    )


def merge_hosts(current: Sequence[str], added: Sequence[str], removed: Sequence[str]) -> list[str]:
    """Apply --host-add and --host-rm. Removing HOST drops all of its addresses; HOST:IP drops only that
    entry.
    """
    hosts = {entry for entry in removed if ":" not in entry}
    entries = set(removed) - hosts

    def should_keep(line: str) -> bool:
        ip, _, names = line.partition(" ")
        if not names:
            return True
        host = names.split()[0]
        return host not in hosts and f"{host}:{ip}" not in entries

    lines = [line for line in current if should_keep(line)]
    lines += [create_spec.format_hosts_line(entry) for entry in added]
    return list(dict.fromkeys(lines))


def merge_ports(current: Sequence[Spec], added: Sequence[Spec], removed: Sequence[Spec]) -> list[Spec]:
    """Apply --publish-add and --publish-rm. Removals apply first.

    They match on target port, protocol and mode, so `--publish-rm 80` refers to the container port. Unlike
    in the Docker CLI, `--publish-rm 8081:80` leaves 8080:80 alone.
    """

    def get_target(port: Spec) -> tuple[Any, ...]:
        return port.get("TargetPort"), port.get("Protocol") or "tcp", port.get("PublishMode") or "ingress"

    def get_key(port: Spec) -> tuple[Any, ...]:
        return port.get("PublishedPort") or 0, *get_target(port)

    def format_port(port: Spec) -> str:
        published, target, protocol, mode = get_key(port)
        return f"{published}:{target}/{protocol}/{mode}"

    def matches(port: Spec, removal: Spec) -> bool:
        # The spec has no number for a port that the managers assigned.
        numbers = {port.get("PublishedPort"), removal.get("PublishedPort")} - {None, 0}
        return get_target(port) == get_target(removal) and len(numbers) < 2

    ports = {get_key(port): port for port in current if not any(matches(port, entry) for entry in removed)}
    for port in added:
        key = get_key(port)
        if key not in ports or ports[key].get("HostIP") != port.get("HostIP"):
            ports[key] = port
    # The Docker CLI sorts ports lexicographically.
    return sorted(ports.values(), key=format_port)


def merge_generic_resources(current: Sequence[Spec], flags: Flags) -> list[Spec]:
    """Apply --generic-resource-add and --generic-resource-rm.

    Adding an existing kind replaces its count.
    """
    by_kind = {}
    for request in (*current, *create_spec.parse_generic_resources(flags.get_list("generic-resource-add"))):
        if count := request.get("DiscreteResourceSpec"):
            by_kind[count["Kind"]] = request
    for entry in flags.get_list("generic-resource-rm"):
        kind = entry.partition("=")[0]
        if kind not in by_kind:
            raise CliError(f"could not find generic-resource `{kind}` to remove it")
        del by_kind[kind]
    return list(by_kind.values())


def merge_capabilities(
    current_add: Sequence[str], current_drop: Sequence[str], added: Sequence[str], dropped: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Return the updated (CapabilityAdd, CapabilityDrop) lists.

    --cap-add on a dropped capability only cancels the drop, restoring the engine's default. A second
    --cap-add adds it. --cap-drop is symmetric. RESET clears the existing list.
    """
    to_add, to_drop = set(map(normalize_capability, added)), set(map(normalize_capability, dropped))
    add, drop = set(map(normalize_capability, current_add)), set(map(normalize_capability, current_drop))
    if "RESET" in to_add:
        add.clear()
    if "RESET" in to_drop:
        drop.clear()
    for name in to_drop - to_add - {"RESET"}:
        if name in add:
            add.discard(name)
        else:
            drop.add(name)
    for name in to_add - {"RESET"}:
        if name in drop:
            drop.discard(name)
        else:
            add.add(name)
    return sort_capabilities(add), sort_capabilities(drop)
