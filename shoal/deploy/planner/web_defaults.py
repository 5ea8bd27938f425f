"""Defaults that keep a Compose web service available during a bad release.

They apply if the cluster enables them, to a service with a hostname, no writable storage and no host port.
The planner writes them into the spec, so revisions, rollbacks and drift detection need no special case.
Readiness needs no setting, because nodes always wait for the ports of ingress routes.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from shoal.deploy.plan import CREATE, KEEP, UPDATE, PlanStep
from shoal.deploy.planner.api import PlannerApi
from shoal.deploy.planner.prepare import CHECK_PATH
from shoal_common.api.images.images import identify_build
from shoal_common.api.services.hooks import pre_start_job_name
from shoal_common.api.services.replicas import ANONYMOUS_VOLUMES
from shoal_common.api.services.sidecars import parse_main_service
from shoal_common.api.stacks.deployments import describe_other_changes
from shoal_common.text.escape import escape_control_chars
from stack_specs.conversion.requests import ServiceRequest, copy_body

_LABEL_PREFIX = "io.shoal."
_START_FIRST = "start-first"
_ROLLS_BACK = "rollback on failure"
_DEFAULTED_PATHS = (
    "UpdateConfig.Order",
    "UpdateConfig.FailureAction",
    "TaskTemplate.RestartPolicy.Condition",
    "Shoal.Readiness",
)


def apply_web_defaults(
    api: PlannerApi, services: Sequence[ServiceRequest]
) -> tuple[list[ServiceRequest], dict[str, list[str]]]:
    """Return a project's services with the defaults, and the phrases for those by service name."""
    candidates = [request for request in services if _is_stateless_web_service(request)]
    if not candidates or not api.get(CHECK_PATH).get("WebDefaults"):
        return [*services], {}
    main_services = {_get_main_service(request) for request in services}
    completed, notes = {}, {}
    for request in candidates:
        completed[request.name], notes[request.name] = _add_defaults(request, main_services)
    return [completed.get(request.name, request) for request in services], notes


def describe_rollout(
    step: PlanStep, defaults: Mapping[str, Sequence[str]], stop_first_volumes: Mapping[str, str]
) -> PlanStep:
    """Add the defaults that newly apply to a step, and the order in which its tasks will really be replaced.

    Only the nodes can inspect an image, so its volumes are unknown until a task has been created.
    """
    if step.kind != "service" or step.action not in (CREATE, UPDATE):
        return step
    applied, notes = [*defaults.get(step.name, ())], [step.note]
    if path := stop_first_volumes.get(step.name):
        if step.restart_count or _START_FIRST in applied:
            notes.append(f"stop-first because its image has VOLUME {escape_control_chars(path)}")
        applied = [phrase for phrase in applied if phrase != _START_FIRST]
    elif step.action == CREATE and _START_FIRST in applied:
        applied[applied.index(_START_FIRST)] += " unless its image has a VOLUME"
    if applied and _has_new_defaults(step):
        notes.append(f"uses the web defaults: {', '.join(applied)}")
    elif step.restart_count:  # every such update has downtime
        notes += [phrase for phrase in applied if phrase.startswith("stop-first")]
    return replace(step, note="; ".join(filter(None, notes)))


def note_holds(
    steps: Sequence[PlanStep], services: Sequence[ServiceRequest], defaults: Mapping[str, Sequence[str]]
) -> Iterator[PlanStep]:
    """Yield the steps, with a note on each default rollback that the plan's other changes rule out."""
    requests = {request.name: request for request in services}
    builds = {
        step.name: _get_new_build(step, requests.get(step.name))
        for step in steps
        if step.kind == "service" and step.action != KEEP
    }
    for step in steps:
        note = ""
        if step.kind == "service" and step.restart_count and _ROLLS_BACK in defaults.get(step.name, ()):
            group = {
                step.name,
                *(name for name, build in builds.items() if build and build == builds.get(step.name)),
            }
            hooks = (pre_start_job_name(name) for name in group if "pre_start" in get_options(requests[name]))
            if others := sorted({*hooks, *builds} - group):
                note = f"held if it fails on probation, because {describe_other_changes(others)}"
        yield replace(step, note="; ".join(filter(None, (step.note, note))), is_held_on_failure=bool(note))


def _get_new_build(step: PlanStep, request: ServiceRequest | None) -> str:
    """Return the build that the step moves a service to, if the service goes back with the others of it."""
    if request is None or step.specs is None or _is_job(request):
        return ""
    old, new = (identify_build(spec["TaskTemplate"]["ContainerSpec"]["Image"]) for spec in step.specs)
    action = (request.body.get("UpdateConfig") or {}).get("FailureAction") or "rollback"
    return new if new != old and action == "rollback" else ""


def _has_new_defaults(step: PlanStep) -> bool:
    had_hostname = step.options is not None and "Web" in (step.options[0] or {})
    return not had_hostname or any(change.path.startswith(_DEFAULTED_PATHS) for change in step.changes)


