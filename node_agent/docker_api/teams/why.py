"""`/shoal/services/ID/why` and `/shoal/tasks/ID/why` for team members: explain why their tasks are not
running.

Explanations are computed from the full cluster state, then details about other teams and nodes are redacted.
"""

from collections.abc import Callable, Iterator, Sequence

from manager.diagnostics.explain_service import explain_task_state
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.services.connections import NodeProbes
from node_agent.docker_api.resources.services.explanations import (
    fetch_service_explanation,
    task_explanation_to_json,
)
from node_agent.docker_api.resources.views.views import Json
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.aio.clock import Clock
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import Kind

_MESSAGE_FIELDS = ("Reasons", "Refused")
"""Explanation fields that hold lists of messages."""
_NESTED_FIELDS = ("Tasks", "Nodes")
"""Explanation fields that hold nested explanations."""


class TeamExplainHandlers:
    """`why` handlers for team members."""

    def __init__(self, swarm: TeamSwarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock
        self._probes = NodeProbes(swarm.unfiltered, clock)

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/services/{id}/why", self.explain_service, role="view"),
            Route("GET", "/shoal/tasks/{id}/why", self.explain_task, role="view"),
        )

    async def explain_service(self, request: ApiRequest) -> ApiResponse:
        # Resolve the name among the user's services, but diagnose against the full state.
        visible_service: Service = resolve_object(
            await self._swarm.read(), Kind.SERVICE, request.params["id"]
        )
        snapshot = await self._swarm.unfiltered.read()
        service: Service = resolve_object(snapshot, Kind.SERVICE, visible_service.id)
        at = self._clock.wall()
        return self._redacted_response(
            snapshot,
            await fetch_service_explanation(
                service,
                snapshot,
                at=at,
                fetch_scaling=self._swarm.scaling,
                fetch_usage=self._swarm.usages,
                probes=self._probes,
            ),
        )

    async def explain_task(self, request: ApiRequest) -> ApiResponse:
        visible_task: Task = resolve_object(await self._swarm.read(), Kind.TASK, request.params["id"])
        snapshot = await self._swarm.unfiltered.read()
        task: Task = resolve_object(snapshot, Kind.TASK, visible_task.id)
        return self._redacted_response(
            snapshot, task_explanation_to_json(explain_task_state(snapshot, task), snapshot)
        )

    def _redacted_response(self, snapshot: Snapshot, explanation: Json) -> ApiResponse:
        # Redact all messages in one batch, because searching for other teams' names is slow. Order is
        # preserved.
        messages = iter(self._swarm.redact_messages(snapshot, [*_iter_messages(explanation)]))
        return json_response(_replace_messages(explanation, lambda: next(messages)))


def _iter_messages(explanation: Json) -> Iterator[str]:
    """Yield an explanation's messages in the order that `_replace_messages` consumes them."""
    for field_name in _MESSAGE_FIELDS:
        yield from explanation.get(field_name) or ()
    yield from (cause["Message"] for cause in explanation.get("Causes") or ())
    for field_name in _NESTED_FIELDS:
        for child in explanation.get(field_name) or ():
            yield from _iter_messages(child)


def _replace_messages(explanation: Json, next_message: Callable[[], str]) -> Json:
    """Return a copy of the explanation with each message replaced by `next_message()`."""
    result = dict(explanation)
    for field_name in _MESSAGE_FIELDS:
        if field_name in explanation:
            result[field_name] = [next_message() for _ in explanation[field_name]]
    if "Causes" in explanation:
        result["Causes"] = [{**cause, "Message": next_message()} for cause in explanation["Causes"]]
    for field_name in _NESTED_FIELDS:
        if field_name in explanation:
            result[field_name] = [_replace_messages(child, next_message) for child in explanation[field_name]]
    return result
