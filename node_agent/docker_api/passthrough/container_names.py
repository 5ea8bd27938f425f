"""Presents a task's container under its Compose `container_name`.

The engine names containers after their tasks, because a replacement is created while the old container still
exists. The Compose name is a label, which applies while the container is running. A container that really
has the name takes precedence.
"""

import re
from dataclasses import replace
from urllib.parse import urlencode

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, EnginePassthrough, Json, Query
from node_agent.docker_api.passthrough.engine_proxy import RemoteResolver
from shoal_common.api.services.replicas import CONTAINER_NAME_LABEL
from worker.engines.docker.client import EngineClient
from worker.interfaces import TASK_LABEL

_NAMED_PATH = re.compile(r"/containers/(?!(?:[0-9a-f]{64}|create|json|prune)(?:/|$))([\w.-]+)(/.+)?")


def mentions_container_name(body: bytes) -> bool:
    return CONTAINER_NAME_LABEL.encode() in body


def with_compose_name(container: Json) -> Json:
    """Rename a list entry or an inspect response, if it is a running task with a `container_name`."""
    labels = (container.get("Config") or container).get("Labels") or {}
    if CONTAINER_NAME_LABEL not in labels or TASK_LABEL not in labels:
        return container
    name, state = f"/{labels[CONTAINER_NAME_LABEL]}", container["State"]
    if "Names" in container:
        return {**container, "Names": [name]} if state in ("running", "paused") else container
    return {**container, "Name": name} if state.get("Running") else container


async def _list_named_containers(client: EngineClient, selector: str) -> list[Json]:
    query = urlencode({"filters": Filters({"label": [TASK_LABEL, selector]}).encode()})
    reply = await client.request("GET", "/containers/json", query=query)
    return list(reply.json() or ()) if reply.ok else []


async def find_named_container(client: EngineClient, name: str) -> Json | None:
    """Return the running local task container with this Compose name, unless several have it."""
    containers = await _list_named_containers(client, f"{CONTAINER_NAME_LABEL}={name}")
    return containers[0] if len(containers) == 1 else None


async def expand_name_filter(client: EngineClient, query: Query) -> str | None:
    """Return a list query whose `name` filter also matches Compose names, or None if it needs no change."""
    filters = Filters.parse(query.get("filters"))
    if not filters.get("name"):
        return None
    task_ids = [
        labels[TASK_LABEL]
        for labels in (item["Labels"] for item in await _list_named_containers(client, CONTAINER_NAME_LABEL))
        if any(filters.matches_pattern("name", slash + labels[CONTAINER_NAME_LABEL]) for slash in ("", "/"))
    ]
    if not task_ids:
        return None
    others = [(name, value) for name, value in query.pairs if name != "filters"]
    return urlencode([*others, ("filters", filters.with_values("name", *task_ids).encode())])


class NamedContainers:
    """Resolves the Compose names of local containers, and leaves other requests to `remote`."""

    def __init__(self, client: EngineClient, remote: RemoteResolver) -> None:
        self._client, self._remote = client, remote

    def can_resolve(self, request: ApiRequest) -> bool:
        return bool(_NAMED_PATH.fullmatch(request.path)) or self._remote.can_resolve(request)

    async def resolve(
        self, method: str, path: str, passthrough: EnginePassthrough
    ) -> EnginePassthrough | ApiResponse | None:
        if match := _NAMED_PATH.fullmatch(path):
            # The 404 may have been about a file in a container that really has this name.
            if (
                match[2] == "/archive"
                and (await self._client.request("GET", f"/containers/{match[1]}/json")).ok
            ):
                return None
            if container := await find_named_container(self._client, match[1]):
                return replace(passthrough, path=f"/containers/{container['Id']}{match[2] or ''}")
        return await self._remote.resolve(method, path, passthrough)
