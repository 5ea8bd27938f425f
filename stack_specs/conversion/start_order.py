"""Startup order of a stack's services. No I/O.

Docker ignores `depends_on` in stacks, whereas Shoal starts a service only after its dependencies. The long
syntax means what it does in a Compose project. Docker's CLI rejects it, so conditions can also go under
`x-shoal: {depends_on: ...}`, which replaces the key and can name services outside the stack.
"""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL
from stack_specs.errors import FieldError
from stack_specs.model import Service, Stack
from stack_specs.options.option_values import parse_list, stringify_scalars
from stack_specs.syntax.yaml_scalars import Value

STARTED, COMPLETED = "service_started", "service_completed_successfully"
CONDITIONS = (STARTED, "service_healthy", COMPLETED)


def resolve_dependencies(stack: Stack) -> dict[str, dict[str, str]]:
    """Return each service's dependencies and their conditions. Raises FieldError on a cycle.

    {"web": {"db": "service_healthy"}, "db": {}}
    """
    names = {service.name for service in stack.services}
    conditions = {service.name: _get_service_dependencies(service, names) for service in stack.services}
    # Detect cycles before anything is sent.
    sort_by_dependencies(conditions)
    return conditions


def find_awaiting_services(stack: Stack) -> dict[str, list[str]]:
    """Return the services that wait for each service to complete successfully."""
    awaiting: dict[str, list[str]] = {}
    for service in stack.services:
        for name, dependency in service.depends_on.items():
            if dependency is not None and dependency.condition == COMPLETED:
                awaiting.setdefault(name, []).append(service.name)
    return awaiting


def apply_dependency_settings(service: Service, *, is_awaited: bool) -> Service:
    """Make a service a job if others wait for its completion, and label it with its restart triggers."""
    deploy = service.deploy
    if is_awaited and not deploy.mode:
        deploy = replace(deploy, mode="replicated-job")
    if triggers := sorted(name for name, entry in service.depends_on.items() if entry and entry.restart):
        deploy = replace(deploy, labels={**deploy.labels, RESTARTS_AFTER_LABEL: ",".join(triggers)})
    return replace(service, deploy=deploy)


def sort_by_dependencies(services: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Sort services topologically, otherwise preserving file order. Raises FieldError on a cycle.

    Updating services in any other order could briefly form a cycle between old and new specs.
    """
    ordered: dict[str, None] = {}
    for start in services:
        if start in ordered:
            continue
        # DFS stack from `start`, with each service's unvisited dependencies. Iterative, because a chain can
        # exceed Python's recursion limit.
        path = {start: iter(services[start])}
        while path:
            name = next(reversed(path))
            dependency = next(path[name], None)
            if dependency is None:
                del path[name]
                ordered[name] = None
            elif dependency in path:
                raise _make_cycle_error(list(path), dependency)
            elif dependency in services and dependency not in ordered:
                path[dependency] = iter(services[dependency])
    return list(ordered)


def _make_cycle_error(path: list[str], repeated: str) -> FieldError:
    cycle = " -> ".join((*path[path.index(repeated) :], repeated))
    return FieldError(
        ("services", repeated), f"dependency cycle in depends_on: {cycle}", "remove one of these dependencies"
    )


def _get_service_dependencies(service: Service, names: set[str]) -> dict[str, str]:
    options = service.extras.get("x-shoal")
    path = ("services", service.name, "x-shoal", "depends_on")
    if isinstance(options, dict) and "depends_on" in options:
        try:
            entries = _iter_conditions(options["depends_on"])
            return {name: _parse_condition(condition, (*path, name)) for name, condition in entries}
        except ValueError as error:
            raise FieldError(path, str(error)) from error
    conditions = {}
    for name, dependency in service.depends_on.items():
        entry_path = ("services", service.name, "depends_on", name)
        if name in names:
            conditions[name] = _parse_condition(dependency.condition if dependency else None, entry_path)
        # Docker does not validate the names in a list.
        elif dependency is not None and dependency.required is not False:
            raise FieldError(
                entry_path,
                f"undefined service {name!r}",
                "correct the name, or name a service of another stack under `x-shoal: {depends_on: ...}`",
            )
    return conditions


def _parse_condition(value: Value, path: tuple[str, ...]) -> str:
    if value and value not in CONDITIONS:
        raise FieldError(path, f"unknown condition {value!r}", f"expected one of {', '.join(CONDITIONS)}")
    return str(value or STARTED)


def _iter_conditions(value: Value) -> Iterator[tuple[str, Value]]:
    """Yield (service, condition) from a mapping, or from entries such as `db` or `db:service_healthy`."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield name, item.get("condition") if isinstance(item, dict) else item
    else:
        for entry in parse_list(stringify_scalars(value)):
            name, _, condition = entry.partition(":")
            yield name, condition
