"""Resolve a command-line target to a container on any node of the swarm.

`shoal exec web sh` works if service `web` has a single running task. Otherwise `web.2` selects slot 2, and
`web.NODE` selects a global service's task on that node. Task IDs, container names and Compose-style container
names are also accepted. The Docker CLI instead requires logging in to the task's node and looking up the
container ID.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from shoal.client.connection.client import Client, Json, Query, get_or_none
from shoal.client.errors import ApiError, CliError
from shoal.client.tasks import is_running
from shoal_common.api.services.replicas import CONTAINER_NAME_LABEL
from shoal_common.text.suggestion import Suggestion
from stack_specs.names import NAMESPACE_LABEL

MAX_LISTED_TASKS = 5
"""Maximum number of tasks listed in an error message."""
HostnameLookup = Callable[[str], str]
"""Maps a node ID to its hostname."""


def resolve_container(client: Client, target: str, *, slot: str = "") -> str:
    """Resolve a service, task or Compose-style name to a container ID.

    Any other target is assumed to be a container name and returned unchanged. Raises CliError if the service
    has no running task or the target is ambiguous.
    """
    service, target_slot = resolve_service(client, target)
    if service is None:
        task = _get_optional(client, f"/tasks/{target}")
        if task is not None:
            return get_task_container_id(task, target)
        if slot:
            raise CliError(
                f"cannot use --slot {slot}: {target} is not a service. Run `{Suggestion('service ls')}` to "
                "list services"
            )
        return _resolve_compose_container(client, target) or target
    name = service["Spec"]["Name"]
    if slot and target_slot and slot != target_slot:
        raise CliError(
            f"conflicting options: {target} and --slot {slot} specify different slots. Use only one"
        )
    tasks = client.list("/tasks", {"service": [service["ID"]], "desired-state": ["running"]})

    def hostname(node_id: str) -> str:
        node = _get_optional(client, f"/nodes/{node_id}") or {}
        return str((node.get("Description") or {}).get("Hostname") or node_id)

    return select_task_container(name, _filter_running(tasks), slot=slot or target_slot, hostname=hostname)


def inspect_container(client: Client, target: str, query: Query | None = None) -> Json:
    """Inspect the container named `target`, falling back to service and task resolution."""
    container = get_or_none(client, f"/containers/{target}/json", query)
    return container or client.get(f"/containers/{resolve_container(client, target)}/json", query)


def resolve_containers(client: Client, target: str) -> list[str]:
    """Resolve `target` to one container, or to the containers of all running tasks of a service."""
    if get_or_none(client, f"/containers/{target}/json") is not None:
        return [target]
    service = _get_optional(client, f"/services/{target}")
    if service is None:
        return [resolve_container(client, target)]
    tasks = client.list("/tasks", {"service": [service["ID"]], "desired-state": ["running"]})
    return [get_task_container_id(task, target) for task in tasks if is_running(task)]


def is_running_replica(client: Client, target: str) -> bool:
    """Return True if `target` is the name of one running replica, such as `web.2` or `shop-web-2`."""
    try:
        replica = find_compose_target(client, target) or target
        service, slot = resolve_service(client, replica)
        return bool(service and slot and resolve_container(client, replica))
    except CliError:
        return False


def select_task_container(
    service: str, running: Sequence[Json], *, slot: str, hostname: HostnameLookup
) -> str:
    """Return the container ID of the single task that matches `slot`.

    For a global service, `slot` is a node ID or hostname.
    """
    matches = [task for task in running if not slot or slot in _slot_names(task, hostname)]
    if len(matches) == 1:
        return get_task_container_id(matches[0], service)
    if not matches:
        subject = f"{service}.{slot}" if slot else f"service {service}"
        if running:
            raise CliError(
                f"{subject} has no running task. Available tasks: "
                f"{_format_task_names(service, running, hostname)}"
            )
        raise CliError(
            f"{subject} has no running task. Run `{Suggestion('service why', service)}` for details"
        )
    raise CliError(
        f"service {service} has {len(matches)} running tasks. Specify one of: "
        f"{_format_task_names(service, matches, hostname)}"
    )


def get_task_container_id(task: Json, target: str) -> str:
    """Return a task's container ID. Raises CliError if the container is not running."""
    status = task.get("Status") or {}
    container = (status.get("ContainerStatus") or {}).get("ContainerID")
    if not is_running(task):
        state = status.get("State") or "new"
        raise CliError(
            f"task {target} is not running (state: {state}). Run `{Suggestion('task why', target)}` for "
            "details"
        )
    return str(container)


