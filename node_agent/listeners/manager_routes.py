"""Stand-ins for the manager's API handlers, on a node that has not loaded them.

They respond as the handlers do on a node that is not a manager, except that they don't validate the request
first. A request that outlasts a promotion, or that creates a cluster, is passed on to the real handler.
"""

from collections.abc import Iterable, Mapping

from msgspec import Struct

from node_agent.docker_api.http.exchange import Exchange
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough, Response
from node_agent.docker_api.http.routing import Route, Router
from node_agent.docker_api.http.server import ApiServer, Upstream
from node_agent.docker_api.resources.requests import decode_body
from node_agent.manager_loader import ManagerLoader
from node_agent.membership.lifecycle import NodeLifecycle
from shoal_common.api.states import Role
from shoal_common.api.values import wire_name

MANAGER_ROUTES = {
    "/configs": "GET",
    "/configs/create": "POST",
    "/configs/{id}": "GET DELETE",
    "/configs/{id}/update": "POST",
    "/nodes": "GET",
    "/nodes/{id}": "GET DELETE",
    "/nodes/{id}/update": "POST",
    "/secrets": "GET",
    "/secrets/create": "POST",
    "/secrets/{id}": "GET DELETE",
    "/secrets/{id}/update": "POST",
    "/services": "GET",
    "/services/create": "POST",
    "/services/{id}": "GET DELETE",
    "/services/{id}/logs": "GET",
    "/services/{id}/update": "POST",
    "/shoal/audit": "GET",
    "/shoal/backups": "GET",
    "/shoal/cluster/activate": "POST",
    "/shoal/cluster/backup": "GET POST DELETE",
    "/shoal/cluster/backup/run": "POST",
    "/shoal/cluster/backup/verify": "POST",
    "/shoal/cluster/backups": "GET POST",
    "/shoal/cluster/restore": "GET POST",
    "/shoal/configs/{id}/versions": "GET",
    "/shoal/credentials/{id}": "DELETE",
    "/shoal/data": "POST",
    "/shoal/data/placement": "POST",
    "/shoal/images/{name:*}/pinned": "GET",
    "/shoal/images/{name:*}/push": "POST",
    "/shoal/load": "GET",
    "/shoal/nodes/{id}/containers/json": "GET",
    "/shoal/nodes/{id}/drain": "GET",
    "/shoal/nodes/{id}/evictions": "GET",
    "/shoal/nodes/{id}/folders": "POST",
    "/shoal/nodes/{id}/images/json": "GET",
    "/shoal/nodes/{id}/images/prune": "POST",
    "/shoal/nodes/{id}/load": "GET",
    "/shoal/nodes/{id}/system/df": "GET",
    "/shoal/nodes/{id}/volume-moves": "GET",
    "/shoal/nodes/{id}/volumes": "GET",
    "/shoal/nodes/{id}/volumes/{name}": "DELETE",
    "/shoal/nodes/{id}/volumes/{name}/fill": "POST",
    "/shoal/notify-test": "POST",
    "/shoal/progress": "GET",
    "/shoal/reboot": "POST GET",
    "/shoal/reboot/cancel": "POST",
    "/shoal/reboot/resume": "POST",
    "/shoal/secrets/{id}/versions": "GET",
    "/shoal/services/{id}/continue": "POST",
    "/shoal/services/{id}/file": "POST",
    "/shoal/services/{id}/history": "GET",
    "/shoal/services/{id}/load": "GET",
    "/shoal/services/{id}/pause": "POST",
    "/shoal/services/{id}/port-forward": "POST",
    "/shoal/services/{id}/promote": "POST",
    "/shoal/services/{id}/rebalance": "POST",
    "/shoal/services/{id}/rebuild": "POST",
    "/shoal/services/{id}/restore": "POST",
    "/shoal/services/{id}/run": "POST",
    "/shoal/services/{id}/runs": "GET",
    "/shoal/services/{id}/why": "GET",
    "/shoal/snapshot": "GET",
    "/shoal/stacks": "GET",
    "/shoal/stacks/check": "GET POST",
    "/shoal/stacks/{name}/deploy": "POST",
    "/shoal/stacks/{name}/deployments": "GET POST",
    "/shoal/stacks/{name}/deployments/{revision}": "GET",
    "/shoal/stacks/{name}/deployments/{revision}/diff": "GET",
    "/shoal/stacks/{name}/file": "GET POST DELETE",
    "/shoal/stacks/{name}/files": "GET POST",
    "/shoal/stacks/{name}/files/compare": "POST",
    "/shoal/stacks/{name}/files/placement": "POST",
    "/shoal/stacks/{name}/fingerprint": "GET",
    "/shoal/stacks/{name}/pause": "POST",
    "/shoal/stacks/{name}/plan": "POST",
    "/shoal/stacks/{name}/repository": "POST DELETE",
    "/shoal/stacks/{name}/repository/preview": "POST",
    "/shoal/stacks/{name}/rollback": "POST",
    "/shoal/stacks/{name}/sync": "POST",
    "/shoal/stacks/{name}/unpause": "POST",
    "/shoal/status": "GET",
    "/shoal/tasks/{id}/why": "GET",
    "/shoal/teams": "GET",
    "/shoal/teams/create": "POST",
    "/shoal/teams/{name}": "GET DELETE",
    "/shoal/teams/{name}/members/{person}": "PUT DELETE",
    "/shoal/teams/{name}/notify-test": "POST",
    "/shoal/teams/{name}/receivers": "POST",
    "/shoal/teams/{name}/update": "POST",
    "/shoal/upgrade": "POST GET",
    "/shoal/upgrade/cancel": "POST",
    "/shoal/usage": "GET",
    "/shoal/users": "GET",
    "/shoal/users/{person}": "DELETE",
    "/shoal/users/{person}/cert": "POST",
    "/shoal/users/{person}/invitation": "POST",
    "/shoal/users/{person}/password": "POST",
    "/shoal/users/{person}/token": "POST",
    "/shoal/volumes": "GET",
    "/shoal/volumes/{name}/backup": "POST GET DELETE",
    "/shoal/volumes/{name}/backup/policy": "POST",
    "/shoal/volumes/{name}/copy": "POST GET DELETE",
    "/shoal/volumes/{name}/home": "POST DELETE",
    "/shoal/volumes/{name}/move": "POST GET DELETE",
    "/shoal/volumes/{name}/restore": "POST GET DELETE",
    "/shoal/whoami": "GET",
    "/swarm": "GET",
    "/swarm/init": "POST",
    "/swarm/unlockkey": "GET",
    "/swarm/update": "POST",
    "/tasks": "GET",
    "/tasks/{id}": "GET",
    "/tasks/{id}/logs": "GET",
}
"""The methods of each path that `manager_api` adds. A test compares them."""
WEBHOOK_ROUTES = {"/stacks/{name}": "POST"}


class _InitMode(Struct, frozen=True, rename=wire_name):
    force_new_cluster: bool = False


class StandIns:
    """Serves the manager's routes on one server, until `manager_api` replaces its router."""

    def __init__(self, server: ApiServer, lifecycle: NodeLifecycle, loader: ManagerLoader) -> None:
        self._server, self._lifecycle, self._loader = server, lifecycle, loader

    def install(self, node_routes: Iterable[Route], manager_routes: Mapping[str, str]) -> None:
        special = {
            ("POST", "/swarm/init"): self._init,
            ("POST", "/shoal/cluster/restore"): self._restore,
            # Lists the backups of a recovery file, on any node.
            ("POST", "/shoal/cluster/backups"): self._load_and_dispatch,
        }
        stand_ins = (
            Route(method, path, special.get((method, path), self._require_manager))
            for path, methods in manager_routes.items()
            for method in methods.split()
        )
        self._server.router = Router([*node_routes, *stand_ins])

    async def _require_manager(self, request: ApiRequest) -> Response:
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
        return await self._require_manager(request)

    async def _load_and_dispatch(self, request: ApiRequest) -> Response:
        await self._loader.load()
        match = self._server.router.find(request.method, request.path)
        assert match is not None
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
