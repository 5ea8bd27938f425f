"""Swarm-specific rewriting of engine requests and responses.

Mounts of the engine's socket are redirected to Shoal's, so that processes in the container see the swarm.
Network names are translated by `select_prunable_networks`.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgspec

from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    Json,
    Query,
    Response,
    json_response,
    to_api_response,
)
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.passthrough.body_schema import validate_container_body
from node_agent.docker_api.passthrough.cluster_networks import (
    NetworkMapper,
    mentions_task_bridge,
    rewrite_create_networks,
    translate_container_networks,
    translate_engine_error,
    translate_network_event,
)
from node_agent.docker_api.passthrough.container_lists import translate_container_query
from node_agent.docker_api.passthrough.container_names import (
    ContainerNames,
    mentions_container_name,
)
from node_agent.docker_api.passthrough.prune import (
    CONTAINERS,
    NETWORKS,
    StickyVolumeLookup,
    make_prune_handler,
    make_volume_prune_handler,
    no_sticky_volumes,
    reject_native_prune,
)
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import Conflict, MissingField, NotSupported
from shoal_common.api.specs import NO_CLUSTER_VOLUMES
from shoal_common.api.storage.system_paths import is_engine_socket
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.responses import EngineResponse


# -- socket mounts -------------------------------------------------------------------------------------------
def redirect_socket_mounts(host_config: Json, *, socket_path: str) -> Json:
    """Return a HostConfig whose bind mounts of the engine's socket use `socket_path` instead."""
    rewritten = dict(host_config)
    if binds := host_config.get("Binds"):
        rewritten["Binds"] = [_redirect_bind(bind, socket_path) for bind in binds]
    if mounts := host_config.get("Mounts"):
        rewritten["Mounts"] = [_redirect_mount(mount, socket_path) for mount in mounts]
    return rewritten


def _redirect_bind(bind: str, socket_path: str) -> str:
    source, colon, rest = bind.partition(":")
    if not is_engine_socket(source):
        return bind
    return f"{socket_path}{colon}{rest}"


def _redirect_mount(mount: Json, socket_path: str) -> Json:
    if mount.get("Type") != "bind" or not is_engine_socket(mount.get("Source") or ""):
        return mount
    return {**mount, "Source": socket_path}


