"""Applies a manifest's policies to its services, given the deployed ones. Performs no I/O."""

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from typing import Any

import msgspec
from msgspec.structs import replace

from shoal.client.connection.client import Json
from shoal.client.services.extensions import LABEL_PREFIX, preserve_autoscaled_replicas
from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import KEEP, PlanStep
from shoal.deploy.planner.existing import ExistingStack
from shoal_common.api.services.replicas import NO_RESTART_LABEL, RUN_OF
from shoal_common.api.specs import Mount
from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL, build_stopped_spec, is_stopped_json
from shoal_common.api.storage.volume_backups import BACKUP_OPTIONS
from shoal_common.api.storage.volume_options import is_local_volume
from shoal_common.text.suggestion import Suggestion
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.conversion.requests import ServiceRequest, StackRequests, copy_body, with_in_place_default
from stack_specs.conversion.reruns import RUN_FOR_LABEL
from stack_specs.errors import FieldError
from stack_specs.names import STACK_IMAGE_LABEL, scope_name


# -- service selection ---------------------------------------------------------------------------------------
def exclude_untouched(manifest: Manifest, existing: ExistingStack) -> ExistingStack:
    """Exclude the untouched services and one-off `run` services, so that pruning spares them."""
    untouched = {scope_name(manifest.stack, key) for key in manifest.policies.untouched}
    untouched |= existing.services.keys() if manifest.restarted else set()
    untouched -= {request.name for request in manifest.objects.services}
    services = {
        name: service
        for name, service in existing.services.items()
        if name not in untouched and RUN_OF not in (service["Spec"].get("Labels") or {})
    }
    return existing._replace(services=services)


def select_services(
    manifest: Manifest, services: Sequence[ServiceRequest], existing: ExistingStack
) -> tuple[list[ServiceRequest], ExistingStack]:
    """Return the services to deploy, and the deployed stack without the ones that are left alone."""
    policies = manifest.policies
    only = None if policies.only is None else frozenset(policies.only)
    skipped = {
        request.name: request.stack_name
        for request in services
        if (only is not None and request.stack_name not in only)
        or (policies.no_recreate and request.name in existing.services)
    }
    absent = {name: key for name, key in skipped.items() if name not in existing.services}
    selected = [_drop_dependencies(request, absent) for request in services if request.name not in skipped]
    remaining = {name: service for name, service in existing.services.items() if name not in skipped}
    return selected, existing._replace(services=remaining)


def _drop_dependencies(request: ServiceRequest, absent: Mapping[str, str]) -> ServiceRequest:
    """Drop dependencies on absent services (keys by name), for which the tasks would wait forever."""
    dependencies = request.extensions.get("depends_on")
    if not isinstance(dependencies, dict):
        return request
    dropped = {absent[name] for name in dependencies if name in absent}
    if not dropped:
        return request
    extensions, body = {**request.extensions}, copy_body(request)
    extensions["depends_on"] = {name: value for name, value in dependencies.items() if name not in absent}
    if not extensions["depends_on"]:
        del extensions["depends_on"]
    body["Labels"].pop(RESTARTS_AFTER_LABEL, None)
    if triggers := [key for key in get_restart_triggers(request) if key not in dropped]:
        body["Labels"][RESTARTS_AFTER_LABEL] = ",".join(triggers)
    return replace(request, body=body, extensions=extensions)


def get_restart_triggers(request: ServiceRequest) -> list[str]:
    """Return the keys of the dependencies whose update restarts the service."""
    return [key for key in request.body["Labels"].get(RESTARTS_AFTER_LABEL, "").split(",") if key]


