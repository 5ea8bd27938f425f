"""Exposes host paths as volumes, so that they can be transferred and backed up like engine volumes."""

import asyncio
import os
from collections.abc import Mapping, Sequence

from shoal_common.api.reports import MountWait
from shoal_common.api.storage.sticky_paths import is_host_path, sticky_path_error
from worker.interfaces import EngineError, HostMounts, LocalVolume, VolumeStore, VolumeUser
from worker.volumes import host_paths


class HostPathVolumeStore:
    """A `worker.interfaces.VolumeStore` that adds host paths to the engine's volumes.

    The engine reports which containers use a path. A path whose mount is absent counts as missing, so that
    the directory beneath the mount is never copied, backed up or written to in its place.
    """

    def __init__(self, volumes: VolumeStore, mounts: HostMounts) -> None:
        self._volumes = volumes
        self._mounts = mounts

    async def find(self, name: str) -> LocalVolume | None:
        if not is_host_path(name):
            return await self._volumes.find(name)
        if (await self._mounts.check(name)).absent or not await asyncio.to_thread(os.path.exists, name):
            return None
        return LocalVolume(name=name, path=name, is_file=not await asyncio.to_thread(os.path.isdir, name))

    async def list_local(self) -> Sequence[LocalVolume]:
        return await self._volumes.list_local()

    async def create(self, name: str, labels: Mapping[str, str] = {}) -> LocalVolume:
        if not is_host_path(name):
            return await self._volumes.create(name, labels)
        await self._check_writable(name)
        if (volume := await self.find(name)) is not None:
            return volume
        await asyncio.to_thread(os.makedirs, name)
        return LocalVolume(name=name, path=name)

    async def remove(self, name: str) -> None:
        if not is_host_path(name):
            await self._volumes.remove(name)
            return
        await self._check_writable(name)
        await asyncio.to_thread(host_paths.remove_host_path, name)

    async def list_users(self, name: str) -> Sequence[VolumeUser]:
        return await self._volumes.list_users(name)

    async def find_freezers(self, name: str) -> Mapping[str, str] | None:
        return await self._volumes.find_freezers(name)

    async def _check_writable(self, path: str) -> None:
        """Raise EngineError for a system or shared path or an absent mount, whatever a manager says."""
        if reason := sticky_path_error(path):
            raise EngineError(reason)
        if absent := (await self._mounts.check(path, remember=True)).absent:
            raise EngineError(MountWait(path=path, absent=absent).message)
