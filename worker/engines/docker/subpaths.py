"""Emulates subpaths of a project's volumes on engines that lack them.

Passing the path to the engine as a bind mount would be unsafe: a container that mounts the whole volume could
replace it with a symlink to any host path. So the subpath is opened without following links, and mounted in a
tmpfs next to the volume's data, which no container can change. The task binds that mount.

The engine does not know that the task uses the volume. A placeholder container, which never starts, protects
it from removal. Labels on both containers let a restarted daemon clean up.
"""

import asyncio
import json
import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from shoal_common.api.specs import Mount
from shoal_common.api.stacks.project_data import DIRECTORY_LABEL
from shoal_common.kernel.mounts import bind_mount, mount_tmpfs, unmount
from shoal_common.system.confined_paths import format_descriptor_path, open_beneath
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.create import supports_subpaths
from worker.engines.docker.volumes import SUBPATH_DIRECTORY, SUBPATH_LABEL, DockerVolumes
from worker.interfaces import ContainerPlan, EngineError

_PLACEHOLDER_PREFIX = "shoal-subpaths-"


class _Subpath(NamedTuple):
    volume: str
    path: str
    number: int


class SubpathEmulator:
    def __init__(self, client: EngineClient) -> None:
        self._client, self._volumes = client, DockerVolumes(client)
        self._containers: dict[str, tuple[str, Sequence[_Subpath]]] | None = None
        """Name and subpaths by container ID. None until they are read from the engine."""
        self._loading = asyncio.Lock()

    async def prepare(self, plan: ContainerPlan) -> ContainerPlan:
        """Return the plan with bind mounts in place of subpaths. Call `register` or `discard` afterwards."""
        mounts = [*plan.spec.mounts]
        subpaths = [
            _Subpath(mount.source, mount.volume_options.subpath, number)
            for number, mount in enumerate(mounts)
            if mount.volume_options and mount.volume_options.subpath and DIRECTORY_LABEL in mount.labels
        ]
        labels = {key: value for key, value in plan.labels.items() if key != SUBPATH_LABEL}
        if not subpaths or supports_subpaths(await self._client.get_versions()):
            return replace(plan, labels=labels)
        await self._load()
        try:
            for subpath in subpaths:
                mount, source = mounts[subpath.number], await self._mount(plan.name, subpath)
                mounts[subpath.number] = Mount(
                    type="bind", source=source, target=mount.target, read_only=mount.read_only
                )
        except BaseException:
            await self._release(plan.name, subpaths)
            raise
        labels[SUBPATH_LABEL] = json.dumps(subpaths)
        return replace(plan, labels=labels, spec=replace(plan.spec, mounts=tuple(mounts)))

    async def register(self, plan: ContainerPlan, container_id: str) -> None:
        """Track the container of a prepared plan, and protect its volumes."""
        if not (subpaths := _parse_label(plan.labels.get(SUBPATH_LABEL))):
            return
        (await self._load())[container_id] = (plan.name, subpaths)
        binds = [f"{name}:/.shoal/{name}:ro" for name in {subpath.volume for subpath in subpaths}]
        body = {
            "Image": plan.spec.image,
            "Cmd": ["-"],
            "Labels": {SUBPATH_LABEL: plan.labels[SUBPATH_LABEL]},
            "HostConfig": {"Binds": binds, "NetworkMode": "none"},
        }
        await self._remove_placeholder(plan.name)
        query = {"name": _PLACEHOLDER_PREFIX + plan.name}
        await self._client.request_checked("POST", "/containers/create", query=query, json=body)

    async def discard(self, plan: ContainerPlan) -> None:
        if subpaths := _parse_label(plan.labels.get(SUBPATH_LABEL)):
            await self._release(plan.name, subpaths)

    def forget(self, container_id: str) -> None:
        (self._containers or {}).pop(container_id, None)

    async def refresh(self, container_id: str) -> None:
        """Mount again before a start. While the container waited, its files may have been replaced."""
        name, subpaths = (await self._load()).get(container_id, ("", ()))
        for subpath in subpaths:
            await self._mount(name, subpath)

    async def release(self, container_id: str) -> None:
        containers = await self._load()
        if container_id in containers:
            await self._release(*containers[container_id])
            containers.pop(container_id, None)

    async def _load(self) -> dict[str, tuple[str, Sequence[_Subpath]]]:
        async with self._loading:
            if self._containers is None:
                query = {"all": "1", "filters": json.dumps({"label": [SUBPATH_LABEL]})}
                reply = await self._client.request_checked("GET", "/containers/json", query=query)
                found = {
                    item["Names"][0].removeprefix("/"): (item["Id"], subpaths)
                    for item in reply.json() or ()
                    if (subpaths := _parse_label((item.get("Labels") or {}).get(SUBPATH_LABEL)))
                    and item["Names"]
                }
                for name, (_, subpaths) in found.items():
                    if (owner := name.removeprefix(_PLACEHOLDER_PREFIX)) not in found:
                        await self._release(owner, subpaths)
                self._containers = {key: (name, subpaths) for name, (key, subpaths) in found.items()}
            return self._containers

    async def _mount(self, container: str, subpath: _Subpath) -> str:
        volume = await self._volumes.find(subpath.volume)
        problem = "the volume does not exist"
        if volume is not None:
            directory = _get_directory(volume.path, container, subpath)
            try:
                return await asyncio.to_thread(mount_subpath, volume.path, subpath.path, directory)
            except (OSError, ValueError) as error:
                problem = getattr(error, "strerror", None) or str(error)
        raise EngineError(
            f"cannot access path {subpath.path} of volume {subpath.volume}: {problem}",
            code="subpath_not_found",
            path=subpath.path,
        )

    async def _release(self, container: str, subpaths: Sequence[_Subpath]) -> None:
        for subpath in subpaths:
            if (volume := await self._volumes.find(subpath.volume)) is not None:
                await asyncio.to_thread(unmount_subpath, _get_directory(volume.path, container, subpath))
        await self._remove_placeholder(container)

    async def _remove_placeholder(self, container: str) -> None:
        name = quote_path_segment(_PLACEHOLDER_PREFIX + container)
        await self._client.request("DELETE", f"/containers/{name}", query="force=1&v=1")


