"""Computes a stack's deployment plan: what is created, updated, removed or unchanged, and which tasks
restart.

    ~ service shop_web (restarts 3 tasks)
        TaskTemplate.ContainerSpec.Image: nginx:1 -> nginx:2
    = network shop_default

The requests are compared with the objects that carry the stack's label. The swarm fills in defaults and
replaces names with IDs, so both sides are normalized first (`_normalize_spec`). Otherwise every service would
appear to change. This module performs no I/O.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Any

import msgspec

from shoal.client.connection.client import Json
from shoal.client.images import auto_updates
from shoal.client.services import extensions
from shoal.deploy.changed_keys import IGNORED_LABELS, RERUN_PATH
from shoal.deploy.field_names import describe_change
from shoal.deploy.plan import CREATE, KEEP, REJECTED, REMOVE, UPDATE, PlanStep
from shoal.deploy.planner.existing import ExistingStack
from shoal_common.api.network.lan import LAN_DRIVER, PARENT_OPTION
from shoal_common.api.network.publish_keys import format_address_key
from shoal_common.api.services.service_options import Effect
from shoal_common.text.humanize import format_count
from shoal_common.text.images import strip_digest
from stack_specs.conversion.requests import (
    FILES_IN_PLACE_LABEL,
    FileRequest,
    NetworkRequest,
    ServiceRequest,
    StackRequests,
)
from stack_specs.writing.difference import FieldChange, diff_specs, get_effect, should_restart_tasks

ACTION_SYMBOLS = {CREATE: "+", UPDATE: "~", REMOVE: "-", KEEP: "=", REJECTED: "!"}
"""Diff-style line prefix for each action."""

RESTART_NOTE = "the process may need a restart"
_ORPHAN_NOTE = "not in the files; --prune removes it"


ENCRYPTED_OPTION = "encrypted"
"""Overlay driver option that enables traffic encryption."""


def compute_steps(
    plan: StackRequests,
    existing: ExistingStack,
    *,
    prune: bool,
    rotated: Set[tuple[str, str]] = frozenset(),
    edited_secrets: Set[str] = frozenset(),
    is_project: bool = False,
) -> list[PlanStep]:
    """Return the plan's steps in deployment order.

    `rotated` holds the (kind, name) of secrets and configs that get new data. `edited_secrets` names the
    secrets whose data differs, also those that may not change.
    """
    declared = {request.name for request in plan.services}
    result = []
    # A deployment first prunes services that are no longer in the files.
    for name, service in sorted(existing.services.items()):
        if name in declared:
            continue
        if prune:
            result.append(
                PlanStep(
                    kind="service",
                    name=name,
                    action=REMOVE,
                    id=service.get("ID", ""),
                    stop_count=get_desired_task_count(service),
                )
            )
        else:
            result.append(
                PlanStep(
                    kind="service",
                    name=name,
                    action=KEEP,
                    id=service.get("ID", ""),
                    note=_ORPHAN_NOTE,
                )
            )
    for network in plan.networks:
        current = existing.networks.get(network.name)
        if current is None:
            result.append(PlanStep(kind="network", name=network.name, action=CREATE))
        else:
            result.append(
                PlanStep(
                    kind="network",
                    name=network.name,
                    action=KEEP,
                    id=current.get("Id", ""),
                    note=describe_network_conflict(network, current, is_project=is_project),
                )
            )
    for secret in plan.secrets:
        current, is_edited = existing.secrets.get(secret.name), secret.name in edited_secrets
        result.append(_plan_file_step("secret", secret, current, rotated, is_edited=is_edited))
    for config in plan.configs:
        result.append(_plan_file_step("config", config, existing.configs.get(config.name), rotated))
    for request in plan.services:
        result.append(_plan_service_step(request, existing, rotated))
    return result


def describe_network_conflict(
    request: NetworkRequest, network: Mapping[str, Any], *, is_project: bool = False
) -> str:
    """Describe how an existing network differs from its declaration, or return an empty string.

    Networks are immutable. Docker ignores such differences silently, but users rely on `internal` and
    `encrypted`.
    """
    desired: Mapping[str, Any] = request.body
    options, current_options = desired.get("Options") or {}, network.get("Options") or {}
    is_lan, was_lan = (each.get("Driver") == LAN_DRIVER for each in (desired, network))
    differing = ["driver"] if is_lan is not was_lan else []
    if is_lan and was_lan and options.get(PARENT_OPTION) != current_options.get(PARENT_OPTION):
        differing.append(PARENT_OPTION)
    if bool(desired.get("Internal")) is not bool(network.get("Internal")):
        differing.append("internal")
    if (ENCRYPTED_OPTION in options) is not (ENCRYPTED_OPTION in current_options):
        differing.append(ENCRYPTED_OPTION)
    # These settings are compared only if the file specifies them.
    if desired.get("Attachable") and not network.get("Attachable"):
        differing.append("attachable")
    if desired.get("EnableIPv6") and not network.get("EnableIPv6"):
        differing.append("enable_ipv6")
    if _is_ipam_changed(desired, network, is_project=is_project):
        differing.append("ipam")
    if is_project and _get_own_labels(desired) != _get_own_labels(network):
        differing.append("labels")
    if not differing:
        return ""
    fix = f"Rename the network in the file, for example `name: {request.name}-2`"
    if is_lan and was_lan:  # a second network can't have the same subnet
        fix = "Remove the services and the network, then deploy again"
    return f"cannot change {' and '.join(differing)} on an existing network. {fix}"


def _get_own_labels(item: Mapping[str, Any]) -> dict[str, str]:
    """Return the labels that neither Docker nor Shoal interprets."""
    labels = (item.get("Labels") or {}).items()
    return {key: value for key, value in labels if not key.startswith(("com.docker.", "io.shoal.", "shoal."))}


def _describe_volume_conflicts(before: Mapping[str, Any], after: Mapping[str, Any]) -> Iterator[str]:
    """Name the changed settings that an engine applies only when it creates a volume."""
    old, new = (
        {
            mount["Source"]: mount.get("VolumeOptions") or {}
            for mount in (spec["TaskTemplate"].get("ContainerSpec") or {}).get("Mounts") or ()
            if mount.get("Source")
        }
        for spec in (before, after)
    )
    for name in sorted(old.keys() & new.keys()):
        if _get_own_labels(old[name]) != _get_own_labels(new[name]):
            yield f"volume {name} keeps its old labels until it is deleted"
        first, second = ((side[name].get("DriverConfig") or {}).get("Options") or {} for side in (old, new))
        if first != second:
            yield f"volume {name} keeps its old driver options until it is deleted"


def _is_ipam_changed(desired: Mapping[str, Any], network: Mapping[str, Any], *, is_project: bool) -> bool:
    """Return True if the file adds, changes or removes an address setting of the network."""
    wanted = _list_pool_settings((desired.get("IPAM") or {}).get("Config"))
    allocated = _list_pool_settings((network.get("IPAM") or {}).get("Config"))
    requested = _list_pool_settings((network.get("Shoal") or {}).get("RequestedIPAM"))
    # Swarm's stack files can't set a gateway. Such a network was migrated, with its allocated addresses.
    is_migrated = not is_project and "Gateway" in dict(requested) and "Gateway" not in dict(wanted)
    if is_migrated or not requested:
        return not {setting for setting in wanted if setting[0] == "Subnet"} <= allocated
    return not requested <= wanted <= requested | allocated


def _list_pool_settings(pools: Sequence[Mapping[str, Any]] | None) -> set[tuple[str, str]]:
    """Return the pools' settings as (field or auxiliary name, address) pairs."""
    settings = set()
    for pool in pools or ():
        fields = {**pool, **(pool.get("AuxiliaryAddresses") or {})}
        settings |= {(name, value) for name, value in fields.items() if value and isinstance(value, str)}
    return settings


