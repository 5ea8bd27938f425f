"""The deployed state of a project, and resolution of Compose names.

Users refer to services by their names in the file (`web`) and to containers by their Compose names (`web-1`,
`shop-web-1`). The swarm names are `shop_web` for the service and `shop_web.1` for the task. All of these
forms are accepted.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from shoal.client.connection.client import Json, check_manager_usable
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError, NotAManager
from shoal.client.tasks import NameCache, is_running
from shoal.client.util.names import natural_sort_key
from shoal_common.api.services import replicas
from shoal_common.api.services.replicas import CONTAINER_NAME_LABEL
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion
from stack_specs.names import NAMESPACE_LABEL
lazy from stack_specs.compose.project import Project

TERMINAL_STATES = frozenset(("complete", "shutdown", "failed", "rejected", "remove", "orphaned"))
"""States from which a task never runs again."""
RUN_OF = replicas.RUN_OF
SERVING, NOT_READY = "serving", "not ready"


class ProjectTarget(NamedTuple):
    """A command target: a service or one of its tasks."""

    service: str
    """The service name in the Compose file."""
    slot: str = ""
    """The slot number, or the node for a global service. Empty selects all tasks."""


class DeployedProject(NamedTuple):
    """A project's deployed services, keyed by their names in the Compose file."""

    name: str
    services: Mapping[str, Json]

    def resolve_targets(self, names: Sequence[str]) -> list[ProjectTarget]:
        """Resolve names to targets, defaulting to all services. Raises CliError for an unknown name."""
        if not names:
            return [ProjectTarget(service) for service in self.services]
        return [self.resolve_target(name) for name in names]

    def resolve_target(self, name: str) -> ProjectTarget:
        """Resolve a name to a target. Raises CliError if nothing with that name is deployed."""
        # Try the full name first: project `shop` can have a service named shop-web.
        for prefix in ("", f"{self.name}-", f"{self.name}_"):
            target = _match_target(self.services, name.removeprefix(prefix))
            if target is not None:
                return target
        for service, service_json in self.services.items():
            if _get_container_name(service_json) == name:
                return ProjectTarget(service)
        if not self.services:
            raise CliError(f"project {self.name} is not running. Start it with `{Suggestion('up')}`")
        available = ", ".join(map(escape_control_chars, self.services))
        raise CliError(f"no such service: {name} (services in project {self.name}: {available})")

    def full_name(self, target: ProjectTarget) -> str:
        """Return the swarm name that service commands accept: shop_web or shop_web.1."""
        service = f"{self.name}_{target.service}"
        return f"{service}.{target.slot}" if target.slot else service

    def container_name(self, task: ProjectTask) -> str:
        """Return the task's Compose container name: its `container_name`, or a name such as shop-web-1."""
        service = self.services[task.service]
        if get_run_service(service):
            return _get_container_name(service) or f"{self.name}-{task.service}"
        return _get_container_name(service) or f"{self.name}-{task.service}-{task.slot}"


def get_run_service(service: Json) -> str:
    """Return the name of the service that a one-off `project run` service was copied from, or an empty
    string.
    """
    return str((service["Spec"].get("Labels") or {}).get(RUN_OF, ""))


def _get_container_name(service: Json) -> str:
    """Return the service's Compose `container_name`, or an empty string."""
    return str((service["Spec"].get("Labels") or {}).get(CONTAINER_NAME_LABEL, ""))


def _match_target(services: Iterable[str], name: str) -> ProjectTarget | None:
    if name in services:
        return ProjectTarget(name)
    # Try longer names first, so that `web-api` matches before `web`.
    for service in sorted(services, key=len, reverse=True):
        slot = name.removeprefix(service)
        if slot != name and slot[1:] and (slot[0] in "-." or (slot[0] == "_" and slot[1:].isdecimal())):
            return ProjectTarget(service, slot[1:])
    return None


def check_manager(session: ClientContext) -> None:
    """Raise CliError unless the daemon is a usable swarm manager."""
    # Try the cheap ping header first. The engine spawns two processes to serve `/info`.
    if session.ping_headers.get("swarm") == "active/manager":
        return
    swarm = session.swarm_info
    if swarm.get("ControlAvailable"):
        return
    check_manager_usable(session.client, swarm)
    if not swarm.get("NodeID"):
        raise NotAManager("this host is not part of a swarm. Create one with `shoal swarm init`")
    raise NotAManager(
        "this node is not a swarm manager. Run the command on a manager, or connect to one with -H ssh://MANAGER"
    )


def list_project_services(session: ClientContext, name: str = "") -> list[Json]:
    """List the services of one project, or of all projects. Raises CliError on a worker."""
    try:
        return session.client.list(
            "/services", {"label": [f"{NAMESPACE_LABEL}={name}" if name else NAMESPACE_LABEL]}
        )
    except ApiError as error:
        # Replace the worker's lengthy error with a shorter one.
        if error.status == 503:
            check_manager(session)
        raise


def fetch_deployed_project(session: ClientContext, name: str, *, with_runs: bool = False) -> DeployedProject:
    """Fetch a project's services, sorted by name.

    `with_runs` includes the one-off services created by `project run`.
    """
    services = {}
    for service in list_project_services(session, name):
        if get_run_service(service) and not with_runs:
            continue
        services[str(service["Spec"]["Name"]).removeprefix(f"{name}_")] = service
    return DeployedProject(name, {key: services[key] for key in sorted(services, key=natural_sort_key)})


# Tasks


