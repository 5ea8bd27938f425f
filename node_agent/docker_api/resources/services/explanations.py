"""`/shoal/services/ID/why`, `/shoal/tasks/ID/why` and `/shoal/nodes/ID/drain`: scheduling diagnostics.

These Shoal extensions explain why tasks are not running, and where a drain would move them. The responses can
name other teams' services, so team members get the first two from `teams.why` instead.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from msgspec.structs import replace

from manager.data.summaries import summarize_data
from manager.data.volume_data import list_local_data
from manager.diagnostics.drain import DrainedTask, DrainPreview, preview_drain
from manager.diagnostics.explain_budget import list_pending_evictions, list_stopping_tasks
from manager.diagnostics.explain_service import (
    ServiceExplanation,
    TaskExplanation,
    explain_service_state,
    explain_task_state,
)
from manager.diagnostics.node_change import list_left_data, preview_removal, preview_update
from manager.orchestrator.decisions import WaitReason
from manager.scheduler.explain import NodeRejection
from manager.store.snapshot import Snapshot
from manager.streams.stream_broker import get_node_name
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.cluster.usage import explain_autoscaling
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.services.connections import NodeProbes
from node_agent.docker_api.resources.views.views import Json, code_fields
from shoal_common.aio.clock import Clock
from shoal_common.api.contracts import AutoscaleReport, UsagePage
from shoal_common.api.errors import InvalidValue, ShoalError
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.services.autoscale import AUTOSCALER_LABEL
from shoal_common.api.specs import START_FIRST, STOP_FIRST
from shoal_common.api.states import Kind, Role
from shoal_common.text.timestamps import format_rfc3339


class ExplanationsResource:
    """Admin-only handlers for scheduling diagnostics."""

    def __init__(self, swarm: AdminSwarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock
        self._probes = NodeProbes(swarm, clock)

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/services/{id}/why", self.explain_service),
            Route("GET", "/shoal/tasks/{id}/why", self.explain_task),
            Route("GET", "/shoal/nodes/{id}/drain", self.preview_drain),
            Route("GET", "/shoal/nodes/{id}/preview", self.preview_change),
            Route("GET", "/shoal/nodes/{id}/evictions", self.list_evictions),
        )

    async def explain_service(self, request: ApiRequest) -> ApiResponse:
        """Explain why a service has not converged, for `shoal service why`."""
        snapshot = await self._swarm.read()
        service: Service = resolve_object(snapshot, Kind.SERVICE, request.params["id"])
        fetch_scaling = self._swarm.manager().fetch_scaling_decisions
        return json_response(
            await fetch_service_explanation(
                service,
                snapshot,
                at=self._clock.wall(),
                fetch_scaling=fetch_scaling,
                fetch_usage=self._swarm.manager().fetch_usage,
                probes=self._probes,
            )
        )

    async def explain_task(self, request: ApiRequest) -> ApiResponse:
        """Explain why a task is pending or has exited, including why each node was rejected."""
        snapshot = await self._swarm.read()
        task: Task = resolve_object(snapshot, Kind.TASK, request.params["id"])
        return json_response(task_explanation_to_json(explain_task_state(snapshot, task), snapshot))

    async def preview_drain(self, request: ApiRequest) -> ApiResponse:
        """Dry-run a drain: report which tasks would move, and to which nodes."""
        order = request.query.get("order")
        if order not in {"", START_FIRST, STOP_FIRST}:
            raise InvalidValue(
                f"invalid value {order!r} for order: expected {START_FIRST} or {STOP_FIRST}", "order", order
            )
        snapshot = await self._swarm.read()
        node: Node = resolve_object(snapshot, Kind.NODE, request.params["id"])
        predict = partial(
            preview_drain,
            snapshot,
            node,
            order=order,
            force=request.query.get_bool("force"),
            moves_volumes=request.query.get_bool("volumes") if request.query.get("volumes") else None,
        )
        preview = await asyncio.to_thread(predict)
        if preview.carried:
            sources = await self._swarm.manager().inspect_volumes(node.id, preview.carried)
            preview = await asyncio.to_thread(predict, sources=sources)
        return json_response(_drain_preview_to_json(preview, node, snapshot))

    async def preview_change(self, request: ApiRequest) -> ApiResponse:
        """Dry-run the removal of a node, or a change of its role or labels."""
        snapshot, query = await self._swarm.read(), request.query
        node: Node = resolve_object(snapshot, Kind.NODE, request.params["id"])
        role = query.get("role") or node.spec.role.value
        if role not in (Role.MANAGER.value, Role.WORKER.value):
            raise InvalidValue(f"invalid value {role!r} for role: expected manager or worker", "role", role)
        labels = {
            key: value for key, value in node.spec.labels.items() if key not in query.get_all("unlabel")
        }
        labels.update(label.partition("=")[::2] for label in query.get_all("label"))
        is_removal = query.get_bool("remove")
        try:
            preview = (
                await asyncio.to_thread(preview_removal, snapshot, node)
                if is_removal
                else await asyncio.to_thread(
                    preview_update, snapshot, node, replace(node.spec, role=Role(role), labels=labels)
                )
            )
        except ShoalError as error:
            return json_response({"Refusal": str(error), "Tasks": [], "Volumes": []})
        tasks = [_drained_task_to_json(effect, snapshot) for effect in preview.tasks]
        return json_response({"Refusal": "", "Tasks": tasks, "Volumes": list(preview.volumes)})

    async def list_evictions(self, request: ApiRequest) -> ApiResponse:
        """List the tasks that hold up the node's drain."""
        snapshot = await self._swarm.read()
        node: Node = resolve_object(snapshot, Kind.NODE, request.params["id"])
        if request.query.get_bool("stopping"):
            evictions = list_stopping_tasks(snapshot, node)
        else:
            evictions = list_pending_evictions(snapshot, node, self._clock.wall())
        return json_response(
            [
                {
                    "ID": eviction.task.id,
                    "Name": eviction.name,
                    "ServiceID": eviction.task.service_id,
                    "State": eviction.task.state.api_name,
                    "Held": eviction.is_held,
                    "Job": eviction.reason == WaitReason.JOB.value,
                    "Reason": eviction.reason,
                    "Stuck": node.description.engine_unavailable and not eviction.task.is_desired,
                }
                for eviction in evictions
            ]
        )


