"""Client for inspecting host paths on a node."""

from collections.abc import Collection, Mapping, Sequence
from urllib.parse import urlencode

import msgspec

from shoal_common.api.stacks.project_data import HostPathInfo
from worker.engines.docker.client import EngineClient
from worker.volumes.host_paths import inspect_host_paths

HOST_PATHS_ENDPOINT = "/shoal/paths"
"""Endpoint at which each node describes its own host paths."""
CREATE_DIRECTORY_PATH = "/shoal/folders"
MOUNTS_ENDPOINT = "/shoal/mounts"


async def fetch_host_paths(
    engine: EngineClient,
    paths: Sequence[str],
    *,
    is_local: bool,
    mtime_paths: Collection[str] = (),
    unscanned: Collection[str] = (),
) -> Mapping[str, HostPathInfo]:
    """Fetch metadata for host paths on a node. Raises ShoalError on failure.

    With `is_local`, the paths are read directly, because the local engine does not serve this endpoint.
    `mtime_paths` lists the paths whose modification time is needed, and `unscanned` those whose size is not.
    """
    if not paths:
        return {}
    if is_local:
        return await inspect_host_paths(paths, mtime_paths, unscanned)
    parameters = {"paths": paths, "dated": [*mtime_paths], "unscanned": [*unscanned]}
    query = urlencode({name: msgspec.json.encode(value).decode() for name, value in parameters.items()})
    reply = await engine.request("GET", HOST_PATHS_ENDPOINT, query=query)
    if not reply.ok:
        raise reply.error
    return msgspec.convert(reply.json(), dict[str, HostPathInfo])
