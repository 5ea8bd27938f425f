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


async def add_guarded_volumes(measured: Sequence[Json], engine: EngineClient) -> list[Json]:
    """Complete the engine's list of volumes in `system df`."""
    listed = parse_engine_list(await engine.request("GET", "/volumes"), "Volumes")
    guarded, volumes = [*filter(is_guarded, listed)], {volume["Name"]: volume for volume in measured}
    users = await _count_users(engine) if guarded else Counter()
    for volume in guarded:
        usage = {"RefCount": users[volume["Name"]], "Size": await _measure(volume, engine)}
        volumes[volume["Name"]] = {**volume, "UsageData": usage}
    return [*volumes.values()]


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