# -- JSON encoding -------------------------------------------------------------------------------------------
async def fetch_service_explanation(
    service: Service,
    snapshot: Snapshot,
    *,
    at: int,
    fetch_scaling: Callable[[], Awaitable[Sequence[AutoscaleReport]]],
    fetch_usage: Callable[[], Awaitable[UsagePage]],
    probes: NodeProbes,
) -> Json:
    """Return a service's explanation as JSON.

    `fetch_scaling` costs a request to the leader, so it is called only for autoscaled services. Likewise,
    `fetch_usage` is called only for services with a memory limit.
    """
    explanation = _service_explanation_to_json(explain_service_state(snapshot, service, at=at), snapshot)
    if summaries := summarize_data(snapshot, service):
        explanation["Data"] = [{"Target": summary.target, "Message": summary.text} for summary in summaries]
    # Autoscaling can also be enabled by a third-party label.
    if service.extensions.autoscale is not None or AUTOSCALER_LABEL in service.spec.labels:
        for text in explain_autoscaling(service, await fetch_scaling()):
            explanation["Reasons"].append(text)
            explanation["Causes"].append({**code_fields("autoscaling", {}), "Message": text})
    for cause in await probes.explain_egress(snapshot, service):
        explanation["Reasons"].append(cause.message)
        explanation["Causes"].append({**code_fields(cause.code, cause.details), "Message": cause.message})
    resources = service.spec.task_template.resources
    if explanation["RunningTasks"] and resources and resources.limits and resources.limits.memory_bytes:
        tasks = snapshot.tasks_of(service.id)
        usages = (usage for report in (await fetch_usage()).nodes for usage in report.usage.tasks)
        if kills := sum(usage.oom_kills for usage in usages if usage.task_id in tasks):
            text = (
                f"out of memory: the kernel has killed {kills} of the processes in running tasks. Reduce "
                "their memory use, or raise --limit-memory"
            )
            explanation["Reasons"].append(text)
            explanation["Causes"].append({**code_fields("processes_oom_killed", {}), "Message": text})
    return explanation