def format_plan(plan_steps: Sequence[PlanStep]) -> Iterator[str]:
    """Yield the human-readable plan: a line per object, its changes, and a final summary."""
    for step in plan_steps:
        note = f": {step.note}" if step.note else ""
        yield f"{ACTION_SYMBOLS[step.action]} {step.kind} {step.name}{_format_task_impact(step)}{note}"
        for change in step.changes:
            if change.path not in (*IGNORED_LABELS, RERUN_PATH):
                yield f"    {describe_change(change) if step.kind == 'service' else change}"
        yield from (f"    {line}" for line in step.data)
    counts = Counter(step.action for step in plan_steps)
    summary = (
        f"{counts[CREATE]} to create, {counts[UPDATE]} to update, {counts[REMOVE]} to remove, "
        f"{counts[KEEP]} unchanged"
    )
    yield f"{summary}, {counts[REJECTED]} would be rejected" if counts[REJECTED] else summary


def _format_task_impact(step: PlanStep) -> str:
    """Return a suffix such as " (restarts 3 tasks)"."""
    effects = []
    if step.restart_count:
        effects.append(f"restarts {format_count(step.restart_count, 'task')}")
    if step.stop_count:
        effects.append(f"stops {format_count(step.stop_count, 'task')}")
    if any(change.path == RERUN_PATH for change in step.changes):
        effects = ["runs again"]
    if not effects and step.action == UPDATE and step.kind == "service":
        effects.append("no restarts")
    return f" ({', '.join(effects)})" if effects else ""


