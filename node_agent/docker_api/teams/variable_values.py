"""Hides the values of variables from members who can only view their stack.

Every route of the `view` role is wrapped, so a handler needs no code for it. Handlers still read the real
values, without which they would report drift, or miss a change.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial

import msgspec

from manager.access.teams.scope import get_object_stack
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Handler, Json, Response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.api.errors import ShoalError
from shoal_common.api.states import Kind
from stack_specs.writing.hidden_variables import hide_values, may_have_values


def hide_values_from_viewers(routes: Iterable[Route], swarm: TeamSwarm) -> list[Route]:
    if swarm.scope.view_teams == swarm.scope.deploy_teams:
        return [*routes]
    return [
        route._replace(handler=partial(_serve, route.handler, swarm)) if route.role == "view" else route
        for route in routes
    ]


async def _serve(handler: Handler, swarm: TeamSwarm, request: ApiRequest) -> Response:
    response = await handler(request)
    if not isinstance(response, ApiResponse):
        return response
    return await hide_response_values(response, _build_deploy_check(swarm, request))


def _build_deploy_check(swarm: TeamSwarm, request: ApiRequest) -> Callable[[Json], bool]:
    """Return a test for whether an object in the response is from a stack that the user can deploy."""
    view, unfiltered = swarm.local_snapshot(), swarm.unfiltered.local_snapshot()
    if view is None or unfiltered is None or not swarm.scope.deploy_teams:
        return lambda _: False
    if request.path.startswith("/shoal/stacks/"):
        return lambda _: swarm.scope.can_modify(request.params["name"])

    @cache
    def can_deploy(service_id: str) -> bool:
        service = view.services.get(service_id)
        if not service_id:
            with suppress(ShoalError):
                service = resolve_object(view, Kind.SERVICE, request.params.get("id", ""))
        return service is not None and swarm.scope.can_modify(get_object_stack(unfiltered.cluster, service))

    return lambda item: can_deploy(item.get("ServiceID") or item.get("ID", ""))


async def hide_response_values(
    response: ApiResponse, is_exempt: Callable[[Json], bool] = lambda _: False
) -> ApiResponse:
    """Return the response without the values in its object, or in each object of its list."""
    if not response.content_type.startswith("application/json") or not may_have_values(response.body):
        return response

    def hide() -> bytes:
        content = msgspec.json.decode(response.body)
        for item in content if isinstance(content, list) else [content]:
            if not (isinstance(item, dict) and is_exempt(item)):
                hide_values(item)
        return msgspec.json.encode(content) + b"\n"

    return replace(response, body=await asyncio.to_thread(hide))  # slow for long lists and files
