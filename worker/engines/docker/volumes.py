"""Named volume management through the Docker Engine API.

Works unchanged on every engine. On containerd nodes, Shoal's own API serves these requests.
"""

import json
from collections.abc import AsyncGenerator, Mapping, Sequence
from typing import Any

from shoal_common.api.stacks.project_data import is_tree_volume
from shoal_common.api.storage.sticky_paths import is_host_path, is_subpath, sticky_path_error
from shoal_common.api.storage.volume_options import (
    PODMAN_KEEP_OWNER_OPTIONS,
    strip_prune_guard,
)
from shoal_common.api.storage.volumes import STICKY_LABEL
from worker.engines.cgroups import find_freezer_file
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.create import get_prune_guard
from worker.engines.docker.responses import EngineApiError
from worker.interfaces import TASK_LABEL, LocalVolume, VolumeUser

SUBPATH_LABEL = "shoal.subpaths"
"""Lists the emulated subpaths of a container, as (volume, path, number)."""
SUBPATH_DIRECTORY = "shoal-mounts"
"""Next to a volume's data. Holds the sources of emulated subpaths; see `worker.engines.docker.subpaths`."""


class DockerVolumes:
    """Implements `worker.interfaces.VolumeStore`."""

    def __init__(self, client: EngineClient) -> None:
        self._client = client

    async def find(self, name: str) -> LocalVolume | None:
        try:
            return _parse_volume(
                (await self._client.request_checked("GET", f"/volumes/{quote_path_segment(name)}")).json()
            )
        except EngineApiError as error:
            if error.status == 404:
                return None
            raise

    async def list_local(self) -> Sequence[LocalVolume]:
        query = {"filters": json.dumps({"driver": ["local"]})}
        body = (await self._client.request_checked("GET", "/volumes", query=query)).json()
        return [_parse_volume(volume) for volume in body.get("Volumes") or ()]

    async def watch_changes(self) -> AsyncGenerator[None]:
        """Yield when the engine creates or removes a volume or switches a plugin, until it disconnects."""
        filters = {"type": ["volume"], "event": ["create", "remove"]}
        if not (await self._client.get_versions()).is_podman:
            filters = {
                "type": ["volume", "plugin"],
                "event": ["create", "destroy", "enable", "disable", "remove"],
            }
        query = {"filters": json.dumps(filters)}
        async with self._client.stream("GET", "/events", query=query) as response:
            while await response.read_chunk():
                yield

    async def create(self, name: str, labels: Mapping[str, str] = {}) -> LocalVolume:
        versions = await self._client.get_versions()
        options: Mapping[str, str] = get_prune_guard(versions)
        if versions.is_podman and is_tree_volume(name):
            options = PODMAN_KEEP_OWNER_OPTIONS
        request = {"Name": name, "Labels": {STICKY_LABEL: "true", **labels}, "DriverOpts": options}
        return _parse_volume(
            (await self._client.request_checked("POST", "/volumes/create", json=request)).json()
        )

    async def remove(self, name: str) -> None:
        try:
            await self._client.request_checked("DELETE", f"/volumes/{quote_path_segment(name)}")
        except EngineApiError as error:
            if error.status != 404:
                raise

    async def list_users(self, name: str) -> Sequence[VolumeUser]:
        users = []
        for container, _ in await self._list_containers_using(name):
            is_task = TASK_LABEL in (container.get("Labels") or {})
            users.append(VolumeUser(name=str(container["Names"][0]).removeprefix("/"), is_task=is_task))
        return users

    async def find_freezers(self, name: str) -> Mapping[str, str] | None:
        freezers = {}
        for container, state in await self._list_containers_using(name):
            pid = int(state.get("Pid") or 0)
            if not pid:
                continue
            freezer = find_freezer_file(pid, container["Id"])
            if freezer is None:
                return None
            freezers[container["Id"]] = freezer
        return freezers

    async def _list_containers_using(self, name: str) -> Sequence[tuple[Any, Any]]:
        """Return the running containers that mount the volume or can write to the host path `name`.

        Each comes with its inspected state, because the list can be outdated: if a container exits while the
        disk is full, dockerd lists it as running until it is removed.
        """
        query = {} if is_host_path(name) else {"filters": json.dumps({"volume": [name]})}
        containers = (await self._client.request_checked("GET", "/containers/json", query=query)).json()
        if is_tree_volume(name):
            query = {"filters": json.dumps({"label": [SUBPATH_LABEL]})}
            emulating = (await self._client.request_checked("GET", "/containers/json", query=query)).json()
            containers = {one["Id"]: one for one in (*(containers or ()), *(emulating or ()))}.values()
        running = []
        for container in (one for one in containers or () if _uses_volume(one, name)):
            try:
                reply = await self._client.request_checked("GET", f"/containers/{container['Id']}/json")
            except EngineApiError as error:
                if error.status == 404:
                    continue  # removed concurrently
                raise
            if (state := reply.json()["State"]).get("Status") not in ("exited", "dead"):
                running.append((container, state))
        return running


def _uses_volume(container: Any, name: str) -> bool:
    """Return True if the container uses exactly this volume or host path.

    The engine's volume filter also matches mount paths. If no mounts are listed, the filter's result is
    trusted.
    """
    mounts = container.get("Mounts")
    if is_host_path(name):
        return any(_can_write_to(mount, name) for mount in mounts or ())
    if any(f"/{name}/{SUBPATH_DIRECTORY}/" in (mount.get("Source") or "") for mount in mounts or ()):
        return True
    return not mounts or any(mount.get("Type") == "volume" and mount.get("Name") == name for mount in mounts)


def _can_write_to(mount: Any, path: str) -> bool:
    """Return True if the mount gives write access to the host path or part of it.

    System-wide mounts, such as a dashboard's mount of the whole disk, do not count as using every directory.
    """
    source = str(mount.get("Source") or "")
    if mount.get("Type") != "bind" or not mount.get("RW", True) or sticky_path_error(source):
        return False
    return is_subpath(source, path) or is_subpath(path, source)


def _parse_volume(details: Any) -> LocalVolume:
    options = strip_prune_guard(details.get("Options"))
    return LocalVolume(
        name=details["Name"],
        path=details.get("Mountpoint") or "",
        driver=details.get("Driver") or "local",
        options=options,
        labels=details.get("Labels") or {},
    )