# -- values from the deployed services -----------------------------------------------------------------------
def keep_earlier_forms(
    manifest: Manifest, stored_file: Mapping[str, Json], existing: ExistingStack
) -> Manifest:
    """Keep the deployed form of what Shoal's versions render differently, until the file is edited.

    Otherwise, an unchanged project would restart when a client of another version deploys it. Shoal 1.0 sends
    one empty argument for `command: []`, and Shoal 1.1 omits the variables that have no value.

    A note names the variables that stay set. They can also come from an edit that was stored by a deployment
    of other services.
    """
    if not manifest.file.is_project or manifest.file.text != stored_file.get("Text"):
        return manifest
    notes = list(manifest.notes)

    def keep(request: ServiceRequest) -> ServiceRequest:
        deployed = existing.services.get(request.name)
        if deployed is None:
            return request
        old, new = (spec["TaskTemplate"]["ContainerSpec"] for spec in (deployed["Spec"], request.body))
        kept = {}
        if {tuple(old.get("Args") or ()), tuple(new.get("Args") or ())} == {(), ("",)}:
            kept["Args"] = list(old.get("Args") or ())
        if request.stack_name not in manifest.policies.recreate and _omits_unset_variables(old, new):
            kept["Env"] = list(old.get("Env") or ())
            if names := sorted({*(new.get("Env") or ())} - {*kept["Env"]}):
                text = (
                    f"the image's value of {', '.join(names)}, if any, still applies. To unset it, run "
                    f"`{Suggestion('up --force-recreate', request.stack_name)}`"
                )
                notes.append(PlanNote(path=("services", request.stack_name, "environment"), text=text))
        if not kept:
            return request
        body = copy_body(request)
        container = body["TaskTemplate"]["ContainerSpec"]
        for field, value in kept.items():
            # Clients omit an empty field, and the digest that reruns a job tells the difference.
            container.pop(field, None)
            if value:
                container[field] = value
        return replace(request, body=body)

    services = tuple(map(keep, manifest.objects.services))
    return replace(manifest, objects=replace(manifest.objects, services=services), notes=tuple(notes))


def _omits_unset_variables(first: Json, second: Json) -> bool:
    """Return True if one container's environment is the other's without its variables that have no value."""
    shorter, longer = sorted((sorted(container.get("Env") or ()) for container in (first, second)), key=len)
    return shorter != longer and shorter == [entry for entry in longer if "=" in entry]


def reuse_deployed_image(request: ServiceRequest, deployed: Json) -> ServiceRequest:
    """Return the request with the deployed image. Raises FieldError if there is none."""
    image = deployed and (deployed["Spec"].get("Labels") or {}).get(STACK_IMAGE_LABEL)
    if not image:
        raise _local_only_error(request, "build", "building the image requires the project directory")
    body = copy_body(request)
    body["Labels"][STACK_IMAGE_LABEL] = body["TaskTemplate"]["ContainerSpec"]["Image"] = image
    return replace(request, body=body, image=image)


def reuse_deployed_mounts(
    request: ServiceRequest, deployed: Json, targets: Set[str], *, is_project: bool = True
) -> ServiceRequest:
    """Copy the deployed service's mounts, configs and secrets at `targets` into the request.

    Raises FieldError if the deployed service has nothing at one of the targets.
    """
    if not targets:
        return request
    spec = {} if deployed is None else deployed["Spec"]["TaskTemplate"]["ContainerSpec"]
    reused: dict[str, list[dict[str, Any]]] = {
        "Mounts": [mount for mount in spec.get("Mounts") or () if mount["Target"] in targets]
    }
    found_targets = {mount["Target"] for mount in reused["Mounts"]}
    for kind in ("Config", "Secret"):
        files = [
            file for file in spec.get(f"{kind}s") or () if (file.get("File") or {}).get("Name") in targets
        ]
        found_targets |= {file["File"]["Name"] for file in files}
        # Clear the ID so that the deploy resolves the latest version by name.
        reused[f"{kind}s"] = [{**file, f"{kind}ID": ""} for file in files]
    if missing := sorted(targets - found_targets):
        reason = f"the files mounted at {missing[0]} are only available in the project directory"
        raise _local_only_error(request, "volumes", reason)

    body, options = copy_body(request), dict(request.extensions)
    container = body["TaskTemplate"]["ContainerSpec"]
    has_own_files = container.get("Configs") or container.get("Secrets")
    for field, items in reused.items():
        container[field] = [*(container.get(field) or ()), *items]
    # This option depends on the mounted files, so carry it over as well.
    if paths := (deployed.get("Shoal") or {}).get("StickyPaths"):
        options["sticky_paths"] = paths
    request = replace(request, body=body, extensions=options)
    has_only_mounted_files = (reused["Configs"] or reused["Secrets"]) and not has_own_files
    return with_in_place_default(request) if is_project and has_only_mounted_files else request


def _local_only_error(request: ServiceRequest, key: str, reason: str) -> FieldError:
    return FieldError(
        ("services", request.stack_name, key), reason, f"run `{Suggestion('up')}` in that directory"
    )


