"""Orders the deployed services of a stack or project by their dependencies."""

from __future__ import annotations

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
