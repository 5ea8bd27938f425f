"""Team-scoped access to task containers on any node, plus the host information that the Docker CLI needs.

Engine API access is equivalent to root on the host. Every request must therefore name a container of one of
the team's tasks, and goes through a connection restricted to that container (`scoped_proxy`), even on the
local node.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import urlencode

import msgspec

from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    Json,
    Response,
    json_response,
    parse_engine_list,
    to_api_response,
)
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.passthrough.remote_containers import RemoteContainers
from node_agent.docker_api.passthrough.scoped_proxy import ALLOWED_CONTAINER_REQUESTS, ALLOWED_EXEC_REQUESTS
from node_agent.docker_api.passthrough.secret_masks import SAFE_PS_OPTIONS
from node_agent.docker_api.resources.cluster.system import SystemHandlers
from node_agent.docker_api.resources.requests import convert_json
from node_agent.docker_api.teams.own_teams import team_labels
from node_agent.docker_api.teams.status import certificate_expiry_warning
from node_agent.docker_api.teams.swarm import TeamSwarm
from node_agent.docker_api.teams.variable_values import hide_response_values
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import Forbidden, NotFound
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineDown, EngineResponse
from worker.interfaces import TASK_LABEL

_VISIBLE_INFO_FIELDS = (
    "ID",
    "Name",
    "ServerVersion",
    "OperatingSystem",
    "OSVersion",
    "OSType",
    "Architecture",
    "KernelVersion",
    "NCPU",
    "MemTotal",
)
"""`docker info` fields that team members can see."""
_VISIBLE_SWARM_FIELDS = ("NodeID", "LocalNodeState", "ControlAvailable", "Error", "Nodes", "Managers")
_NODE_OBJECT_PATHS = ("/images/{name:*}/json", "/plugins/{name:*}/json")


class _ExecBody(msgspec.Struct, frozen=True, kw_only=True, rename="pascal", omit_defaults=True):
    """The body of an exec request. `Privileged` is rejected because it allows a container escape."""

    user: str = ""
    tty: bool = False
    attach_stdin: bool = False
    attach_stdout: bool = False
    attach_stderr: bool = False
    console_size: tuple[int, int] | None = None
    detach_keys: str = ""
    env: tuple[str, ...] = ()
    working_dir: str = ""
    cmd: tuple[str, ...] = ()
    privileged: bool = False


class TeamContainerHandlers:
    """Container and `/info` handlers for team members."""

    def __init__(self, swarm: TeamSwarm, engine: EngineClient, system: SystemHandlers, clock: Clock) -> None:
        self._swarm, self._engine, self._system, self._clock = swarm, engine, system, clock
        self._containers = RemoteContainers(swarm)

    def routes(self) -> Sequence[Route]:
        # Exec creation has a dedicated handler that validates the body.
        operations = [
            (method, verb)
            for method, verb in ALLOWED_CONTAINER_REQUESTS
            if (method, verb) != ("POST", "exec")
        ]
        return (
            Route("GET", "/info", self.info, role="view"),
            Route("GET", "/distribution/{name:*}/json", self.inspect_distribution, role="deploy"),
            *(Route("GET", path, self.not_found, role="view") for path in _NODE_OBJECT_PATHS),
            Route("GET", "/containers/json", self.list, role="view"),
            Route("POST", "/containers/{id}/exec", self.create_exec, role="deploy"),
            *(self._build_route(method, verb) for method, verb in operations),
            *(
                Route(method, f"/exec/{{id}}/{verb}", self.proxy, role="deploy")
                for method, verb in ALLOWED_EXEC_REQUESTS
            ),
        )

    def _build_route(self, method: str, verb: str) -> Route:
        path = f"/containers/{{id}}/{verb}"
        reads = {"json": self.inspect, "stats": self.proxy, "logs": self.proxy_read, "top": self.top}
        if verb in reads:
            return Route(method, path, reads[verb], role="view")
        # All other operations can modify files or run commands.
        return Route(method, path, self.proxy_access, role="deploy")

    async def proxy(self, request: ApiRequest) -> Response:
        """Proxy the request to the engine that runs the container."""
        return await self._route_to_container(request, EnginePassthrough())

    async def inspect(self, request: ApiRequest) -> Response:
        """Inspect a container. Only those who can exec into it get the values of its variables."""
        try:
            await self._swarm.authorize_container_access(request.params["id"])
        except Forbidden:
            hide = EnginePassthrough(
                transform_response=lambda reply: hide_response_values(to_api_response(reply))
            )
            return await self._route_to_container(request, hide)
        return await self.proxy(request)

    async def top(self, request: ApiRequest) -> Response:
        """List a container's processes. The engine gets only the options that were checked."""
        options = request.query.get("ps_args")
        await self._swarm.authorize_container_read(request.params["id"])
        if options not in SAFE_PS_OPTIONS:
            await self._swarm.authorize_container_access(request.params["id"])
        return await self._route_to_container(
            request, EnginePassthrough(query=urlencode({"ps_args": options}))
        )

    async def proxy_read(self, request: ApiRequest) -> Response:
        """Proxy a request for process output. Raises Forbidden if the task has other teams' secrets."""
        await self._swarm.authorize_container_read(request.params["id"])
        return await self.proxy(request)

    async def proxy_access(self, request: ApiRequest) -> Response:
        """Proxy a request that accesses the container's input or files.

        Raises Forbidden if the user lacks permission.
        """
        await self._swarm.authorize_container_access(request.params["id"])
        return await self.proxy(request)

    async def _route_to_container(self, request: ApiRequest, proxy: EnginePassthrough) -> Response:
        response = await self._containers.resolve(request.method, request.path, proxy)
        if response is None:
            raise NotFound(
                f"No such container: {request.params['id']}",
                code="not_found",
                kind="container",
                name=request.params["id"],
            )
        return response

    async def create_exec(self, request: ApiRequest) -> Response:
        """Create an exec, forwarding only the allowlisted body fields."""
        body = convert_json(await request.json(dict[str, Any]), _ExecBody)
        if body.privileged:
            raise Forbidden(
                "permission denied: `docker exec --privileged` grants access to the host and requires an "
                "administrator",
                code="permission_denied",
                field="Privileged",
            )
        await self._swarm.authorize_container_access(request.params["id"])
        return await self._route_to_container(request, EnginePassthrough(body=msgspec.json.encode(body)))

    async def list(self, request: ApiRequest) -> Response:
        """List the containers of the user's tasks on this node."""
        snapshot = await self._swarm.read()

        async def filter_reply(reply: EngineResponse) -> ApiResponse:
            return json_response(_filter_visible_containers(reply, snapshot))

        return EnginePassthrough(
            engine=self._engine, query=request.query.text, transform_response=filter_reply
        )

    async def inspect_distribution(self, request: ApiRequest) -> Response:
        """Resolve an image digest through the engine, as `docker stack deploy` requires."""
        # Prevent path traversal to other Engine API endpoints.
        if not {".", ".."}.isdisjoint(request.params["name"].split("/")):
            raise NotFound("page not found", code="unknown_route")
        return EnginePassthrough(engine=self._engine)

    async def not_found(self, _: ApiRequest) -> Response:
        """Respond with 404.

        `docker inspect NAME` also tries images and plugins, and moves on to other object types only after a
        404.
        """
        raise NotFound("images and plugins on nodes are not visible to team members")

    async def info(self, request: ApiRequest) -> ApiResponse:
        """Return the public `docker info` fields, plus the user's teams, container counts and warnings."""
        full_info = msgspec.json.decode((await self._system.info(request)).body)
        swarm: Mapping[str, Any] = full_info.get("Swarm") or {}
        # The user's filtered snapshot contains no teams.
        snapshot, user = await self._swarm.unfiltered.read(), self._swarm.user
        expiry = certificate_expiry_warning(snapshot, user, self._clock.wall())
        swarm_view = {name: swarm[name] for name in _VISIBLE_SWARM_FIELDS if name in swarm}
        swarm_view["Cluster"] = {"ID": (swarm.get("Cluster") or {}).get("ID", "")}
        response = {
            **{name: full_info[name] for name in _VISIBLE_INFO_FIELDS if name in full_info},
            **await self._count_containers(),
            "Labels": team_labels(snapshot, user),
            "Swarm": swarm_view,
            "Warnings": [f"WARNING: {expiry}"] if expiry else [],
        }
        return json_response(response)

    async def _count_containers(self) -> Mapping[str, int]:
        """Count the user's containers on this node by state, consistent with `docker ps -a`."""
        snapshot = await self._swarm.read()
        containers: Sequence[Json] = ()
        # The rest of the response is still useful while the engine is down.
        with suppress(EngineDown):
            reply = await self._engine.request("GET", "/containers/json", query="all=1")
            containers = _filter_visible_containers(reply, snapshot)
        states = Counter(container.get("State") for container in containers)
        running, paused = states["running"], states["paused"]
        return {
            "Containers": states.total(),
            "ContainersRunning": running,
            "ContainersPaused": paused,
            "ContainersStopped": states.total() - running - paused,
        }


# -- helpers -------------------------------------------------------------------------------------------------
def _filter_visible_containers(reply: EngineResponse, snapshot: Snapshot) -> Sequence[Json]:
    """Return the listed containers that belong to tasks visible to the user."""
    visible_containers = []
    for container in parse_engine_list(reply):
        labels = container.get("Labels") or {}
        if labels.get(TASK_LABEL) in snapshot.tasks:
            visible_containers.append(container)
    return visible_containers
