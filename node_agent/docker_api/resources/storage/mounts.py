"""`/shoal/nodes/ID/mounts`: accept that a node no longer has one of its mounts."""

from collections.abc import Sequence
from urllib.parse import urlencode

from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.storage.node_paths import MOUNTS_ENDPOINT
from node_agent.docker_api.resources.storage.volumes import EngineClientFactory
from shoal_common.api.states import Kind
from worker.interfaces import HostMounts


class MountHandlers:
    def __init__(self, swarm: AdminSwarm, make_client: EngineClientFactory, local: HostMounts) -> None:
        self._swarm = swarm
        self._make_client = make_client
        self._local = local

    def routes(self) -> Sequence[Route]:
        return (Route("DELETE", "/shoal/nodes/{id}/mounts", self.forget),)

    async def forget(self, request: ApiRequest) -> ApiResponse:
        snapshot, path = await self._swarm.read(), request.query.get("path", "").rstrip("/")
        node = resolve_object(snapshot, Kind.NODE, request.params["id"])
        if node.id == self._swarm.node_id:
            await self._local.forget(path)
        else:
            client = self._make_client(snapshot, node.id)
            reply = await client.request("DELETE", MOUNTS_ENDPOINT, query=urlencode({"path": path}))
            if not reply.ok:
                raise reply.error
        return no_content()
