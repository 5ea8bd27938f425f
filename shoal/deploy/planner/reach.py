"""Finds every service that a deployment's secrets, configs and files reach. Performs no I/O.

Services share these, so a change can reach one that the manifest does not select. Such a service gets a step
of its own, and the user must confirm it. A service outside the stack is named in a warning.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set

from msgspec.structs import replace

from shoal.client.connection.client import Json
from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import KEEP, OTHER_SERVICES, UPDATE, Confirmation, PlannedService, PlanStep
from shoal.deploy.planner.steps import (
    RESTART_NOTE,
    get_desired_task_count,
    get_reload_action,
    list_rotation_changes,
)
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.stacks.deployments import DeploymentSource
from shoal_common.api.stacks.project_data import is_stopped_json
from stack_specs.conversion.requests import ServiceRequest
from stack_specs.names import NAMESPACE_LABEL
from stack_specs.writing.difference import FieldChange

FILES_CHANGE = FieldChange("Files", "(content)", "(new content)")


def add_reached_services(
    manifest: Manifest,
    steps: Sequence[PlanStep],
    deployed: Mapping[str, Json],
    selected: Collection[str],
    rotated: Set[tuple[str, str]],
) -> tuple[list[PlanStep], list[Confirmation]]:
    """`deployed` has all of the stack's services by name, and `selected` the names that the user chose."""
    files = {name for tree in manifest.trees for name in tree.services}
    by_name = {step.name: step for step in steps if step.kind == "service"}
    others = []
    for name, service in sorted(deployed.items()):
        step = by_name.get(name) or PlanStep(kind="service", name=name, action=KEEP, id=service["ID"])
        if step.action not in (KEEP, UPDATE) or RUN_OF in (service["Spec"].get("Labels") or {}):
            continue
        is_described = name in selected and name not in manifest.restarted
        data = [] if is_described else list_rotation_changes(service["Spec"], rotated)
        changes = [*data, *[FILES_CHANGE] * (name in files or _has_new_mounts(manifest, name, service))]
        if not changes:
            continue
        options = service.get("Shoal") or {}
        if not is_described:
            is_restarted = data and not get_reload_action(options) and _is_running(service)
            step = replace(
                step, note="", restart_count=get_desired_task_count(service) if is_restarted else 0
            )
        if name not in selected:
            step = replace(step, note="not selected, but shares the files")
            others += [name.removeprefix(f"{manifest.stack}_")] * _is_running(service)
        is_unnotified = name in files or get_reload_action(options) == ["NONE"]
        keeps_process = _is_running(service) and not (step.restart_count or options.get("Runs"))
        # A step with a note of its own already says what happens to the tasks.
        if is_unnotified and keeps_process and not (is_described and step.note):
            step = replace(step, note="; ".join(filter(None, (step.note, RESTART_NOTE))))
        by_name[name] = replace(step, action=UPDATE, changes=(*step.changes, *changes))
    if any(step.action != KEEP for step in (*steps, *by_name.values())):
        for name in manifest.restarted.keys() & deployed.keys():
            step = by_name.get(name) or PlanStep(
                kind="service", name=name, action=UPDATE, id=deployed[name]["ID"]
            )
            by_name[name] = replace(
                step, action=UPDATE, note="", restart_count=get_desired_task_count(deployed[name])
            )
    result = [by_name.pop(step.name) if step.kind == "service" else step for step in steps]
    return [*result, *by_name.values()], [*_confirm(others)]


def warn_about_outside_users(
    stack: str, services: Iterable[Json], rotated: Set[tuple[str, str]]
) -> Iterator[str]:
    """Name the services outside the stack that get the new data. `services` has all of the cluster's.

    A `name:` has no stack prefix, so two stacks that are deployed from one file share the object.
    """
    users: dict[str, list[str]] = {}
    for spec in (service["Spec"] for service in services):
        if (spec.get("Labels") or {}).get(NAMESPACE_LABEL) != stack:
            for change in list_rotation_changes(spec, rotated):
                users.setdefault(change.path, []).append(spec["Name"])
    for file, names in sorted(users.items()):
        yield (
            f"the new data of {file} also reaches {', '.join(sorted(names))}, outside stack {stack}. If they "
            "must not share it, give it a different name in each stack"
        )


def find_stale(
    manifest: Manifest, services: Sequence[ServiceRequest], deployed: Mapping[str, Json]
) -> set[str]:
    """Return the keys of the selected services that get new tasks only because a writable mount changes.

    A migration must run again, also for its dependents' files in a release. And code can be rolled back on
    failure only if a new process tries it. A Git sync always has that option, so there it is no request for a
    restart.
    """
    changed = {name.removeprefix(f"{manifest.stack}_") for tree in manifest.trees for name in tree.services}
    is_tried = manifest.options.rollback_on_failure and manifest.options.source is not DeploymentSource.GIT

    def list_triggers(job: ServiceRequest) -> Sequence[str]:
        return (job.stack_name, *(() if manifest.options.is_for_run else job.awaited_by))

    return {
        request.stack_name
        for request in services
        if request.name in deployed and not (deployed[request.name].get("Shoal") or {}).get("Runs")
        if (request.awaited_by and not changed.isdisjoint(list_triggers(request)))
        or (is_tried and request.stack_name in changed and _is_running(deployed[request.name]))
    }


def describe_restarted(manifest: Manifest, deployed: Mapping[str, Json]) -> Iterator[PlannedService]:
    for name in manifest.restarted:
        if name in deployed:
            iteration = ((deployed[name].get("JobStatus") or {}).get("JobIteration") or {}).get("Index") or 0
            key = name.removeprefix(f"{manifest.stack}_")
            yield PlannedService(name=name, key=key, id=deployed[name]["ID"], job_iteration=iteration)


def _has_new_mounts(manifest: Manifest, name: str, service: Json) -> bool:
    old, new = (
        spec["TaskTemplate"].get("ContainerSpec")
        for spec in (service["Spec"], manifest.restarted.get(name, service["Spec"]))
    )
    return bool(old != new)


def _is_running(service: Json) -> bool:
    """Return False for a service that is stopped or scaled to zero, and for a job that runs only once."""
    spec = service["Spec"]
    if (service.get("Shoal") or {}).get("Runs"):
        return True
    is_job = any("Job" in mode for mode in spec["Mode"])
    return not is_job and not is_stopped_json(spec) and get_desired_task_count(service) > 0


def _confirm(keys: Sequence[str]) -> Iterator[Confirmation]:
    if keys:
        message = f"the changed files also reach {', '.join(keys)}, which this command did not select"
        yield Confirmation(code=OTHER_SERVICES, message=message, names=tuple(keys))
