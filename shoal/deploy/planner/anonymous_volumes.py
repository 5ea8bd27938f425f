"""Detection of anonymous volumes in a project that still runs under `docker compose`.

Only the containers link these volumes to their services, and `docker compose down` removes the containers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from shoal.client.connection.client import Json
from stack_specs.names import anonymous_volume_name

_ANONYMOUS_VOLUME_NAME = re.compile("[0-9a-f]{64}")


def format_volume_copy_hints(containers: Iterable[Json], project: str) -> Iterator[str]:
    """Yield instructions for migrating the data in each of the containers' anonymous volumes."""
    for container in containers:
        service = str(container["Labels"].get("com.docker.compose.service"))
        for volume, path in _iter_anonymous_volumes(container):
            target_volume = anonymous_volume_name(project, service, path)
            yield (
                f"Service {service} has an anonymous volume at {path}. Make sure that the service declares "
                f"`volumes: [{path}]`, then copy the data: docker run --rm --entrypoint cp -v "
                f"{volume}:/from -v {target_volume}:/to {container['Image']} -a /from/. /to"
            )


def _iter_anonymous_volumes(container: Json) -> Iterator[tuple[str, str]]:
    """Yield (volume name, mount path) for each of the container's anonymous volumes."""
    for mount in container.get("Mounts") or ():
        if mount.get("Type") == "volume" and _ANONYMOUS_VOLUME_NAME.fullmatch(mount.get("Name") or ""):
            yield mount["Name"], mount["Destination"]
