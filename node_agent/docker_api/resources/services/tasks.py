"""`/tasks`: list and inspect tasks.

Clients often list the tasks of a single service, so the service filter is applied first, and the other
filters run only on those tasks.
"""

import heapq
from collections.abc import Callable, Iterable, Sequence, Set
from functools import cache
from itertools import chain

from msgspec.structs import replace

from manager.data.volumes import list_switching_tasks
from manager.queries.availability.readiness_checks import get_check
from manager.queries.lifecycle.drift import make_up_to_date_predicate
from manager.store.indexes import Slot, slot_of
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.lists import encode_list_response
from node_agent.docker_api.resources.requests import CREATION_ORDER, resolve_object, sort_by_creation
from node_agent.docker_api.resources.views import task_views
from shoal_common.aio.time_slicing import Steps, iter_batches, run_with_pauses
from shoal_common.api.errors import InvalidArgument, NotFound
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.states import Kind, TaskState, UpdateState

_DESIRED_STATES = ("running", "shutdown", "accepted", "ready", "complete", "remove")


class TaskHandlers:
    """Handlers for the `/tasks` endpoints."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/tasks", self.list, role="view"),
            Route("GET", "/tasks/{id}", self.inspect, role="view"),
        )

    async def list(self, request: ApiRequest) -> ApiResponse:
        """List the tasks that match Docker's filters, in creation order.

        The Shoal extension `brief` omits their specs, and `current` the ended tasks that have a successor.
        `notable` omits those only from slots in which no task has ended by itself. `packed` is like `brief`,
        but unsorted, and with one row for similar tasks.
        """
        filters = request.query.get_filters(
            "id", "name", "label", "service", "node", "desired-state", "_up-to-date", "runtime"
        )
        snapshot = await self._swarm.read()
        select = _iter_notable_tasks if request.query.get_bool("notable") else _iter_all_tasks
        if request.query.get_bool("current"):
            select = _iter_current_tasks
        candidates: Iterable[Task] = chain.from_iterable(
            select(snapshot, key) for key in _select_services(filters, snapshot)
        )
        if "node" in filters and (held := show_switching_tasks(snapshot)):
            candidates = (held.get(task.id, task) for task in candidates)
        if "_up-to-date" in filters:
            candidates = (_show_readiness(snapshot, task) for task in candidates)
        matches = _build_predicate(filters, snapshot, self._swarm.node_id) if filters else None
        if request.query.get_bool("packed"):
            rows = await run_with_pauses(task_views.pack_tasks(filter(matches, candidates), snapshot))
            return await encode_list_response(rows, snapshot)
        tasks = await run_with_pauses(_filter_and_sort(candidates, matches))
        if request.query.get_bool("brief"):
            return await encode_list_response(
                (task_views.task_to_brief_json(task, snapshot) for task in tasks), snapshot
            )
        view_cache = task_views.EncodedViewCache()
        return await encode_list_response(
            (task_views.task_to_json(task, snapshot, shared_views=view_cache) for task in tasks), snapshot
        )

    async def inspect(self, request: ApiRequest) -> ApiResponse:
        snapshot = await self._swarm.read()
        return json_response(
            task_views.task_to_json(resolve_object(snapshot, Kind.TASK, request.params["id"]), snapshot)
        )


def show_switching_tasks(snapshot: Snapshot) -> dict[Id, Task]:
    """A task that has stopped for the last pass of a move counts as running on its drained node.

    Scripts shut a host down once `node ps` lists no running task, and its data must have left by then.
    """
    return {
        task.id: replace(
            task,
            desired_state=TaskState.RUNNING,
            status=replace(task.status, state=TaskState.RUNNING, message="moving its data", err=""),
        )
        for node in snapshot.nodes.values()
        for task in list_switching_tasks(snapshot, node)
    }


def _show_readiness(snapshot: Snapshot, task: Task) -> Task:
    """In an update, a task that fails its readiness check counts as starting, like an unhealthy one in Swarm.

    Docker's CLI reports success once the up-to-date tasks run, although the old version would still serve.
    """
    service = snapshot.services.get(task.service_id)
    if (
        task.state is TaskState.RUNNING
        and not task.is_ready
        and service is not None
        and service.update_status is not None
        and service.update_status.state is UpdateState.UPDATING
        and get_check(service, task.template_version) is not None
    ):
        return replace(task, status=replace(task.status, state=TaskState.STARTING, message="not ready"))
    return task


def _filter_and_sort(tasks: Iterable[Task], matches: Callable[[Task], bool] | None) -> Steps[Iterable[Task]]:
    """Sort in batches, which are merged lazily as the response is encoded."""
    runs = []
    for batch in iter_batches(tasks):
        runs.append(sort_by_creation(filter(matches, batch)))
        yield len(batch)
    return heapq.merge(*runs, key=CREATION_ORDER)


def _select_services(filters: Filters, snapshot: Snapshot) -> Iterable[Id]:
    """Return the services that the `service` or `label` filter admits, or else all that have tasks."""
    if "service" in filters:
        return {_resolve_filter_id(snapshot, Kind.SERVICE, name) for name in filters.get("service")}
    if "label" in filters:
        templates = snapshot.templates.items()
        return {key for (key, _), template in templates if filters.matches_labels(template.service_labels)}
    return snapshot.indexes.by_service


def _iter_all_tasks(snapshot: Snapshot, service_id: Id) -> Iterable[Task]:
    return snapshot.tasks_of(service_id).values()


def _iter_current_tasks(snapshot: Snapshot, service_id: Id) -> Iterable[Task]:
    """Omit the history of each slot that has an active task."""
    live = [*snapshot.select_tasks(service_id, lambda task: not task.state.is_terminal)]
    active = {slot_of(task) for task in live if task.is_desired}
    others = _list_tasks_outside(snapshot, service_id, active)
    return [*live, *(task for task in others if task.state.is_terminal)]


def _iter_notable_tasks(snapshot: Snapshot, service_id: Id) -> Iterable[Task]:
    """Omit the history of each slot that has an active task, if the managers have shut all of it down."""
    tasks = [*snapshot.select_tasks(service_id, lambda task: task.state is not TaskState.SHUTDOWN)]
    quiet = {slot_of(task) for task in tasks if task.is_desired}
    quiet -= {slot_of(task) for task in snapshot.select_tasks(service_id, _has_ended_by_itself)}
    others = _list_tasks_outside(snapshot, service_id, quiet)
    return [*tasks, *(task for task in others if task.state is TaskState.SHUTDOWN)]


def _has_ended_by_itself(task: Task) -> bool:
    return task.state.is_terminal and task.state is not TaskState.SHUTDOWN


def _list_tasks_outside(snapshot: Snapshot, service_id: Id, slots: Set[Slot]) -> Sequence[Task]:
    """Return the service's tasks in other slots. If the index shows that there are none, no task is read."""
    tasks = snapshot.tasks_of(service_id)
    if sum(map(len, map(snapshot.indexes.by_slot.__getitem__, slots))) == len(tasks):
        return ()
    return [task for task in tasks.values() if slot_of(task) not in slots]


