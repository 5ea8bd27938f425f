"""`GET /system/df`: the engine's disk usage, with what the engine leaves out."""

from node_agent.docker_api.http.messages import (
    ApiRequest,
    ApiResponse,
    EnginePassthrough,
    json_response,
    to_api_response,
)
from node_agent.docker_api.passthrough.disk_usage import add_usage_summaries
from node_agent.docker_api.passthrough.log_sizes import add_log_sizes
from node_agent.docker_api.passthrough.volume_usage import add_guarded_volumes
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineResponse

DISK_USAGE_PATH = "/system/df"


async def handle_disk_usage(client: EngineClient, request: ApiRequest) -> EnginePassthrough:
    """Proxy `system df` to the local engine, and add Shoal's volumes, log sizes and summaries."""
    types = request.query.get_all("type")

    async def extend(reply: EngineResponse) -> ApiResponse:
        if not reply.ok:
            return to_api_response(reply)
        usage = reply.json()
        if not types or "volume" in types:
            usage["Volumes"] = await add_guarded_volumes(usage.get("Volumes") or (), client)
        if request.query.get_bool("logs") and await client.is_local():
            await add_log_sizes(client, usage)
        return json_response(add_usage_summaries(usage, request))

    return EnginePassthrough(path=DISK_USAGE_PATH, transform_response=extend)
