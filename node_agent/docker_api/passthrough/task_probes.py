"""The routes through which managers ask a node about its tasks' connections.

They are served only on streams that a manager opens to the whole node, never to a client.
"""

from collections.abc import Callable, Sequence

import msgspec

from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from worker.data_plane.connection_probe import ConnectionProbe

BLOCKED_PATH, LISTENERS_PATH, CONNECT_PATH = (
    f"/shoal/probes/{name}" for name in ("blocked", "listeners", "connect")
)


def build_task_probe_routes(get_probe: Callable[[], ConnectionProbe]) -> Sequence[Route]:
    async def list_blocked(request: ApiRequest) -> ApiResponse:
        probe, tasks = get_probe(), request.query.get_all("task")
        return json_response([blocked for task in tasks for blocked in await probe.list_blocked(task)])

    async def get_listeners(request: ApiRequest) -> ApiResponse:
        return json_response(msgspec.to_builtins(await get_probe().get_listeners(request.query.get("task"))))

    async def connect(request: ApiRequest) -> ApiResponse:
        query = request.query
        attempt = await get_probe().connect(query.get("task"), query.get("host"), query.get_int("port"))
        return json_response(msgspec.to_builtins(attempt))

    return (
        Route("GET", BLOCKED_PATH, list_blocked),
        Route("GET", LISTENERS_PATH, get_listeners),
        Route("POST", CONNECT_PATH, connect),
    )
