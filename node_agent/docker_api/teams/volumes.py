"""`/volumes` for team members: the volumes of their stacks, across all nodes.

Members have no local node, so the Docker CLI sees each volume once, preferring the copy on its primary node.
`/shoal/nodes/ID/volumes` lists the volumes of a single node.

Engines are unaware of teams, so each node's full list is fetched and filtered here.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from manager.data.listing import list_volumes
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Json, Response, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.passthrough.disk_usage import add_usage_summaries
from node_agent.docker_api.passthrough.system_df import DISK_USAGE_PATH
from node_agent.docker_api.passthrough.volume_usage import add_guarded_volumes
from node_agent.docker_api.resources.cluster.node_resources import NodeResourceHandlers
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.storage.volumes import volume_to_json
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.api.errors import Conflict, NotFound, ShoalError
from shoal_common.api.objects import Node
from shoal_common.api.states import Kind, NodeState
from shoal_common.text.suggestion import Suggestion

_VISIBLE_FIELDS = ("Name", "Driver", "Scope", "CreatedAt", "Labels", "Mountpoint", "UsageData")
"""Volume fields that team members can see. `Options` is excluded because it may contain a server password."""
_VOLUME_USAGE_QUERY = "type=volume"


class _NodeVolume(NamedTuple):
    """A volume's JSON and the node that it is on."""

    node: Node
    volume: Json


