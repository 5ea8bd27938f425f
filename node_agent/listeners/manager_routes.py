"""Stand-ins for the manager's API handlers, on a node that has not loaded them.

They respond as the handlers do on a node that is not a manager, except that they don't validate the request
or its path first. A request that outlasts a promotion, or that creates a cluster, goes to the real handler.
"""

from collections.abc import Iterable

from msgspec import Struct

from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough, Response
from node_agent.docker_api.http.routing import Route, Router
from node_agent.docker_api.http.server import ApiServer, Upstream
from node_agent.docker_api.resources.requests import decode_body
from node_agent.manager_loader import ManagerLoader
from node_agent.membership.lifecycle import NodeLifecycle
from shoal_common.api.errors import NotFound
from shoal_common.api.states import Role
from shoal_common.api.values import wire_name


class _InitMode(Struct, frozen=True, rename=wire_name):
    force_new_cluster: bool = False


class StandIns:
    """Serves the manager's routes on one server, until `manager_api` replaces its router."""

    def __init__(self, server: ApiServer, lifecycle: NodeLifecycle, loader: ManagerLoader) -> None:
        self._server, self._lifecycle, self._loader = server, lifecycle, loader

    def install(self, node_routes: Iterable[Route]) -> None:
        """Add the routes that can load the manager's code. The others reach the server's fallback."""
        special = (
            Route("POST", "/swarm/init", self._init),
            Route("POST", "/shoal/cluster/restore", self._restore),
            # Lists the backups of a recovery file, on any node.
            Route("POST", "/shoal/cluster/backups", self._load_and_dispatch),
        )
        self._server.router = Router([*node_routes, *special])

    def install_webhooks(self) -> None:
        self._server.router = Router([Route("POST", "/stacks/{name}", self.require_manager)])

    async def require_manager(self, request: ApiRequest) -> Response:
        await self._lifecycle.wait_for_manager()
        return await self._load_and_dispatch(request)

    async def _init(self, request: ApiRequest) -> Response:
        if self._lifecycle.role is not Role.WORKER:
            return await self._load_and_dispatch(request)
        if not (await decode_body(request, _InitMode)).force_new_cluster:
            self._lifecycle.check_not_enrolled()
        raise self._lifecycle.no_manager_error()

    async def _restore(self, request: ApiRequest) -> Response:
        if self._lifecycle.enrollment is None:
            return await self._load_and_dispatch(request)
        return await self.require_manager(request)

    async def _load_and_dispatch(self, request: ApiRequest) -> Response:
        await self._loader.load()
        match = self._server.router.find(request.method, request.path)
        if match is None:
            raise NotFound("page not found", code="unknown_route")
        request.params = match.params
        return await match.handler(request)


class ManagerGateway:
    """The upstream of a listener that only managers serve."""

    def __init__(self, lifecycle: NodeLifecycle) -> None:
        self._lifecycle = lifecycle
        self.target: Upstream | None = None
        """Set by `manager_api`."""

    async def forward(self, exchange: Exchange, request: ApiRequest, passthrough: EnginePassthrough) -> None:
        if self.target is None:
            await self._lifecycle.wait_for_manager()
        assert self.target is not None
        await self.target.forward(exchange, request, passthrough)