# -- routes --------------------------------------------------------------------------------------------------
class RequestRewriter:
    """Handlers for the proxied requests that need rewriting."""

    def __init__(
        self,
        client: EngineClient,
        mapper: NetworkMapper,
        clock: Clock,
        *,
        api_socket: str | None,
        sticky_volumes: StickyVolumeLookup = no_sticky_volumes,
        names: ContainerNames | None = None,
        report_volumes: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._report_volumes = report_volumes
        self._names = names or ContainerNames(client)
        self._sticky_volumes = sticky_volumes
        self._client, self._mapper, self._clock, self._api_socket = client, mapper, clock, api_socket

    def routes(self) -> Sequence[Route]:
        prune_containers = make_prune_handler(CONTAINERS, self._client, self._clock)
        prune_networks = make_prune_handler(
            NETWORKS, self._client, self._clock, prune_cluster=self._mapper.prune
        )
        return [
            Route("POST", "/containers/create", self.create),
            Route("GET", "/containers/json", self.list_containers),
            Route("GET", "/containers/{id}/json", self.inspect_container),
            Route("POST", "/containers/{id}/start", self.start),
            Route("POST", "/containers/{id}/restart", self.start),
            Route("POST", "/containers/{id}/update", self.update),
            Route("POST", "/containers/prune", prune_containers),
            Route("POST", "/networks/prune", prune_networks),
            Route("POST", "/volumes/create", self.create_volume),
            Route("PUT", "/volumes/{name}", self.update_volume),
            Route("POST", "/volumes/prune", make_volume_prune_handler(self._client, self._sticky_volumes)),
            *(Route("POST", f"/libpod/{kind}/prune", reject_native_prune) for kind in ("volumes", "system")),
            Route("POST", "/networks/{id:*}/connect", self.connect),
            Route("POST", "/networks/{id:*}/disconnect", self.disconnect),
        ]

    def translate_event(self, line: bytes) -> bytes | None:
        """Translate an engine event for the `/events` stream."""
        return translate_network_event(line, self._mapper)

    def _needs_translation(self, body: bytes) -> bool:
        return bool(self._mapper.get_records()) or mentions_task_bridge(body) or mentions_container_name(body)

    async def create(self, request: ApiRequest) -> Response:
        """Create a container, replacing swarm networks with their bridges.

        The managers allocate the container's addresses first. They are released if the engine rejects the
        request.
        """
        body: Json = await request.json(dict[str, Any])
        validate_container_body(body)
        if body.get("HostConfig"):
            host_config = await self._names.translate_host_config(body["HostConfig"])
            if self._api_socket is not None:
                host_config = redirect_socket_mounts(host_config, socket_path=self._api_socket)
            body = {**body, "HostConfig": host_config}
        versions, name = await self._client.get_versions(), request.query.get("name")
        rewritten, endpoints = await rewrite_create_networks(body, self._mapper, versions, name=name)
        if not endpoints:
            return EnginePassthrough(body=msgspec.json.encode(rewritten))

        async def finish_create(reply: EngineResponse) -> ApiResponse:
            if not reply.ok:
                await self._mapper.release_endpoints(endpoints)
                return translate_engine_error(reply, self._mapper)
            await self._mapper.refresh_attachments()
            return to_api_response(reply)

        return EnginePassthrough(body=msgspec.json.encode(rewritten), transform_response=finish_create)

    async def create_volume(self, request: ApiRequest) -> Response:
        """Create a volume. One with a driver or options is reported to the managers before the response.

        Otherwise, the client's next command could start a task on a node that lacks the volume, where the
        engine would create a plain one.
        """
        volume = await request.json(dict[str, Any])
        if volume.get("ClusterVolumeSpec") is not None:  # the engine would say that it isn't a swarm manager
            raise NotSupported(NO_CLUSTER_VOLUMES)
        is_plain = volume.get("Driver") in (None, "", "local") and not volume.get("DriverOpts")

        async def report(reply: EngineResponse) -> ApiResponse:
            if reply.ok and self._report_volumes is not None:
                await self._report_volumes()
            return to_api_response(reply)

        return EnginePassthrough(transform_response=None if is_plain else report)

    async def update_volume(self, _: ApiRequest) -> Response:
        """Docker can update only cluster volumes."""
        raise NotSupported(f"cannot update the volume: {NO_CLUSTER_VOLUMES}")

    async def start(self, request: ApiRequest) -> Response:
        """Start or restart a container, which first gets its addresses back."""
        await self._mapper.prepare_start(request.params["id"])
        return EnginePassthrough()

    async def update(self, request: ApiRequest) -> Response:
        """Update a container. A stopped one gets its addresses back if the engine may now restart it."""
        policy = (await request.json(dict[str, Any])).get("RestartPolicy")
        if isinstance(policy, dict) and policy.get("Name") not in (None, "", "no"):
            await self._mapper.prepare_start(request.params["id"])
        return EnginePassthrough()

    async def list_containers(self, request: ApiRequest) -> Response:
        """List containers, translating bridge names to swarm network names."""
        expanded = await self._names.expand_name_filter(request.query)
        query = translate_container_query(
            Query(expanded) if expanded else request.query,
            self._mapper.find_bridge,
            self._mapper.get_records(),
        )

        async def translate_response(reply: EngineResponse) -> ApiResponse:
            # Fast path: most lists need no translation and are not parsed.
            if not reply.ok or (
                query.is_task is None and not query.networks and not self._needs_translation(reply.body)
            ):
                return to_api_response(reply)
            containers = (
                translate_container_networks(self._names.with_compose_name(container), self._mapper)
                for container in reply.json() or ()
            )
            return json_response(list(filter(query.includes, containers))[: query.limit])

        return EnginePassthrough(query=query.text or expanded, transform_response=translate_response)

    async def inspect_container(self, _: ApiRequest) -> Response:
        """Inspect a container, translating bridge names to swarm network names."""

        async def translate_response(reply: EngineResponse) -> ApiResponse:
            if not reply.ok or not self._needs_translation(reply.body):
                return to_api_response(reply)
            return json_response(
                translate_container_networks(self._names.with_compose_name(reply.json()), self._mapper)
            )

        return EnginePassthrough(transform_response=translate_response)

    async def connect(self, request: ApiRequest) -> Response:
        """Connect a container to a network. On a swarm network, the managers allocate its address first."""
        body = await request.json(dict[str, Any])
        validate_container_body(body)
        reference = body.get("Container") or ""
        if not reference:
            raise MissingField("Container is required", "Container")
        details = await self._inspect_container(reference)
        name = details.get("Name", "").lstrip("/")
        if not name and (container_id := await self._names.find(reference)):
            # The engine's DNS server knows only the task's name.
            config = body.get("EndpointConfig") or {}
            config = {**config, "Aliases": [*(config.get("Aliases") or ()), reference]}
            body = {**body, "Container": container_id, "EndpointConfig": config}
        container = {"Name": name or reference}
        network, settings = request.params["id"], body.get("EndpointConfig") or {}
        connected = details.get("NetworkSettings", {}).get("Networks") or {}
        if connected.get(self._mapper.find_bridge(network), {}).get("EndpointID"):
            raise Conflict(
                f"{name} is already attached to network {network}",
                code="already_exists",
                kind="endpoint",
                name=name,
            )
        endpoint = await self._mapper.prepare_endpoint(network, settings, container=container)
        if endpoint is None:
            return EnginePassthrough(body=msgspec.json.encode(body))
        rewritten = {**body, "EndpointConfig": endpoint.settings_for(await self._client.get_versions())}

        async def finish_connect(reply: EngineResponse) -> ApiResponse:
            if reply.ok and endpoint.network in connected:
                reply = await self._replace_endpoint(endpoint.network, rewritten)
            if not reply.ok:
                await self._mapper.release_endpoints([endpoint])
                return translate_engine_error(reply, self._mapper)
            # Refresh before responding, because the client may inspect the container next.
            await self._mapper.refresh_attachments()
            return to_api_response(reply)

        path = f"/networks/{quote_path_segment(endpoint.network)}/connect"
        return EnginePassthrough(
            path=path, body=msgspec.json.encode(rewritten), transform_response=finish_connect
        )

    async def _inspect_container(self, container: str) -> Json:
        """Return the container's details, which are empty if the engine lacks it."""
        reply = await self._client.request("GET", f"/containers/{quote_path_segment(container)}/json")
        return dict(reply.json()) if reply.ok else {}

    async def _replace_endpoint(self, bridge: str, body: Json) -> EngineResponse:
        """Apply a stopped container's new settings, as swarm mode does. On a bridge, Docker ignores them."""
        path = f"/networks/{quote_path_segment(bridge)}"
        # This fails if the old endpoint has just been released.
        await self._client.request("POST", f"{path}/disconnect", json={"Container": body["Container"]})
        return await self._client.request("POST", f"{path}/connect", json=body)

    async def disconnect(self, request: ApiRequest) -> Response:
        """Disconnect a container from a network. On a swarm network, its address is then released."""
        fields = await request.json(dict[str, Any])
        validate_container_body(fields)
        if reference := fields.get("Container"):
            fields["Container"] = await self._names.translate(reference)
        body, bridge = msgspec.json.encode(fields), self._mapper.find_bridge(request.params["id"])
        if bridge is None and not self._mapper.get_records():
            return EnginePassthrough(body=body)

        async def finish_disconnect(reply: EngineResponse) -> ApiResponse:
            details = await self._inspect_container(fields["Container"]) if reference else {}
            was_released = await self._mapper.forget_released(details.get("Id", ""), request.params["id"])
            if not reply.ok and not was_released:
                return translate_engine_error(reply, self._mapper)
            await self._mapper.refresh_attachments()
            return ApiResponse(status=200)

        return EnginePassthrough(
            path=bridge and f"/networks/{quote_path_segment(bridge)}/disconnect",
            body=body,
            transform_response=finish_disconnect,
        )