def get_options(request: ServiceRequest) -> Mapping[str, Any]:
    """Return the options that are set under `x-shoal` or as labels, by their `x-shoal` keys."""
    labels = request.body["Labels"].items()
    options = {key.removeprefix(_LABEL_PREFIX): text for key, text in labels if key.startswith(_LABEL_PREFIX)}
    return {
        key.replace("-", "_").replace(".", "_"): value
        for key, value in {**options, **request.extensions}.items()
        if value and value != "false"
    }


def _get_main_service(request: ServiceRequest) -> str:
    return parse_main_service(str(get_options(request).get("companion_of", ""))).name


def is_start_first(request: ServiceRequest) -> bool:
    return (request.body.get("UpdateConfig") or {}).get("Order") == _START_FIRST


def is_stateless(request: ServiceRequest) -> bool:
    """Return True for a long-running service without writable storage."""
    mounts = request.body["TaskTemplate"]["ContainerSpec"].get("Mounts") or ()
    return not _is_job_or_stateful(request) and all(
        mount.get("ReadOnly") or mount.get("Type") in ("tmpfs", "image") for mount in mounts
    )


def can_overlap(request: ServiceRequest, services: Sequence[ServiceRequest]) -> bool:
    """Return True if nothing in the specs keeps a replica's old and new task from running together."""
    return not (
        _is_job_or_stateful(request)
        or _uses_host_ports(request)
        or ANONYMOUS_VOLUMES in request.body["Labels"]
        or _find_overlap_obstacle(request, {*map(_get_main_service, services)})
    )


def _is_stateless_web_service(request: ServiceRequest) -> bool:
    return "web" in get_options(request) and is_stateless(request) and not _uses_host_ports(request)


def _is_job(request: ServiceRequest) -> bool:
    modes = (request.body.get("Mode") or {}).keys()
    return bool(modes & {"ReplicatedJob", "GlobalJob"}) or "schedule" in get_options(request)


def _is_job_or_stateful(request: ServiceRequest) -> bool:
    return _is_job(request) or "stateful" in get_options(request)


def _uses_host_ports(request: ServiceRequest) -> bool:
    ports = (request.body.get("EndpointSpec") or {}).get("Ports") or ()
    networks = request.body["TaskTemplate"].get("Networks") or ()
    return any(port.get("PublishMode") == "host" for port in ports) or any(
        network["Target"] == "host" for network in networks
    )


def _find_overlap_obstacle(request: ServiceRequest, main_services: Collection[str]) -> str:
    """Name the setting that may keep a replica's old and new task from running together, if there is one."""
    options, task = get_options(request), request.body["TaskTemplate"]
    reservations = (task.get("Resources") or {}).get("Reservations") or {}
    obstacles = {
        "a sidecar": request.name in main_services or _get_main_service(request),
        "max_replicas_per_node": (task.get("Placement") or {}).get("MaxReplicas"),
        "a device": options.keys() & {"devices", "gpus"} or reservations.get("GenericResources"),
        "on_disconnect": options.get("on_disconnect") == "stop",
        "a mount that pins it": task["ContainerSpec"].get("Mounts") and _has_sticky_mount(request),
    }
    return next((name for name, applies in obstacles.items() if applies), "")


def _has_sticky_mount(request: ServiceRequest) -> bool:
    """The orchestrator never overlaps the tasks of a pinned replica, even if they only read."""
    return "sticky_paths" in get_options(request) or any(
        ((mount.get("VolumeOptions") or {}).get("Labels") or {}).get("io.shoal.sticky") == "true"
        for mount in request.body["TaskTemplate"]["ContainerSpec"]["Mounts"]
    )


def _add_defaults(
    request: ServiceRequest, main_services: Collection[str]
) -> tuple[ServiceRequest, list[str]]:
    """Fill in the settings that the file leaves open. Return the request, and a phrase for each default."""
    body, applied = copy_body(request), []
    order = (body.get("UpdateConfig") or {}).get("Order")
    if not order and (obstacle := _find_overlap_obstacle(request, main_services)):
        applied.append(f"stop-first because of {obstacle}")
    elif not order or order == _START_FIRST:
        for field in ("UpdateConfig", "RollbackConfig"):
            config = body[field] = body.get(field) or {"Parallelism": 1}
            config["Order"] = config.get("Order") or _START_FIRST
        if not order:
            applied.append(_START_FIRST)
        if not body["UpdateConfig"].get("FailureAction"):
            body["UpdateConfig"]["FailureAction"] = "rollback"
            applied.append(_ROLLS_BACK)
    if not any(key.startswith("readiness") for key in get_options(request)):
        applied.append("ready when its port accepts connections")
    if request.omits_restart:
        body["TaskTemplate"]["RestartPolicy"] = {"Condition": "any"}
        applied.append("restart after a crash")
    return replace(request, body=body), applied