def _parse_label(text: str | None) -> list[_Subpath]:
    try:
        return msgspec.json.decode(text or "[]", type=list[_Subpath])
    except msgspec.DecodeError:
        return []


def _get_directory(volume_path: str, container: str, subpath: _Subpath) -> Path:
    return (
        Path(volume_path).with_name(SUBPATH_DIRECTORY) / f"{quote_path_segment(container)}-{subpath.number}"
    )


def mount_subpath(root: str, subpath: str, directory: Path) -> str:
    """Mount part of a volume below `directory`, and return its path there. Raises OSError or ValueError."""
    real_root = Path(root).resolve()
    real = Path(os.path.realpath(real_root / subpath))
    if not real.is_relative_to(real_root):
        raise ValueError("it leads outside the volume")
    with open_beneath(root, os.fsencode(real.relative_to(real_root))) as descriptor:
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISLNK(mode):
            raise ValueError("it is a symlink")
        unmount_subpath(directory)
        directory.mkdir(parents=True, exist_ok=True)
        # An engine that cannot see these mounts finds no source, instead of an empty directory.
        mount_tmpfs(str(directory))
        target = directory / "source"
        if stat.S_ISDIR(mode):
            target.mkdir()
        else:
            target.touch()
        bind_mount(format_descriptor_path(descriptor), str(target))
    return str(target)


def unmount_subpath(directory: Path) -> None:
    with suppress(OSError):  # a reboot has unmounted it
        unmount(str(directory))
    with suppress(OSError):
        directory.rmdir()
