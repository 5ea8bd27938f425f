"""`GET /system/df?logs=1`: adds each container's `LogSize`, which engines leave out of their disk usage."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from node_agent.docker_api.http.messages import (
    Json,
)
from worker.engines.docker.client import EngineClient

_LOG_FILES = (
    ("containers/{id}", ("*-json.log*", "container-cached.log*", "local-logs/*")),  # dockerd
    ("overlay-containers/{id}", ("userdata/ctr.log*",)),  # Podman
)
"""A container's directory below the engine's data root, and the log files in it."""


async def add_log_sizes(client: EngineClient, usage: Json) -> None:
    # Shoal's containerd API server already reports the sizes.
    containers = [container for container in usage.get("Containers") or () if "LogSize" not in container]
    if containers and (root := (await client.request("GET", "/info")).json().get("DockerRootDir")):
        await asyncio.to_thread(_measure_logs, Path(root), containers)


def _measure_logs(root: Path, containers: Sequence[dict[str, Any]]) -> None:
    for container in containers:
        container["LogSize"] = 0
        for directory, patterns in _LOG_FILES:
            for pattern in patterns:
                with suppress(OSError):  # the log was rotated or removed concurrently
                    for file in (root / directory.format(id=container["Id"])).glob(pattern):
                        container["LogSize"] += file.stat().st_size
