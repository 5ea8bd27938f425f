"""`image rm` and `image prune` on the local node, which spare the images that services and rollbacks need."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough, Response, parse_engine_list
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.passthrough import image_prune, system_df
from node_agent.docker_api.resources.interfaces import AdminSwarm
from shoal_common.api.errors import Conflict, ShoalError
from shoal_common.api.images.image_gc import NodeImage, normalize_image_name
from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL
from shoal_common.api.specs import STACK_LABEL
from worker.engines.docker.client import EngineClient
lazy from manager.deployments.images import list_node_local_images


def build_local_image_routes(swarm: AdminSwarm, engine: EngineClient) -> Sequence[Route]:
    return (
        Route("POST", image_prune.IMAGE_PRUNE_PATH, partial(prune_local_images, swarm, engine)),
        Route("DELETE", "/images/{name:*}", partial(remove_local_image, swarm, engine)),
        Route("GET", system_df.DISK_USAGE_PATH, partial(system_df.handle_disk_usage, engine)),
    )


async def prune_local_images(swarm: AdminSwarm, engine: EngineClient, request: ApiRequest) -> Response:
    if (snapshot := swarm.local_snapshot()) is not None:
        return await image_prune.prune_images(engine, request, list_node_local_images(snapshot))
    images = parse_engine_list(await engine.request_checked("GET", "/images/json"))
    needed = await _fetch_needed(swarm, images)
    keep = [name for image in images if image["Id"] in needed for name in _list_tags(image) or [image["Id"]]]
    return await image_prune.prune_images(engine, request, keep)


async def remove_local_image(swarm: AdminSwarm, engine: EngineClient, request: ApiRequest) -> Response:
    """Require `force` for a needed image, as the engine does for the image of a stopped container."""
    name = request.params["name"]
    if request.query.get_bool("force"):
        return EnginePassthrough()
    reply = await engine.request("GET", f"/images/{quote(name, safe='/:@')}/json")
    if not reply.ok:
        return EnginePassthrough()
    image = reply.json()
    keeps_other_tags = {normalize_image_name(name)} < set(map(normalize_image_name, _list_tags(image)))
    labels = (image.get("Config") or {}).get("Labels")
    if not keeps_other_tags and await _fetch_needed(swarm, [{**image, "Labels": labels}]):
        raise Conflict(
            f"conflict: unable to remove image {name} (must be forced) - a service or a rollback may need "
            "it, and no registry is known to have it",
            code="needed_for_rollback",
            kind="image",
            name=name,
        )
    return EnginePassthrough()


async def _fetch_needed(swarm: AdminSwarm, images: Sequence[Mapping[str, Any]]) -> Sequence[str]:
    """Return the IDs of the images to keep. Without a manager, keep all that deploys built or uploaded."""
    # An image that services pin to a registry digest can be pulled again.
    candidates = [
        NodeImage(id=image["Id"], names=_list_tags(image), is_from_registry=True) for image in images
    ]
    try:
        return await swarm.fetch_needed_images(candidates)
    except ShoalError:
        labels = {STACK_LABEL, DIRECTORY_IMAGE_LABEL}
        return [image["Id"] for image in images if labels.intersection(image.get("Labels") or ())]


def _list_tags(image: Mapping[str, Any]) -> tuple[str, ...]:
    return tuple(tag for tag in image.get("RepoTags") or () if "<none>" not in tag and "@" not in tag)
