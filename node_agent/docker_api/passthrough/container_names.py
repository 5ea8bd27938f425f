"""Resolves the names that a task's container has in addition to the engine's.

The engine names containers after their tasks, because a replacement is created while the old container still
exists. The other names apply while the container is running, in this order:

1. A container that really has the name.
2. The Compose `container_name`, under which the container is also listed, and the replica's Compose name.
3. The hostname that Shoal gave the replica. Programs expect it to be their container's ID.

On a manager, the names under 2 also let scripts read the results of a container that has exited.

A name that several replicas have resolves to none. Anyone who deploys a service can set labels, so the leader
decides which names a team's task has (`manager.access.teams.container_names`). The handlers for teams resolve
none of these names.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from urllib.parse import urlencode

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, EnginePassthrough, Json, Query
from node_agent.docker_api.passthrough.engine_proxy import RemoteResolver
from node_agent.docker_api.passthrough.remote_containers import find_exited_container, list_named_tasks
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.services.replicas import CONTAINER_NAME_LABEL
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.interfaces import TASK_LABEL
lazy from manager.store.snapshot import Snapshot

_SERVICE_LABEL = "com.docker.swarm.service.id"
_NAMED_PATH = re.compile(r"/containers/(?!(?:[0-9a-f]{64}|create|json|prune)(?:/|$))([\w.-]+)(/.+)?")


def mentions_container_name(body: bytes) -> bool:
    return CONTAINER_NAME_LABEL.encode() in body


class ContainerNames:
    """Looks up local containers by their additional names."""

    def __init__(
        self,
        client: EngineClient,
        list_tasks: Callable[[], Sequence[AssignedTask]] = tuple,
        get_snapshot: Callable[[], Snapshot | None] = lambda: None,
    ) -> None:
        self._client, self._list_tasks, self._get_snapshot = client, list_tasks, get_snapshot

    def with_compose_name(self, container: Json) -> Json:
        """Rename a list entry or an inspect response, if it is a running task with a `container_name`."""
        labels = (container.get("Config") or container).get("Labels") or {}
        if not self._has_valid_name(labels):
            return container
        name, state = f"/{labels[CONTAINER_NAME_LABEL]}", container["State"]
        is_one_off = labels.get("com.docker.compose.oneoff") == "True"  # no successor needs its name
        if "Names" in container:
            return (
                {**container, "Names": [name]} if is_one_off or state in ("running", "paused") else container
            )
        return {**container, "Name": name} if is_one_off or state.get("Running") else container

    async def _list_named_containers(self, selector: str) -> list[Json]:
        query = urlencode({"filters": Filters({"label": [TASK_LABEL, selector]}).encode()})
        reply = await self._client.request("GET", "/containers/json", query=query)
        return (
            [item for item in reply.json() or () if self._has_valid_name(item["Labels"])] if reply.ok else []
        )

    def _has_valid_name(self, labels: Json) -> bool:
        if CONTAINER_NAME_LABEL not in labels or TASK_LABEL not in labels:
            return False
        tasks = (task for task in self._list_tasks() if task.id == labels[TASK_LABEL])
        return all(task.allowed_name in (None, labels[CONTAINER_NAME_LABEL]) for task in tasks)

    async def find(self, name: str, *, replicas: bool = True) -> str:
        """Return the ID of the running container with this additional name, or ""."""
        named = await self._list_named_containers(f"{CONTAINER_NAME_LABEL}={name}")
        tasks = self._list_tasks() if replicas and name else ()
        matches = [task for task in tasks if task.compose_name == name]
        if named:
            labels = named[0]["Labels"]
            is_unique = len(named) == 1 and all(
                task.service_id == labels.get(_SERVICE_LABEL) for task in matches
            )
            return named[0]["Id"] if is_unique else ""
        matches = matches or [task for task in tasks if task.replica_hostname == name]
        owners = {(task.service_id, task.slot) for task in matches}
        if owners and (snapshot := self._get_snapshot()) is not None:
            owners |= {(task.service_id, task.slot) for task in list_named_tasks(snapshot, name)}
        if len(owners) != 1:
            return ""
        # Unlike a list, an inspection waits for a container that is just starting.
        replies = [await self._client.request("GET", f"/containers/{task.name}/json") for task in matches]
        running = [item for reply in replies if reply.ok and (item := reply.json())["State"]["Running"]]
        # During a start-first update, it is the new container that looks itself up.
        return max(running, key=lambda item: item["Created"])["Id"] if running else ""

    def find_exited(self, name: str, *, only_one_off: bool) -> str:
        """Return the ID of the exited container that had this name on any node, or ""."""
        snapshot = self._get_snapshot()
        return "" if snapshot is None else find_exited_container(snapshot, name, only_one_off=only_one_off)

    async def translate(self, reference: str) -> str:
        """Return the reference by which the engine knows a container."""
        container_id = await self.find(reference)
        path = f"/containers/{quote_path_segment(reference)}/json"
        return (
            container_id if container_id and not (await self._client.request("GET", path)).ok else reference
        )

    async def translate_host_config(self, host_config: Json) -> Json:
        """Translate the containers whose volumes or namespaces a new container shares."""
        result = dict(host_config)
        for field in ("NetworkMode", "PidMode", "IpcMode"):
            kind, _, reference = (host_config.get(field) or "").partition(":")
            if kind == "container":
                result[field] = f"container:{await self.translate(reference)}"
        if sources := [source.partition(":") for source in host_config.get("VolumesFrom") or ()]:
            result["VolumesFrom"] = [
                await self.translate(name) + colon + mode for name, colon, mode in sources
            ]
        return result

    async def expand_name_filter(self, query: Query) -> str | None:
        """Return a list query whose `name` filter also matches Compose names, or None if none matches."""
        filters = Filters.parse(query.get("filters"))
        if not filters.get("name"):
            return None
        names = {task.id: task.compose_name for task in self._list_tasks() if task.compose_name}
        for item in await self._list_named_containers(CONTAINER_NAME_LABEL):
            names[item["Labels"][TASK_LABEL]] = item["Labels"][CONTAINER_NAME_LABEL]
        task_ids = [
            task_id
            for task_id, name in names.items()
            if any(filters.matches_pattern("name", slash + name) for slash in ("", "/"))
        ]
        if not task_ids:
            return None
        others = [(name, value) for name, value in query.pairs if name != "filters"]
        return urlencode([*others, ("filters", filters.with_values("name", *task_ids).encode())])


class NamedContainers:
    """Resolves the additional names of local containers, and leaves other requests to `remote`."""

    def __init__(self, client: EngineClient, names: ContainerNames, remote: RemoteResolver) -> None:
        self._client, self._names, self._remote = client, names, remote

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
            # Scripts remove or rename whichever container has the name that they want to use.
            frees_name = method == "DELETE" or match[2] == "/rename"
            if container_id := await self._names.find(match[1], replicas=not frees_name):
                return replace(passthrough, path=f"/containers/{container_id}{match[2] or ''}")
            is_read = method in ("GET", "HEAD") or match[2] == "/wait"
            if (is_read or method == "DELETE") and (
                container_id := self._names.find_exited(match[1], only_one_off=not is_read)
            ):
                path = f"/containers/{container_id}{match[2] or ''}"
                return await self._remote.resolve(method, path, passthrough) or replace(
                    passthrough, path=path
                )
        return await self._remote.resolve(method, path, passthrough)
