"""Orders the deployed services of a stack or project by their dependencies."""

from collections.abc import Collection, Iterable, Mapping
from itertools import groupby

from shoal.client.connection.client import Json
from shoal.deploy.deployed import DeployedProject


def with_dependencies(project: DeployedProject, services: Mapping[str, Json]) -> dict[str, Json]:
    """Return the services and their transitive dependencies in the project, dependencies first."""
    ordered: dict[str, Json] = {}
    seen = set[str]()

    def add(names: Iterable[str]) -> None:
        for name in names:
            if name in project.services and name not in seen:
                seen.add(name)
                add(get_dependencies(project, name))
                ordered[name] = project.services[name]

    add(services)
    return ordered


def get_dependencies(project: DeployedProject, name: str) -> dict[str, str]:
    """Map a deployed service's dependencies to their conditions."""
    depends_on = (project.services[name].get("Shoal") or {}).get("DependsOn") or ()
    return {
        str(other["Service"]).removeprefix(f"{project.name}_"): other.get("Condition", "")
        for other in depends_on
    }


def plan_start_order(project: DeployedProject, names: Collection[str]) -> list[str]:
    """Return the services in the order in which to request their start.

    Dependencies come first, because one that is still stopped blocks nothing. Otherwise, pinned services come
    first, because the scheduler places tasks as they arrive.
    """
    pinned_first = sorted(names, key=lambda name: _can_run_anywhere(project.services[name]["Spec"]))
    ordered = with_dependencies(project, {name: project.services[name] for name in pinned_first})
    return [name for name in ordered if name in names]


def _can_run_anywhere(spec: Json) -> bool:
    template = spec["TaskTemplate"]
    is_pinned = (template.get("Placement") or {}).get("Constraints") or "Global" in (spec.get("Mode") or ())
    return not (is_pinned or (template.get("ContainerSpec") or {}).get("Mounts"))


def plan_stop_order(project: DeployedProject, names: Collection[str]) -> list[list[str]]:
    """Group services into batches, with dependents before their dependencies.

    Transitive dependencies through services outside `names` are honored.
    """
    depth = dict.fromkeys(project.services, 0)
    for name in reversed(with_dependencies(project, project.services)):
        for other in get_dependencies(project, name):
            if other in depth:
                depth[other] = max(depth[other], depth[name] + 1)
    return [list(batch) for _, batch in groupby(sorted(names, key=depth.__getitem__), depth.__getitem__)]
