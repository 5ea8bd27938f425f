"""Measures and prunes the volumes that the engine skips, because Shoal gave them `PRUNE_GUARD_OPTIONS`."""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from node_agent.docker_api.http.messages import Json, parse_engine_list
from shoal_common.api.storage.volume_options import PRUNE_GUARD_OPTIONS
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.volume_sizes import measure_directory_size


def is_guarded(volume: Mapping[str, Any]) -> bool:
    return volume.get("Driver") == "local" and volume.get("Options") == PRUNE_GUARD_OPTIONS


async def measure_guarded_volumes(engine: EngineClient) -> list[Json]:
    """Return the guarded volumes as `system df` lists the others."""
    volumes = list(filter(is_guarded, parse_engine_list(await engine.request("GET", "/volumes"), "Volumes")))
    if not volumes:
        return []
    users = await _count_users(engine)
    return [
        {**volume, "UsageData": {"RefCount": users[volume["Name"]], "Size": await _measure(volume, engine)}}
        for volume in volumes
    ]


async def remove_volumes(volumes: Sequence[Mapping[str, Any]], engine: EngineClient) -> Json:
    """Remove those of the volumes that are unused, and return a report in the format of `/volumes/prune`."""
    users = await _count_users(engine) if volumes else Counter()
    deleted, reclaimed = [], 0
    for volume in volumes:
        if users[volume["Name"]]:
            continue
        size = await _measure(volume, engine)
        if (await engine.request("DELETE", f"/volumes/{quote_path_segment(volume['Name'])}")).ok:
            deleted.append(volume["Name"])
            reclaimed += max(size, 0)
    return {"VolumesDeleted": deleted, "SpaceReclaimed": reclaimed}


async def _count_users(engine: EngineClient) -> Counter[str]:
    containers = parse_engine_list(await engine.request("GET", "/containers/json", query="all=true"))
    return Counter(mount.get("Name") for container in containers for mount in container.get("Mounts") or ())


async def _measure(volume: Mapping[str, Any], engine: EngineClient) -> int:
    """Return the volume's size in bytes, or -1, as in Docker's API, if it is on another host."""
    if not await engine.is_local():
        return -1
    return await asyncio.to_thread(measure_directory_size, volume["Mountpoint"])