def keep_rerun_digest(request: ServiceRequest, deployed: Json) -> ServiceRequest:
    body = copy_body(request)
    body["Labels"].pop(RUN_FOR_LABEL, None)
    if digest := (deployed["Spec"].get("Labels") or {}).get(RUN_FOR_LABEL):
        body["Labels"][RUN_FOR_LABEL] = digest
    return replace(request, body=body)


def keep_restart_label(request: ServiceRequest, deployed: Json) -> ServiceRequest:
    """Return a job with the deployed job's mark of `restart: "no"`. Other services are returned unchanged."""
    value = (deployed["Spec"].get("Labels") or {}).get(NO_RESTART_LABEL)
    is_job = request.body["Mode"].keys() & {"ReplicatedJob", "GlobalJob"}
    if not is_job or value == request.body["Labels"].get(NO_RESTART_LABEL):
        return request
    body = copy_body(request)
    if body["Labels"].pop(NO_RESTART_LABEL, None) is None:
        body["Labels"][NO_RESTART_LABEL] = value
    return replace(request, body=body)


def keep_replicas(request: ServiceRequest, deployed: Json) -> ServiceRequest:
    """Return the request with the deployed replica count, unless either count is zero."""
    if deployed is None:
        return request
    body = copy_body(request)
    mode = body["Mode"] = body.get("Mode") or {"Replicated": {}}
    if mode.get("Replicated") is not None:
        mode["Replicated"].setdefault("Replicas", 1)
    preserve_autoscaled_replicas(deployed["Spec"]["Mode"], mode)
    return replace(request, body=body)


def find_omitted_backup_options(request: ServiceRequest, deployed: Json) -> dict[str, Any]:
    """Return the deployed service's backup options that the request does not mention, by `x-shoal` key."""
    current = (deployed or {}).get("Shoal") or {}
    mentioned = {key.replace("_", "-") for key in request.extensions}
    omitted = {
        name.replace("-", "_"): current[field]
        for name, field in BACKUP_OPTIONS.items()
        if current.get(field) and name not in mentioned and LABEL_PREFIX + name not in request.body["Labels"]
    }
    return omitted if omitted and _has_local_volume(request) else {}


def _has_local_volume(request: ServiceRequest) -> bool:
    mounts = request.body["TaskTemplate"]["ContainerSpec"].get("Mounts") or []
    try:
        return any(map(is_local_volume, msgspec.convert(mounts, list[Mount])))
    except msgspec.ValidationError:
        return False  # the dry run reports it


def keep_backup_options(request: ServiceRequest, deployed: Json) -> ServiceRequest:
    omitted = find_omitted_backup_options(request, deployed)
    return replace(request, extensions={**request.extensions, **omitted})


def force_recreate(
    services: Iterable[ServiceRequest], existing: ExistingStack, keys: Collection[str]
) -> tuple[ServiceRequest, ...]:
    """Force new tasks for the given prepared services, even if their specs are unchanged."""

    def recreate(request: ServiceRequest) -> ServiceRequest:
        if request.stack_name not in keys or request.name not in existing.services:
            return request
        body = copy_body(request)
        body["TaskTemplate"]["ForceUpdate"] += 1
        return replace(request, body=body)

    return tuple(map(recreate, services))


def withhold_starts(
    services: Iterable[ServiceRequest], existing: ExistingStack, steps: Iterable[PlanStep]
) -> tuple[ServiceRequest, ...]:
    """Stop the services whose steps would start or replace their tasks, and add no replica to the others."""
    by_name = {step.name: step for step in steps if step.kind == "service"}

    def withhold(request: ServiceRequest) -> ServiceRequest:
        deployed, step, body = existing.services.get(request.name), by_name[request.name], copy_body(request)
        mode = body["Mode"] = body.get("Mode") or {"Replicated": {}}
        if deployed is not None and not is_stopped_json(deployed["Spec"]) and not step.restart_count:
            if step.action == KEEP:
                return request
            count = (deployed["Spec"]["Mode"].get("Replicated") or {}).get("Replicas")
            if count and mode.get("Replicated") is not None:
                mode["Replicated"]["Replicas"] = min(count, mode["Replicated"].get("Replicas", 1))
            if count or "Global" in mode:
                return replace(request, body=body)
        return replace(request, body=build_stopped_spec(body))

    return tuple(map(withhold, services))


def rotate_all(requests: StackRequests) -> StackRequests:
    return replace(
        requests,
        secrets=tuple(replace(secret, rotate=True) for secret in requests.secrets),
        configs=tuple(replace(config, rotate=True) for config in requests.configs),
    )