def step_to_json(step: PlanStep) -> dict[str, Any]:
    """Serialize a step for the console, which renders spec diffs on its own."""
    shown_changes = step.changes
    if step.specs is not None:
        shown_changes = tuple(
            change for change in shown_changes if change.path.startswith(("secret ", "config "))
        )
    is_update = step.action == UPDATE
    return {
        "kind": step.kind,
        "name": step.name,
        "action": step.action,
        "changes": list(map(str, shown_changes)),
        "specs": step.specs if is_update else None,
        "options": step.options if is_update else None,
        "tasks": step.restart_count,
        "stops": step.stop_count,
        "note": "not in the file" if step.note == _ORPHAN_NOTE else step.note,
    }


# -- secrets and configs -------------------------------------------------------------------------------------
def _plan_file_step(
    kind: str, request: FileRequest, existing: Json, rotated: Set[tuple[str, str]], *, is_edited: bool = False
) -> PlanStep:
    """Plan the step for a secret or config. Only labels can change unless rotation is enabled."""
    if existing is None:
        return PlanStep(kind=kind, name=request.name, action=CREATE)
    before, after = dict(existing["Spec"]), dict(request.body)
    if kind == "secret":  # the API never returns secret data
        before["Data"], after["Data"] = "", "edited" if is_edited else ""
    differences = tuple(map(_redact_data, diff_specs(before, after)))
    if (kind, request.name) in rotated:
        differences = (ROTATED_DATA_CHANGE, *(change for change in differences if change.path != "Data"))

    action, note = UPDATE if differences else KEEP, ""
    if not all(map(_is_allowed_change, differences)):
        action = REJECTED
        note = (
            f"only the labels of a {kind} can be updated. Use a different name, or set `x-shoal: {{rotate: "
            f"true}}` on the {kind}"
        )
    return PlanStep(
        kind=kind, name=request.name, action=action, id=existing.get("ID", ""), changes=differences, note=note
    )


def _is_allowed_change(change: FieldChange) -> bool:
    """Return True if the managers accept this change to a secret or config."""
    return change == ROTATED_DATA_CHANGE or change.path == "Name" or change.path.startswith("Labels")


ROTATED_DATA_CHANGE = FieldChange("Data", "(content)", "(new content, stored as a new version)")


def _redact_data(change: FieldChange) -> FieldChange:
    """Redact config data, which may be long or sensitive."""
    if change.path != "Data":
        return change
    return FieldChange(change.path, "(content)", "(new content)")


