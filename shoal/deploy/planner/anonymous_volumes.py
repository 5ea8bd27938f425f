"""Existing anonymous volumes whose names don't follow from the Compose file.

Under `docker compose`, only the containers link these volumes to their services, and `docker compose down`
removes the containers. In a cluster, a replica keeps the volume of an image's VOLUME when the file later
declares that path, so `volumes_from` must lead to that volume too.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from msgspec.structs import replace

from shoal.client.connection.client import Json
from shoal.deploy.data import DataRequirements
from shoal.deploy.manifest import Manifest
from shoal.deploy.planner.api import PlannerApi
from stack_specs.conversion.requests import copy_body
from stack_specs.names import anonymous_volume_name

_ANONYMOUS_VOLUME_NAME = re.compile("[0-9a-f]{64}")


def share_existing_volumes(api: PlannerApi, manifest: Manifest, deployed: Mapping[str, Json]) -> Manifest:
    """Return the manifest with each shared anonymous volume under the name that its replica uses.

    The owner's mount changes too, so that both services still agree after `up -V` has deleted the volume.
    """
    data = manifest.data
    names = _find_actual_names(api, data, deployed)
    if not names:
        return manifest
    services = tuple(replace(request, body=copy_body(request)) for request in manifest.objects.services)
    for request in services:
        for mount in _list_mounts(request.body):
            if mount.get("Source") in names:
                mount["Source"] = names[mount["Source"]]
    sources = tuple(replace(source, name=names.get(source.name, source.name)) for source in data.sources)
    anonymous = {
        key: replace(volumes, declared=tuple(names.get(name, name) for name in volumes.declared))
        for key, volumes in data.anonymous_volumes.items()
    }
    return replace(
        manifest,
        objects=replace(manifest.objects, services=services),
        data=replace(data, sources=sources, anonymous_volumes=anonymous),
    )


def _find_actual_names(
    api: PlannerApi, data: DataRequirements, deployed: Mapping[str, Json]
) -> dict[str, str]:
    """Map declared names to existing volumes. Unshared ones are omitted, to avoid restarting their owners."""
    declared = {name for volumes in data.anonymous_volumes.values() for name in volumes.declared}
    shared = {source.name for source in data.sources if len(source.services) > 1}
    mounted = {
        mount.get("Source") for service in deployed.values() for mount in _list_mounts(service["Spec"])
    }
    names = {}
    for volume in api.list("/shoal/volumes") if declared else ():
        owner = volume.get("Owner") or {}
        if owner.get("Project") != data.project or owner["Slot"] != 1:
            continue
        key = owner["ServiceName"].removeprefix(f"{data.project}_")
        name = anonymous_volume_name(data.project, key, owner["Target"])
        if name in declared and name != volume["Name"] and (name in shared or volume["Name"] in mounted):
            names[name] = volume["Name"]
    return names


def _list_mounts(spec: Json) -> list[dict[str, Any]]:
    return list((spec["TaskTemplate"].get("ContainerSpec") or {}).get("Mounts") or ())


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