def _resolve_compose_container(client: Client, target: str) -> str:
    """Resolve a Compose-style container name. Return an empty string if nothing matches.

    Users take these names from the Compose file or `project ps` and use them in scripts, but the actual
    container is named after its task. A container that really has the name takes precedence.
    """
    if _get_optional(client, f"/containers/{target}/json") is not None:
        return ""
    replica = find_compose_target(client, target)
    return replica and resolve_container(client, replica)


def find_compose_target(client: Client, target: str) -> str:
    """Translate a Compose-style container name to SERVICE[.SLOT], or return an empty string.

    Raises ApiError with the project's name if `target` is a service name from a Compose file.
    """
    containers, projects = [], []
    for service in _list_project_services(client):
        labels = service["Spec"]["Labels"]
        project, name = labels[NAMESPACE_LABEL], service["Spec"]["Name"]
        short_name = name.removeprefix(f"{project}_")
        slot = target.removeprefix(f"{project}-{short_name}-")
        if labels.get(CONTAINER_NAME_LABEL) == target:
            containers.append(name)
        elif slot != target:
            containers.append(f"{name}.{slot}")
        elif target in (short_name, f"{short_name}-primary", f"{short_name}-replicas"):
            projects.append(project)
    # The name can be ambiguous across projects on different nodes.
    if len(containers) == 1:
        return str(containers[0])
    if containers and (container := _get_optional(client, f"/containers/{target}/json")):
        # The daemon knows whose name it is.
        task_name = (container["Config"].get("Labels") or {}).get("com.docker.swarm.task.name", "")
        return str(task_name.rpartition(".")[0])
    if projects:
        message = (
            f"No such container: {target}. To target the service in project {projects[0]}, replace "
            "`shoal` in the command with "
        )
        raise ApiError(404, f"{message}`{Suggestion('project', project=projects[0])}`")
    return ""


def _list_project_services(client: Client) -> Sequence[Json]:
    """List the services that belong to a project. The result is empty on a worker."""
    try:
        return client.list("/services", {"label": [NAMESPACE_LABEL]})
    except ApiError:
        return ()


def resolve_service(client: Client, target: str) -> tuple[Json, str]:
    """Resolve SERVICE[.SLOT] to (service, slot). The service is None if there is no match."""
    # Only names of the form PROJECT_KEY can contain dots.
    in_project = "_" in target.partition(".")[0]
    if "." not in target or in_project:
        service = _get_optional(client, f"/services/{target}")
        if service is not None or "." not in target:
            return service, ""
    name, _, slot = target.rpartition(".")
    if "." in name and not in_project:  # a container name
        return None, ""
    return _get_optional(client, f"/services/{name}"), slot


def _get_optional(client: Client, path: str) -> Json:
    """Fetch an object, or return None if it does not exist.

    A worker's 503 for swarm endpoints also counts as not found, so that local containers still resolve.
    """
    return get_or_none(client, path, not_found_statuses=(404, 503))


def _filter_running(tasks: Iterable[Json]) -> Sequence[Json]:
    """Return the running tasks, or the starting tasks if none is running yet."""
    running = [task for task in tasks if is_running(task)]
    return [task for task in running if task["Status"]["State"] == "running"] or running


def _slot_names(task: Json, hostname: HostnameLookup) -> tuple[str, ...]:
    """Return the valid values of SLOT in SERVICE.SLOT.

    These are the slot number, or the node ID and hostname for a global service.
    """
    slot = task.get("Slot")
    if slot:
        return (str(slot),)
    return (str(task["NodeID"]), hostname(task["NodeID"]))


def _format_task_names(service: str, tasks: Sequence[Json], hostname: HostnameLookup) -> str:
    """Format tasks as a truncated list of targets that the user can enter."""
    ordered = sorted(tasks, key=lambda task: (int(task.get("Slot") or 0), str(task["NodeID"])))
    slots = Counter(task.get("Slot") or task["NodeID"] for task in tasks)
    names = []
    for task in ordered[:MAX_LISTED_TASKS]:
        node, slot = hostname(task["NodeID"]), task.get("Slot")
        if slots[slot or task["NodeID"]] > 1:  # during a start-first update, only the ID selects one
            names.append(f"{task['ID']} (on {node})")
        else:
            names.append(f"{service}.{slot} (on {node})" if slot else f"{service}.{node}")
    if len(ordered) > MAX_LISTED_TASKS:
        names.append(f"{len(ordered) - MAX_LISTED_TASKS} more")
    return ", ".join(names)