def _build_predicate(filters: Filters, snapshot: Snapshot, local_node_id: str) -> Callable[[Task], bool]:
    """Build a task predicate from the filters. `node=self` resolves to `local_node_id`."""
    states = filters.get("desired-state")
    for state in states:
        if state not in _DESIRED_STATES:
            raise InvalidArgument(
                f"Invalid desired-state filter: '{state}'; expected one of {', '.join(_DESIRED_STATES)}",
                code="invalid_filter",
                filter="desired-state",
                value=state,
            )
    nodes = {
        local_node_id if node == "self" else _resolve_filter_id(snapshot, Kind.NODE, node)
        for node in filters.get("node")
    }
    # The Docker CLI uses this filter to display update progress.
    up_to_date_filter = None
    if "_up-to-date" in filters:
        up_to_date_filter = filters.get_bool("_up-to-date", default=False)
    is_current = make_up_to_date_predicate(snapshot)

    @cache
    def matches_template(service_id: Id, version: int) -> bool:
        template = snapshot.templates[service_id, version]
        runtime = template.spec.runtime or "container"
        return filters.matches_labels(template.service_labels) and filters.matches_exact("runtime", runtime)

    def matches_name(task: Task) -> bool:
        name = f"{snapshot.template_of(task).service_name}.{task.slot or task.node_id}.{task.id}"
        return filters.matches_pattern("name", name)

    def matches(task: Task) -> bool:
        return (
            (not nodes or task.node_id in nodes)
            and (not states or task.desired_state.api_name in states)
            and filters.matches_prefix("id", task.id)
            and ("name" not in filters or matches_name(task))
            and matches_template(task.service_id, task.template_version)
            and (up_to_date_filter is None or is_current(task) is up_to_date_filter)
        )

    return matches


def _resolve_filter_id(snapshot: Snapshot, kind: Kind, reference: str) -> str:
    """Resolve a filter value to an object ID.

    The ID of a removed object is accepted while its tasks remain. Any other unknown value raises NotFound, as
    in Docker.
    """
    try:
        return str(resolve_object(snapshot, kind, reference).id)
    except NotFound:
        if kind is Kind.SERVICE:
            remaining_tasks = snapshot.tasks_of(reference)
        else:
            remaining_tasks = snapshot.tasks_on(reference)
        if not remaining_tasks:
            raise
        return reference