def _service_explanation_to_json(explanation: ServiceExplanation, snapshot: Snapshot) -> Json:
    result: Json = {
        "ID": explanation.service.id,
        "Name": explanation.service.spec.name,
        "RunningTasks": explanation.running,
        "DesiredTasks": explanation.desired,
    }
    # Set only for jobs.
    if explanation.completed is not None:
        result["CompletedTasks"] = explanation.completed
    result["Reasons"] = list(explanation.reasons)
    result["Causes"] = [
        {**code_fields(cause.code, cause.details), "Message": cause.message} for cause in explanation.causes
    ]
    result["Tasks"] = [task_explanation_to_json(task, snapshot) for task in explanation.tasks]
    if explanation.omitted_task_count:
        result["MoreTasks"] = explanation.omitted_task_count
    if explanation.nodes:
        result["Nodes"] = _node_rejections_to_json(explanation.nodes)
    return result


def task_explanation_to_json(explanation: TaskExplanation, snapshot: Snapshot) -> Json:
    """Encode a task's explanation, including why each node was rejected."""
    status = explanation.task.status
    has_ended = status.state.is_terminal and status.timestamp
    return {
        "ID": explanation.task.id,
        "Name": explanation.name,
        "ServiceID": explanation.task.service_id,
        "State": explanation.task.state.api_name,
        "DesiredState": explanation.task.desired_state.api_name,
        "Node": snapshot.hostname_of(explanation.task.node_id),
        "Reasons": list(explanation.reasons),
        "Nodes": _node_rejections_to_json(explanation.nodes),
        **({"EndedAt": format_rfc3339(status.timestamp)} if has_ended else {}),
    }


def _node_rejections_to_json(nodes: Sequence[NodeRejection]) -> list[Json]:
    return [{"ID": node.node_id, "Hostname": node.hostname, "Refused": list(node.reasons)} for node in nodes]


def _drained_task_to_json(effect: DrainedTask, snapshot: Snapshot) -> Json:
    return {
        "ID": effect.task.id,
        "Name": effect.name,
        "ServiceID": effect.task.service_id,
        "State": effect.task.state.api_name,
        "Outcome": effect.outcome.value,
        "NodeID": effect.node_id,
        "Node": get_node_name(snapshot, effect.node_id) if effect.node_id else "",
        "Reason": effect.reason,
        "InterruptsJob": effect.interrupts_job,
        "Nodes": _node_rejections_to_json(effect.nodes),
        "Data": list_local_data(snapshot, effect.task),
        "LeftData": list_left_data(snapshot, effect),
    }


def _drain_preview_to_json(preview: DrainPreview, node: Node, snapshot: Snapshot) -> Json:
    """Encode a drain preview: each task's destination, and each service's minimum task count."""
    tasks = [_drained_task_to_json(effect, snapshot) for effect in preview.tasks]
    services = [
        {
            "ID": effect.service.id,
            "Name": effect.service.spec.name,
            "RunningTasks": effect.running,
            "LeastTasks": effect.min_running,
            "Away": not effect.min_running,
        }
        for effect in preview.services
    ]
    return {
        "ID": node.id,
        "Node": get_node_name(snapshot, node.id),
        "Order": preview.order,
        "Tasks": tasks,
        "Services": services,
        "Copies": [
            {
                "Name": effect.copy.name,
                "Kind": effect.copy.kind.value,
                "Users": list(effect.copy.users),
                "Description": effect.copy.description,
                "Node": get_node_name(snapshot, effect.node_id) if effect.node_id else "",
                "Reason": effect.reason,
                "IsMovable": effect.is_movable,
            }
            for effect in preview.copies
        ],
    }