# -- services ------------------------------------------------------------------------------------------------
def _plan_service_step(
    request: ServiceRequest, existing: ExistingStack, rotated: Set[tuple[str, str]]
) -> PlanStep:
    """Plan the step for a service, including the number of tasks that restart."""
    service = existing.services.get(request.name)
    if service is None:
        return PlanStep(kind="service", name=request.name, action=CREATE)
    before = _normalize_spec(service["Spec"], existing.network_names)
    after = _normalize_spec(request.body, existing.network_names)

    current_extensions = service.get("Shoal") or {}
    options = {
        field: value
        for field, value in current_extensions.items()
        if field not in extensions.READ_ONLY_FIELDS
    }
    next_options = extensions.parse_stack_extensions(request.extensions, request.stack_name)
    has_option_labels = any(label.startswith(extensions.LABEL_PREFIX) for label in after.get("Labels") or ())
    if options.get("Autoscale") and (has_option_labels or "Autoscale" in next_options):
        # The managers preserve the replica count set by the autoscaler.
        extensions.preserve_autoscaled_replicas(before["Mode"], after["Mode"])
    if has_option_labels:  # only the daemon parses option labels, so assume that no option is removed
        unlabeled = () if FILES_IN_PLACE_LABEL in after["Labels"] else ("FilesInPlace",)
        next_options = {key: value for key, value in options.items() if key not in unlabeled} | next_options

    # Diff the options along with the spec, because some of them also restart tasks.
    differences = diff_specs({**before, "Shoal": options}, {**after, "Shoal": next_options})
    is_scheduled = "Runs" in current_extensions  # the new spec applies from the next run
    addresses, requested = options.get("NetworkIP") or {}, next_options.get("NetworkIP") or {}
    is_restarted = not is_scheduled and (
        should_restart_tasks(differences, runs_hooks=bool(next_options.get("PreStart")))
        or _moves_host_port(after, differences)
        or _reruns_job(after, differences)
        or any(requested.get(name) not in (None, addresses.get(name)) for name in request.lans)
    )
    note = ""
    if newer := auto_updates.get_auto_updated_image(request, service):
        note = (
            f"keeps {strip_digest(newer)} from an automatic update; the file specifies "
            f"{strip_digest(request.image)}"
        )
    held_back = {
        (file["Kind"], file["Name"]) for file in existing.held_back if file["Service"] == request.name
    }
    if new_data := list_rotation_changes(after, rotated | held_back):
        differences += new_data
        if any("Job" in mode for mode in after["Mode"]):
            is_rerun = any(change.path == RERUN_PATH for change in differences)
            note = "" if is_rerun else "new data applies from the next task"
        elif not is_restarted and get_reload_action(next_options):
            note = _describe_in_place(next_options["FilesInPlace"], get_desired_task_count(service))
        else:
            is_restarted = True

    note = "; ".join(filter(None, (note, *_describe_effects(differences, is_restarted=is_restarted))))
    if differences:
        note = "; ".join(filter(None, (note, *_describe_volume_conflicts(before, after))))
    stops = max(0, _replicas(before) - _replicas(after))
    return PlanStep(
        kind="service",
        name=request.name,
        action=UPDATE if differences else KEEP,
        id=service.get("ID", ""),
        changes=tuple(differences),
        # Tasks removed by scaling down do not count as restarts.
        restart_count=max(0, get_desired_task_count(service) - stops) if is_restarted else 0,
        note=note,
        specs=(before, after) if differences else None,
        stop_count=stops,
        options=(options, next_options) if differences else None,
    )


def get_reload_action(options: Json) -> list[str]:
    """Return how new secrets and configs reach running tasks. Tasks with secret variables are replaced."""
    return [] if options.get("SecretEnv") else [*(options.get("FilesInPlace") or ())]


def _describe_in_place(action: Sequence[str], task_count: int) -> str:
    """Describe new files in running tasks. Only a signal or a command makes that a reload."""
    tasks = format_count(task_count, "running task")
    if action[0] == "NONE":
        return f"updates files in {tasks}; {RESTART_NOTE}"
    return f"hot reloads files in {tasks}"


def _reruns_job(spec: Mapping[str, Any], changes: Sequence[FieldChange]) -> bool:
    """Return True if a job's ports or rollback config change. Only other services apply those in place."""
    paths = ("EndpointSpec", "RollbackConfig", "Shoal.PublishOn")
    is_job = any("Job" in mode for mode in spec["Mode"])
    return is_job and any(change.path.startswith(paths) for change in changes)


