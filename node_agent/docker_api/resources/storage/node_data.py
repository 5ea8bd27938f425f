"""The routes through which managers query and provision the data of any node, including a worker."""

from collections.abc import Sequence

import msgspec

from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response, no_content
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.storage.node_files import build_node_file_routes
from node_agent.docker_api.resources.storage.node_paths import (
    CREATE_DIRECTORY_PATH,
    HOST_PATHS_ENDPOINT,
    MOUNTS_ENDPOINT,
)
from shoal_common.api.errors import InvalidArgument
from worker.engines.docker.client import EngineClient
from worker.engines.docker.image_mounts import seed_volume
from worker.interfaces import HostMounts
from worker.volumes.host_paths import ensure_host_directory, inspect_host_paths


def build_node_data_routes(engine: EngineClient, mounts: HostMounts) -> Sequence[Route]:
    """Return the routes through which managers query and provision this node's data."""

    async def handle_paths(request: ApiRequest) -> ApiResponse:
        try:
            requested = msgspec.json.decode(request.query.get("paths", ""), type=list[str])
            mtime_paths = msgspec.json.decode(request.query.get("dated", "[]"), type=list[str])
            unscanned = msgspec.json.decode(request.query.get("unscanned", "[]"), type=list[str])
        except msgspec.DecodeError as error:
            raise InvalidArgument(
                f"invalid paths or dated parameter: expected a list of paths: {error}", code="invalid_json"
            ) from error
        return json_response(msgspec.to_builtins(await inspect_host_paths(requested, mtime_paths, unscanned)))

    async def handle_create_directory(request: ApiRequest) -> ApiResponse:
        await ensure_host_directory(request.query.get("path", ""))
        return no_content()

    async def handle_forget_mount(request: ApiRequest) -> ApiResponse:
        await mounts.forget(request.query.get("path", ""))
        return no_content()

    async def handle_populate(request: ApiRequest) -> ApiResponse:
        image, stack = request.query.get("image", ""), request.query.get("stack", "")
        await seed_volume(engine, request.params["name"], image, stack)
        return no_content()

    return (
        Route("GET", HOST_PATHS_ENDPOINT, handle_paths),
        Route("POST", CREATE_DIRECTORY_PATH, handle_create_directory),
        Route("DELETE", MOUNTS_ENDPOINT, handle_forget_mount),
        Route("POST", "/shoal/volumes/{name}/fill", handle_populate),
        *build_node_file_routes(engine),
    )
