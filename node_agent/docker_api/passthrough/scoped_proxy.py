"""Restricted Engine API for clients on other nodes, scoped to one container or to node-level requests.

Each stream gets a dedicated API server on a socket pair, with an allowlist of routes. Remote clients
therefore see the same behavior as local ones, including version translation and hijacking, but cannot remove
or update containers. A stream without a container can only list objects, remove unused images and volumes,
and query host paths (`resources.data_locations`).
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Container, Sequence
from contextlib import asynccontextmanager
from functools import partial

from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough, Response, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough import image_prune, system_df
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from node_agent.docker_api.passthrough.exec_hangup import hang_up_exec
from shoal_common.api.errors import NotFound
from shoal_common.http.connection import AsyncConnection, HangupMonitor
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.tasks.start_gate import StartGate
from worker.volumes.freeze_tracker import FreezeTracker

ALLOWED_CONTAINER_REQUESTS = (
    ("GET", "json"),
    ("GET", "logs"),
    ("GET", "top"),
    ("GET", "stats"),
    ("GET", "archive"),
    ("HEAD", "archive"),
    ("PUT", "archive"),
    ("GET", "changes"),
    ("GET", "export"),
    ("POST", "exec"),
    ("POST", "attach"),
    ("POST", "release"),
    ("POST", "wait"),
    ("POST", "resize"),
    ("POST", "kill"),
    ("POST", "pause"),
    ("POST", "unpause"),
)
"""Container requests that other nodes may send. None of them removes or reconfigures the container.

A signal grants no more than exec does, and the swarm replaces a task that it kills.
"""
ALLOWED_LIST_PATHS = ("/containers/json", "/images/json", "/volumes", "/system/df")
ALLOWED_EXEC_REQUESTS = (("GET", "json"), ("POST", "start"), ("POST", "resize"))
DRAIN_TIMEOUT = 3.0
"""Seconds allowed for the engine to read the remaining data of a disconnected client."""


class ScopedProxy:
    """Opens restricted connections to the local engine, for `worker.engine_proxy`."""

    def __init__(
        self,
        client: EngineClient,
        host_routes: Sequence[Route] = (),
        freeze_tracker: FreezeTracker | None = None,
        start_gate: StartGate | None = None,
        *,
        reused_images: Container[str] = (),
    ) -> None:
        """`host_routes` are additional routes for streams that are not scoped to a container."""
        self._client = client
        self._freeze_tracker = freeze_tracker
        self._start_gate = start_gate
        self._host_routes, self._reused_images = host_routes, reused_images
        self._hangup_monitor: HangupMonitor | None = None
        """Created lazily because it needs a running event loop."""

    @asynccontextmanager
    async def __call__(self, container_id: str | None) -> AsyncIterator[AsyncConnection]:
        """Yield a client connection scoped to `container_id`, or to node-level routes if it is None.

        The connection is closed on exit.
        """
        if container_id is None:
            routes: Sequence[Route] = [*_node_routes(self._client, self._reused_images), *self._host_routes]
        else:
            routes = _ScopedRoutes(self._client, container_id).routes()
        # `reserved_paths=None` rejects all unrouted paths, so nothing else reaches the engine.
        proxy = EngineProxy(self._client, freeze_tracker=self._freeze_tracker, start_gate=self._start_gate)
        server = ApiServer(routes, proxy, reserved_paths=None)
        client_end, server_end = await open_connection_pair(self._get_hangup_monitor())
        server_task = asyncio.ensure_future(server.serve_connection(server_end))
        try:
            yield client_end
        finally:
            client_end.close()
            try:
                await asyncio.wait([server_task], timeout=DRAIN_TIMEOUT)
            finally:
                server_task.cancel()
                await asyncio.wait([server_task])

    def _get_hangup_monitor(self) -> HangupMonitor:
        self._hangup_monitor = self._hangup_monitor or HangupMonitor()
        return self._hangup_monitor


async def open_connection_pair(hangup_monitor: HangupMonitor) -> tuple[AsyncConnection, AsyncConnection]:
    """Return both ends of an in-process connection."""
    first, second = socket.socketpair()
    return await _wrap_socket(first, hangup_monitor), await _wrap_socket(second, hangup_monitor)


async def _wrap_socket(sock: socket.socket, hangup_monitor: HangupMonitor) -> AsyncConnection:
    sock.setblocking(False)
    _, connection = await asyncio.get_running_loop().create_unix_connection(
        partial(AsyncConnection, hangup_monitor), sock=sock
    )
    return connection


def _node_routes(client: EngineClient, reused_images: Container[str]) -> Sequence[Route]:
    """Return the routes for a stream that is not scoped to a container."""

    async def forward(_: ApiRequest) -> Response:
        return EnginePassthrough()

    return [
        *(Route("GET", path, forward) for path in ALLOWED_LIST_PATHS if path != system_df.DISK_USAGE_PATH),
        Route("GET", system_df.DISK_USAGE_PATH, partial(system_df.handle_disk_usage, client)),
        Route("DELETE", "/volumes/{name}", forward),
        Route(
            "POST",
            image_prune.IMAGE_PRUNE_PATH,
            partial(image_prune.prune_for_manager, client, reused_images),
        ),
    ]


class _ScopedRoutes:
    """Routes for a stream that is scoped to one container."""

    def __init__(self, client: EngineClient, container_id: str) -> None:
        self._client = client
        self._container_id = container_id

    def routes(self) -> Sequence[Route]:
        handler, exec_handler = self._forward_container_request, self._forward_exec_request
        return [
            *(
                Route(method, f"/containers/{{id}}/{verb}", handler)
                for method, verb in ALLOWED_CONTAINER_REQUESTS
            ),
            *(Route(method, f"/exec/{{id}}/{verb}", exec_handler) for method, verb in ALLOWED_EXEC_REQUESTS),
            # Managers send this themselves, and never forward it for a client.
            Route("POST", "/exec/{id}/hangup", self._hang_up),
        ]

    async def _forward_container_request(self, request: ApiRequest) -> Response:
        """Forward a request for the scoped container. Any other container is reported as not found."""
        # A task without a container has an empty ID, which must never match.
        if not self._container_id or request.params["id"] != self._container_id:
            raise NotFound(
                f"No such container: {request.params['id']}",
                code="not_found",
                kind="container",
                name=request.params["id"],
            )
        return EnginePassthrough()

    async def _forward_exec_request(self, request: ApiRequest) -> Response:
        """Forward an exec request if the exec belongs to the scoped container."""
        exec_id = request.params["id"]
        reply = await self._client.request("GET", f"/exec/{quote_path_segment(exec_id)}/json")
        if not reply.ok or not self._container_id or reply.json().get("ContainerID") != self._container_id:
            raise NotFound(f"No such exec instance: {exec_id}", code="not_found", kind="exec", name=exec_id)
        return EnginePassthrough()

    async def _hang_up(self, request: ApiRequest) -> Response:
        await self._forward_exec_request(request)
        await hang_up_exec(self._client, request.params["id"])
        return no_content()