def _moves_host_port(spec: Mapping[str, Any], changes: Sequence[FieldChange]) -> bool:
    """Return True if the address of a host-mode port changes, which is part of its container."""
    paths = {
        "Shoal.PublishOn."
        + format_address_key(port.get("Protocol"), port.get("PublishedPort"), port.get("TargetPort", 0))
        for port in (spec.get("EndpointSpec") or {}).get("Ports") or ()
        if port.get("PublishMode") == "host"
    }
    return any(change.path in paths for change in changes)


def _describe_effects(changes: Sequence[FieldChange], *, is_restarted: bool) -> Iterator[str]:
    """Name the changes that take effect earlier or later than the rest of the step."""
    effects = set(map(get_effect, changes))
    if Effect.ACCESS in effects:
        access = [change for change in changes if get_effect(change) is Effect.ACCESS]
        if not is_restarted:
            yield "access rules apply at once"
        elif not all(change.path.lower().endswith("auth") for change in access):
            yield "new access rules apply at once, and removed ones stay until the old tasks stop"
        elif any(change.after for change in access):
            yield "requires the new login at once"
        else:
            yield "keeps the login until the old tasks stop"
    if Effect.NEXT_TASK in effects and not is_restarted:
        yield "applies from the next task" if len(effects) == 1 else "partly applies from the next task"


def list_rotation_changes(spec: Mapping[str, Any], rotated: Set[tuple[str, str]]) -> list[FieldChange]:
    """Return a change for each rotated secret or config that the service uses."""
    container = (spec.get("TaskTemplate") or {}).get("ContainerSpec") or {}
    used = (
        (field.lower(), str(reference[f"{field}Name"]))
        for field in ("Secret", "Config")
        for reference in container.get(f"{field}s") or ()
    )
    changed = (file for file in dict.fromkeys(used) if file in rotated)
    return [FieldChange(f"{kind} {name}", "(content)", "(new content)") for kind, name in changed]


def _replicas(spec: Mapping[str, Any]) -> int:
    """Return the desired replica count, or 0 if the service is not replicated."""
    return int((spec["Mode"].get("Replicated") or {}).get("Replicas") or 0)


def _normalize_spec(spec: Mapping[str, Any], network_names: Mapping[str, str]) -> dict[str, Any]:
    """Normalize a spec for diffing: use network and config names, merge attachments, and drop host IPs."""
    normalized: dict[str, Any] = msgspec.to_builtins(spec)  # a deep copy
    for port in (normalized.get("EndpointSpec") or {}).get("Ports") or ():
        port.pop("HostIP", None)
    task = normalized.get("TaskTemplate") or {}
    if task.get("Networks"):
        task["Networks"] = _normalize_networks(task["Networks"], network_names)

    # Apply the managers' defaults.
    mode = normalized["Mode"] = normalized.get("Mode") or {"Replicated": {}}
    if mode.get("Replicated") is not None:
        mode["Replicated"].setdefault("Replicas", 1)
    if (job := mode.get("ReplicatedJob")) is not None:
        job["TotalCompletions"] = job.get("TotalCompletions") or job.get("MaxConcurrent") or 1
        job["MaxConcurrent"] = job.get("MaxConcurrent") or 1

    container = task.get("ContainerSpec") or {}
    if credentials := (container.get("Privileges") or {}).get("CredentialSpec"):
        config_names = {config["ConfigID"]: config["ConfigName"] for config in container.get("Configs") or ()}
        config = credentials.get("Config")
        credentials["Config"] = config_names.get(config, config)
    return normalized


def _normalize_networks(
    attachments: Sequence[Mapping[str, Any]], network_names: Mapping[str, str]
) -> list[dict[str, Any]]:
    """Replace network IDs with names, and merge attachments to the same network as the managers do."""
    by_name: dict[str, dict[str, Any]] = {}
    for attachment in attachments:
        name = network_names.get(attachment["Target"], attachment["Target"])
        merged = by_name.setdefault(name, {**attachment, "Target": name, "Aliases": []})
        merged["Aliases"] = list(dict.fromkeys([*merged["Aliases"], *(attachment.get("Aliases") or ())]))
    return list(by_name.values())


def get_desired_task_count(service: Json) -> int:
    """Return a service's desired task count. Assumes 1 if its status was not requested."""
    status = service.get("ServiceStatus")
    return 1 if status is None else int(status.get("DesiredTasks") or 0)