class ProjectTask(NamedTuple):
    """A task with its Compose service name and slot."""

    service: str
    slot: str
    task: Json

    @property
    def state(self) -> str:
        return str((self.task.get("Status") or {}).get("State") or "new")

    @property
    def is_running(self) -> bool:
        return is_running(self.task)

    @property
    def is_ready(self) -> bool:
        return bool((self.task.get("Shoal") or {}).get("Ready", self.state == "running"))

    @property
    def is_finished(self) -> bool:
        """True if the task has exited and will not be replaced.

        Its desired state remains "running" until the managers decide whether to restart it.
        """
        return self.state in TERMINAL_STATES and self.task.get("DesiredState") != "running"

    @property
    def exit_code(self) -> int | None:
        """The process's exit code, or None if it is still running, never started or was lost.

        The API reports 0 in those cases, which must not pass for success.
        """
        if self.state not in ("complete", "failed", "shutdown") or not self.container:
            return None
        code = int(self.task["Status"]["ContainerStatus"].get("ExitCode") or 0)
        return None if self.state == "failed" and not code else code

    @property
    def container(self) -> str:
        """The container ID, or an empty string if there is no container yet."""
        status = self.task.get("Status") or {}
        return str((status.get("ContainerStatus") or {}).get("ContainerID") or "")


def fetch_project_tasks(
    session: ClientContext,
    project: DeployedProject,
    targets: Sequence[ProjectTarget],
    *,
    with_predecessors: bool = False,
    with_reserves: bool = False,
) -> list[ProjectTask]:
    """Fetch the current task in each slot of the targets, sorted by name. See `select_current_tasks`."""
    names = NameCache(session.client, resolve=True)
    ids = {str(project.services[target.service]["ID"]): target.service for target in targets}
    if not ids:
        return []
    tasks, listed = [], session.client.list("/tasks", {"service": list(ids)})
    reserves = [task for task in listed if with_reserves and is_reserve(task)]
    for task in reserves + select_current_tasks(
        listed, project.services.values(), with_predecessors=with_predecessors
    ):
        service = ids[task["ServiceID"]]
        slot = format_slot(project.services[service], task) or names.get_task_node_name(task)
        if any(target.service == service and target.slot in ("", slot) for target in targets):
            tasks.append(ProjectTask(service, slot, task))
    return sorted(tasks, key=lambda task: (natural_sort_key(task.service), natural_sort_key(task.slot)))


def format_slot(service: Json, task: Json) -> str:
    """Return the task's 1-based slot number, or an empty string for a global service."""
    slot = int(task.get("Slot") or 0)
    # Job slots are 0-based in the API.
    if "ReplicatedJob" in (service["Spec"].get("Mode") or {}):
        slot += 1
    return str(slot or "")


def select_current_tasks(
    tasks: Iterable[Json], services: Iterable[Json], *, with_predecessors: bool = False
) -> list[Json]:
    """Return the newest task in each slot, or on each node for global services.

    An active task takes precedence over newer terminated ones. After a brief node outage, its replacement is
    newer but never ran. `with_predecessors` puts the tasks that keep running until it is ready before it.
    """
    by_id = {service["ID"]: service for service in services}
    by_slot: dict[tuple[str, str], list[Json]] = {}
    for task in sorted(tasks, key=lambda task: (_is_active(task), str(task.get("CreatedAt") or ""))):
        # Tasks can outlive their service briefly.
        if (service := by_id.get(task["ServiceID"])) and not is_reserve(task):
            key = task["ServiceID"], format_slot(service, task) or task.get("NodeID")
            older = by_slot.get(key, ()) if with_predecessors else ()
            by_slot[key] = [*(old for old in older if _is_active(old) and is_running(old)), task]
    return [task for slot in by_slot.values() for task in slot]


def label_overlapping_tasks(tasks: Iterable[ProjectTask]) -> dict[str, str]:
    """Return SERVING or NOT_READY, by task ID, for the tasks that share their slot with another one."""
    by_slot: dict[tuple[str, str], list[ProjectTask]] = {}
    for task in tasks:
        by_slot.setdefault((task.service, task.slot), []).append(task)
    return {
        str(task.task["ID"]): SERVING if task.is_ready else NOT_READY
        for slot in by_slot.values()
        if len(slot) > 1
        for task in slot
    }


def is_reserve(task: Json) -> bool:
    return bool((task.get("Shoal") or {}).get("Reserve"))


def _is_active(task: Json) -> bool:
    """Return True if the task is neither terminated nor marked for shutdown or removal."""
    state = (task.get("Status") or {}).get("State")
    return state not in TERMINAL_STATES and task.get("DesiredState") not in ("shutdown", "remove")


def fetch_running_task(
    session: ClientContext, project: DeployedProject, name: str, index: int | None = None
) -> ProjectTask:
    """Fetch the first running task that matches `name`, as Compose does. Raises CliError if there is none.

    During an update, this is the newest of its slot that is running.
    """
    target = project.resolve_target(name)
    if index:
        target = target._replace(slot=str(index))
    running = [
        task
        for task in fetch_project_tasks(session, project, [target], with_predecessors=True)
        if task.is_running
    ]
    if running:
        return [task for task in running if task.slot == running[0].slot][-1]
    raise CliError(
        f"service {name} is not running. Run "
        f"`{Suggestion('service why', project.full_name(ProjectTarget(target.service)))}` for details"
    )


def format_project_location(project: Project) -> str:
    """Return the project's location in the form that the cluster stores: HOST:PATH."""
    return f"{socket.gethostname()}:{project.directory}"
