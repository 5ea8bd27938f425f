"""The Engine API requests of image garbage collection. Nodes with containerd serve the same API."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from node_agent.docker_api.http.timestamps import parse_timestamp
from node_agent.image_gc.plan import CacheRecord, list_names
from worker.engines.docker.client import EngineClient
from worker.engines.docker.image_store import DockerImageStore
from worker.engines.docker.images import inspect_image


class EngineImages:
    """All methods raise EngineError. Nothing is forced, so the engine also protects images in use."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client

    async def list_images(self) -> Sequence[Mapping[str, Any]]:
        return (await self._client.request_checked("GET", "/images/json")).json() or ()

    async def list_ids(self) -> set[str]:
        return {image["Id"] for image in await self.list_images()}

    async def has_digests_as_ids(self) -> bool:
        return await DockerImageStore(self._client).uses_containerd_store()

    async def list_container_images(self) -> set[str]:
        reply = await self._client.request_checked("GET", "/containers/json", query={"all": "1"})
        return {container["ImageID"] for container in reply.json() or ()}

    async def refresh(self, image: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Return a listed image with its current names, or None if it no longer exists."""
        details = await self._inspect(image["Id"])
        if details is None:
            return None
        return {**image, **{field: details.get(field) for field in ("RepoTags", "RepoDigests")}}

    async def remove_image(self, image: Mapping[str, Any], *, with_parents: bool) -> bool:
        """Return True if the image was removed. `with_parents` includes a classic build's intermediates."""
        query = "" if with_parents else "noprune=1"
        reply = await self._client.request("DELETE", f"/images/{image['Id']}", query=query)
        names = (*list_names(image, "RepoTags"), *list_names(image, "RepoDigests"))
        # Engines refuse to remove an image by ID if it has several names.
        if reply.status == 409 and len(names) > 1:
            for name in names:
                details = await self._inspect(name)
                if details is not None and details["Id"] == image["Id"]:
                    await self._client.request("DELETE", f"/images/{name}", query=query)
        return await self._inspect(image["Id"]) is None

    async def _inspect(self, reference: str) -> Mapping[str, Any] | None:
        """An image that lacks some of its content still takes up space."""
        return await inspect_image(self._client, reference)

    async def list_build_cache(self) -> list[CacheRecord]:
        # Engines before API 1.42 ignore the type, and also measure the volumes.
        reply = await self._client.request("GET", "/system/df", query="type=build-cache")
        records = (reply.json().get("BuildCache") if reply.ok else None) or ()
        return [
            CacheRecord(
                record["ID"],
                parse_timestamp(record["CreatedAt"], now=0),
                parse_timestamp(record.get("LastUsedAt") or record["CreatedAt"], now=0),
                bool(record.get("InUse")),
            )
            for record in records
        ]

    async def remove_build_cache(self, record: CacheRecord) -> bool:
        """Return True if the record was removed. The engine keeps it while another record is based on it."""
        query = {"all": "1", "filters": json.dumps({"id": {record.id: True}})}
        reply = await self._client.request_checked("POST", "/build/prune", query=query)
        return record.id in (reply.json().get("CachesDeleted") or ())
