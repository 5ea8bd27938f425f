"""A host whose mounts are absent or hang when a test says so."""

import asyncio
from collections.abc import Iterable

from shoal_common.api.storage.sticky_paths import is_subpath
from worker.interfaces import HostMount


class MemoryMounts:
    """A `worker.interfaces.HostMounts`."""

    def __init__(self, *, absent: Iterable[str] = ()) -> None:
        self.absent = set(absent)
        self.shares: set[str] = set()
        self.filled: set[str] = set()
        self.hangs = False
        self.remembered: set[str] = set()

    async def check(self, path: str, *, remember: bool = False, share: str = "") -> HostMount:
        if self.hangs:
            await asyncio.Event().wait()
        absent = next((point for point in self.absent if is_subpath(path, point)), "")
        current = next((point for point in self.shares if is_subpath(path, point)), "")
        absent = absent or ("" if current else share)
        if remember and not absent:
            self.remembered.add(path)
        return HostMount(absent=absent, share=current)

    async def has_files(self, path: str) -> bool | None:
        return path in self.filled

    async def forget(self, mount_point: str) -> None:
        self.absent.remove(mount_point)
