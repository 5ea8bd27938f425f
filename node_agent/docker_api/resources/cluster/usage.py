"""`/shoal/usage` and `/shoal/load`: current and 24-hour CPU and memory usage of nodes and tasks.

Nodes report their usage to the leader every few seconds. The reports are not replicated, so they are briefly
unavailable after a leader change. Every manager stores the 24-hour history.
"""

from collections.abc import Iterable, Iterator, Sequence, Set
from itertools import chain
from operator import itemgetter

from manager.load.load_history import BUCKET_SECONDS, BUCKETS_PER_DAY, CLUSTER_SERIES_ID, UsagePoint
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import get_node_name
from manager.web.traffic import RECENT_PERIOD, TRAFFIC_RETENTION, TrafficHistory, list_failing_paths
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.views.views import Json
from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import TaskLoad, TaskUsage
from shoal_common.api.contracts import AutoscaleReport, NodeUsageReport
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind
from shoal_common.text.timestamps import format_rfc3339

DETAIL_STEP = 30
"""Seconds per step in the detailed history of a new service."""


class UsageHandlers:
    """Handlers for the resource usage endpoints."""

    def __init__(self, swarm: AdminSwarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/usage", self.usage),
            Route("GET", "/shoal/load", self.cluster_load),
            Route("GET", "/shoal/services/{id}/load", self.service_load),
            Route("GET", "/shoal/nodes/{id}/load", self.node_load),
        )

    async def usage(self, request: ApiRequest) -> ApiResponse:
        """Return the usage of all nodes, and of the tasks that match the service and node filters.

        `tasks=0` omits the tasks.
        """
        filters = request.query.get_filters("node", "service")
        snapshot = await self._swarm.read()
        services = _resolve_ids(snapshot, Kind.SERVICE, filters.get("service"))
        nodes = _resolve_ids(snapshot, Kind.NODE, filters.get("node"))
        page = await self._swarm.manager().fetch_usage()
        usage = usage_to_json(
            snapshot, page.nodes, services, nodes, tasks=request.query.get_bool("tasks", default=True)
        )
        usage["Requests"] = requests_to_json(
            snapshot, self._swarm.manager().traffic, services, self._clock.wall()
        )
        return json_response({**usage, "Scaling": scaling_to_json(snapshot, page.scaling, services)})

    async def cluster_load(self, _: ApiRequest) -> ApiResponse:
        """Return the cluster-wide load history, with the spec changes of all services."""
        snapshot = await self._swarm.read()
        return self._history_response(CLUSTER_SERIES_ID, snapshot.services.values())

    async def service_load(self, request: ApiRequest) -> ApiResponse:
        """Return a service's load history."""
        service: Service = resolve_object(await self._swarm.read(), Kind.SERVICE, request.params["id"])
        manager = self._swarm.manager()
        traffic = manager.traffic if request.query.get_bool("detail") else None
        points = manager.get_load_history(service.id)
        return json_response(service_load_to_json(points, service, traffic, at=self._clock.wall() // SECOND))

    async def node_load(self, request: ApiRequest) -> ApiResponse:
        """Return a node's load history, with the spec changes of the services that have tasks on it."""
        snapshot = await self._swarm.read()
        node: Node = resolve_object(snapshot, Kind.NODE, request.params["id"])
        services: dict[Id, Service] = {}
        for task in snapshot.tasks_on(node.id).values():
            # Tasks of a removed service remain until they have stopped.
            service = snapshot.services.get(task.service_id)
            if service is not None:
                services[service.id] = service
        return self._history_response(node.id, services.values())

    def _history_response(self, object_id: Id, services: Iterable[Service]) -> ApiResponse:
        points = self._swarm.manager().get_load_history(object_id)
        return json_response(load_history_to_json(points, services, at=self._clock.wall() // SECOND))


def _resolve_ids(snapshot: Snapshot, kind: Kind, references: Iterable[str]) -> set[Id]:
    """Resolve filter values to object IDs. Raises NotFound for an unknown reference."""
    return {resolve_object(snapshot, kind, reference).id for reference in references}


# -- load history --------------------------------------------------------------------------------------------
def service_load_to_json(
    points: Sequence[UsagePoint], service: Service, traffic: TrafficHistory | None, *, at: int
) -> Json:
    """Return a service's history. It has shorter steps while `traffic` covers all of it. Pure."""
    created_at = service.created_at // SECOND
    if traffic is None or at - created_at > TRAFFIC_RETENTION or not traffic.measure(service, created_at):
        return load_history_to_json(points, [service], at=at)
    by_start, detailed = {point.timestamp: point for point in points}, []
    for start in range(created_at - created_at % DETAIL_STEP, at + 1, DETAIL_STEP):
        if point := by_start.get(start - start % BUCKET_SECONDS):
            is_last = start + DETAIL_STEP > min(at, point.timestamp + BUCKET_SECONDS - 1)
            requests = traffic.summarize(service, start, start + DETAIL_STEP)
            detailed.append(
                point._replace(timestamp=start, requests=requests, failures=point.failures if is_last else 0)
            )
    return load_history_to_json(detailed, [service], at=at, interval=DETAIL_STEP)


def load_history_to_json(
    points: Sequence[UsagePoint], services: Iterable[Service], *, at: int, interval: int = BUCKET_SECONDS
) -> Json:
    """Return the time series and spec changes for the steps up to `at`, in Unix seconds. Pure.

    Each series has one value per step, or null where there is no sample.
    """
    # The last step is the current, incomplete one.
    start = at // interval * interval - (BUCKETS_PER_DAY - 1) * interval
    series: dict[str, list[float | None]] = {
        name: [None] * BUCKETS_PER_DAY
        for name in ("Tasks", "NanoCPUs", "MemoryBytes", "Failures", "Connections")
    }
    for point in points:
        step = (point.timestamp - start) // interval
        if not 0 <= step < BUCKETS_PER_DAY:
            continue
        series["Tasks"][step] = point.tasks
        series["NanoCPUs"][step] = None if point.cpus is None else round(point.cpus * 1e9)
        series["MemoryBytes"][step] = point.memory_bytes
        series["Failures"][step] = point.failures
        series["Connections"][step] = point.connections
        if point.requests is not None:
            per_second, error_rate, p95 = point.requests
            for name, value in (
                ("RequestsPerSecond", round(per_second, 3)),
                ("ErrorRate", round(error_rate, 5) if per_second else None),
                ("P95Seconds", p95 / 1000 if per_second else None),
            ):
                series.setdefault(name, [None] * BUCKETS_PER_DAY)[step] = value
    # Connections are counted only for services that autoscale on them.
    if set(series["Connections"]) == {None}:
        del series["Connections"]

    changes = chain.from_iterable(map(_spec_changes, services))
    recent: list[Json] = []
    for changed_at, service_id, version in sorted(changes, key=itemgetter(0)):
        if changed_at >= start * SECOND:
            recent.append(
                {"At": format_rfc3339(changed_at), "ServiceID": service_id, "Version": {"Index": version}}
            )
    return {"StepSeconds": interval, "Begin": format_rfc3339(start * SECOND), **series, "Changes": recent}


def _spec_changes(service: Service) -> Iterator[tuple[int, Id, int]]:
    """Yield (time, service ID, version) for each stored spec, newest first."""
    version = service.state_version
    for past in service.history:
        # A spec took effect when its predecessor was replaced.
        yield past.at, service.id, version
        version = past.version
    yield service.created_at, service.id, version


# -- current usage -------------------------------------------------------------------------------------------
def usage_to_json(
    snapshot: Snapshot,
    reports: Sequence[NodeUsageReport],
    services: Set[Id],
    nodes: Set[Id] = frozenset(),
    *,
    tasks: bool = True,
) -> Json:
    """Return node and task usage as JSON. Pure.

    A node that has not reported yet has no `InUse` field, and its tasks are omitted.
    """
    reports_by_node = {report.node_id: report for report in reports}
    node_views = [
        _node_usage_to_json(snapshot, node, reports_by_node.get(node.id))
        for _, node in sorted(snapshot.nodes.items())
    ]
    if not tasks:
        return {"Nodes": node_views, "Tasks": []}
    task_views: list[Json] = []
    for report in reports:
        if nodes and report.node_id not in nodes:
            continue
        loads = {load.task_id: load for load in report.usage.loads}
        for usage in report.usage.tasks:
            # The task may have been removed since the report was sent.
            task = snapshot.tasks.get(usage.task_id)
            if task is not None and (not services or task.service_id in services):
                task_views.append(_task_usage_to_json(task, report.node_id, usage, loads.get(task.id)))
    return {"Nodes": node_views, "Tasks": task_views}


def requests_to_json(snapshot: Snapshot, traffic: TrafficHistory, services: Set[Id], at: int) -> list[Json]:
    """Return the recent HTTP ingress requests of the services, omitting those without a measurement. Pure."""
    entries: list[Json] = []
    for service_id in sorted(services):
        if measured := traffic.measure(snapshot.services[service_id], at / SECOND - RECENT_PERIOD):
            counts, per_second = measured
            entry = {
                "ServiceID": service_id,
                "Requests": counts.requests,
                "Errors": counts.errors,
                "RequestsPerSecond": round(per_second, 3),
                "FailingPaths": list_failing_paths(counts),
            }
            if counts.requests:
                bound, is_within = counts.p95
                entry |= {"P95Seconds": bound / 1000, "IsP95Higher": not is_within}
            entries.append(entry)
    return entries


def scaling_to_json(
    snapshot: Snapshot, decisions: Sequence[AutoscaleReport], services: Set[Id]
) -> list[Json]:
    """Return the leader's latest decision for each autoscaled service. Pure."""
    entries: list[Json] = []
    for decision in decisions:
        service_id = decision.service_id
        if service_id in snapshot.services and (not services or service_id in services):
            age = decision.age_ms / 1000
            entries.append({"ServiceID": service_id, "Message": decision.summary, "AgeSeconds": age})
    return entries


def explain_autoscaling(service: Service, decisions: Sequence[AutoscaleReport]) -> tuple[str, ...]:
    """Describe the latest autoscaler decision for `service why`. Empty if the service is not autoscaled.
    Pure.
    """
    messages: list[str] = []
    for decision in decisions:
        if decision.service_id == service.id:
            messages.append(f"autoscale: {decision.summary}; last evaluated {decision.age_ms // 1000} s ago")
    if not messages and service.extensions.autoscale is not None:
        messages.append("autoscale: the leader has not evaluated this service yet")
    return tuple(messages)


def _node_usage_to_json(snapshot: Snapshot, node: Node, report: NodeUsageReport | None) -> Json:
    """Return a node's total, reserved and used resources."""
    total, reserved = node.description.resources, snapshot.usage(node.id)
    view: dict[str, object] = {
        "ID": node.id,
        "Node": get_node_name(snapshot, node.id),
        "Total": _resources_to_json(total.nano_cpus, total.memory_bytes),
        "Reserved": _resources_to_json(reserved.nano_cpus, reserved.memory_bytes),
    }
    if report is not None:
        view["InUse"] = _resources_to_json(report.usage.nano_cpus, report.usage.memory_bytes)
        view["AgeSeconds"] = report.age_ms / 1000
    if report is not None and report.usage.disks:
        view["Disks"] = [
            {"Path": disk.path, "TotalBytes": disk.total, "FreeBytes": disk.free}
            for disk in report.usage.disks
        ]
    return view


def _task_usage_to_json(task: Task, node_id: Id, usage: TaskUsage, load: TaskLoad | None) -> Json:
    return {
        "ID": task.id,
        "ServiceID": task.service_id,
        "NodeID": node_id,
        "InUse": _resources_to_json(usage.nano_cpus, usage.memory_bytes),
        **_load_to_json(load),
    }


def _load_to_json(load: TaskLoad | None) -> Json:
    """Return a task's autoscaling metrics as JSON."""
    if load is None:
        return {}
    fields = {"Connections": load.connections, "Number": load.number, "Problem": load.problem or None}
    return {name: value for name, value in fields.items() if value is not None}


def _resources_to_json(nano_cpus: int, memory_bytes: int) -> Json:
    return {"NanoCPUs": nano_cpus, "MemoryBytes": memory_bytes}