class TeamVolumeHandlers:
    """Volume handlers for team members."""

    def __init__(self, swarm: TeamSwarm, node_resources: NodeResourceHandlers) -> None:
        self._swarm, self._node_resources = swarm, node_resources

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/volumes", self.list, role="view"),
            Route("GET", "/volumes/{name}", self.inspect, role="view"),
            Route("DELETE", "/volumes/{name}", self.remove, role="deploy"),
            Route("GET", "/system/df", self.disk_usage, role="view"),
            Route("GET", "/shoal/volumes", self.list_cluster_volumes, role="view"),
            Route("GET", "/shoal/nodes/{id}/volumes", self.list_on_node, role="view"),
            Route("GET", "/shoal/nodes/{id}/system/df", self.disk_usage_on_node, role="view"),
            Route("DELETE", "/shoal/nodes/{id}/volumes/{name}", self.remove_on_node, role="deploy"),
        )

    # -- all nodes -------------------------------------------------------------------------------------------
    async def list(self, request: ApiRequest) -> ApiResponse:
        snapshot = await self._swarm.read()
        copies, node_errors = await self._fetch_from_all_nodes(snapshot, "/volumes", request.query.text)
        return json_response(
            {"Volumes": [*_deduplicate_volumes(snapshot, copies).values()], "Warnings": node_errors}
        )

    async def inspect(self, request: ApiRequest) -> ApiResponse:
        snapshot, name = await self._swarm.read(), request.params["name"]
        copies = await self._find_copies(snapshot, name)
        return json_response(_deduplicate_volumes(snapshot, copies)[name])

    async def remove(self, request: ApiRequest) -> Response:
        """Remove a volume from the node that has it.

        Raises Conflict if it exists on several nodes, since their data may differ.
        """
        snapshot, name = await self._swarm.read(), request.params["name"]
        copies = await self._find_copies(snapshot, name)
        if len(copies) > 1:
            nodes = [copy.node.called for copy in copies]
            raise Conflict(
                f"cannot remove volume {name}: it exists on multiple nodes ({', '.join(nodes)}), and their "
                f"data may differ. Specify the node with `{Suggestion('volume rm --node', nodes[0], name)}`",
                code="volume_on_multiple_nodes",
                volume=name,
                nodes=list(nodes),
            )
        return await self._remove(name, copies[0].node)

    async def disk_usage(self, request: ApiRequest) -> ApiResponse:
        """Return the disk usage of the user's volumes. Node-owned images and containers are omitted."""
        copies, _node_errors = await self._fetch_from_all_nodes(
            await self._swarm.read(), "/system/df", _VOLUME_USAGE_QUERY
        )
        return json_response(
            add_usage_summaries(_disk_usage_to_json(copy.volume for copy in copies), request)
        )

    async def _find_copies(self, snapshot: Snapshot, name: str) -> Sequence[_NodeVolume]:
        """Return a volume's copy on each node that has one. Raises NotFound, including for other teams'
        volumes.
        """
        node_errors: Sequence[str] = ()
        # The Docker CLI probes this endpoint with any object name, including those of other teams.
        if self._swarm.can_see_volume(name):
            copies, node_errors = await self._fetch_from_all_nodes(snapshot, "/volumes")
            matches = [copy for copy in copies if copy.volume["Name"] == name]
            if matches:
                return matches
        raise NotFound(
            "; ".join([f"get {name}: no such volume", *node_errors]),
            code="not_found",
            kind="volume",
            name=name,
        )

    async def _fetch_from_all_nodes(
        self, snapshot: Snapshot, path: str, query: str = ""
    ) -> tuple[Sequence[_NodeVolume], Sequence[str]]:
        """Fetch the user's volumes from all nodes, plus an error message for each node that failed."""
        nodes = sorted(snapshot.nodes.values(), key=lambda node: node.called)
        results = await asyncio.gather(*(self._try_fetch_from_node(node, path, query) for node in nodes))
        copies, node_errors = [], []
        for node, result in zip(nodes, results, strict=True):
            if isinstance(result, str):
                node_errors.append(result)
            else:
                copies += [_NodeVolume(node, volume) for volume in result]
        return copies, node_errors

    async def _try_fetch_from_node(self, node: Node, path: str, query: str) -> Sequence[Json] | str:
        """Return a node's volumes, or an error message."""
        # Querying a node that is not ready would only time out.
        if node.status.state is not NodeState.READY:
            return f"node {node.called} is {node.status.state.value}"
        try:
            return await self._fetch_from_node(node, path, query)
        except ShoalError as error:
            return f"node {node.called}: {error}"

    # -- single node -----------------------------------------------------------------------------------------
    async def _fetch_from_node(self, node: Node, path: str, query: str) -> Sequence[Json]:
        """Fetch a node's volumes and filter them to those that the user can see."""
        engine = self._node_resources.engine_client_for(await self._swarm.unfiltered.read(), node.id)
        reply = await engine.request("GET", path, query=query)
        if not reply.ok:
            raise reply.error
        volumes, team_volumes = reply.json()["Volumes"] or [], []
        # Other nodes add them themselves.
        if path == DISK_USAGE_PATH and node.id == self._swarm.unfiltered.node_id:
            volumes = await add_guarded_volumes(volumes, engine)
        for volume in volumes:
            if self._swarm.can_see_volume(volume["Name"], volume.get("Labels") or {}):
                team_volumes.append(
                    {field_name: volume[field_name] for field_name in _VISIBLE_FIELDS if field_name in volume}
                )
        return team_volumes

    async def _resolve_node(self, request: ApiRequest) -> Node:
        node: Node = resolve_object(await self._swarm.read(), Kind.NODE, request.params["id"])
        return node

    async def list_on_node(self, request: ApiRequest) -> ApiResponse:
        team_volumes = await self._fetch_from_node(
            await self._resolve_node(request), "/volumes", request.query.text
        )
        return json_response({"Volumes": team_volumes, "Warnings": []})

    async def disk_usage_on_node(self, request: ApiRequest) -> ApiResponse:
        return json_response(
            _disk_usage_to_json(
                await self._fetch_from_node(
                    await self._resolve_node(request), "/system/df", _VOLUME_USAGE_QUERY
                )
            )
        )

    async def remove_on_node(self, request: ApiRequest) -> Response:
        name, node = request.params["name"], await self._resolve_node(request)
        if node.status.state is NodeState.READY and self._swarm.can_see_volume(name):
            engine = self._node_resources.engine_client_for(await self._swarm.unfiltered.read(), node.id)
            for volume in (await engine.request_checked("GET", "/volumes")).json()["Volumes"] or ():
                if volume["Name"] == name and not self._swarm.can_see_volume(
                    name, volume.get("Labels") or {}
                ):
                    raise NotFound(f"get {name}: no such volume", kind="volume", name=name)
        return await self._remove(name, node)

    async def _remove(self, name: str, node: Node) -> Response:
        await self._swarm.authorize_volume_write(name)
        return await self._node_resources.remove_volume(name, node.id)

    # -- cluster volume state --------------------------------------------------------------------------------
    async def list_cluster_volumes(self, _: ApiRequest) -> ApiResponse:
        """List the volumes that the user's tasks mount, with their primary nodes and backups."""
        snapshot = await self._swarm.read()
        team_volumes = [
            volume for volume in list_volumes(snapshot) if self._swarm.can_see_volume(volume.name)
        ]
        return json_response([volume_to_json(snapshot, volume) for volume in team_volumes])


def _deduplicate_volumes(snapshot: Snapshot, copies: Iterable[_NodeVolume]) -> Mapping[str, Json]:
    """Return one entry per volume name, from its primary node or else the first node. Pure."""
    by_name: dict[str, Json] = {}
    for copy in copies:
        name = copy.volume["Name"]
        record = snapshot.volumes.get(name)
        if name not in by_name or (record is not None and record.primary_node == copy.node.id):
            by_name[name] = copy.volume
    return by_name


def _disk_usage_to_json(team_volumes: Iterable[Json]) -> Json:
    """Build a `docker system df` response that contains only volumes."""
    return {"LayersSize": 0, "Images": [], "Containers": [], "Volumes": [*team_volumes], "BuildCache": []}
