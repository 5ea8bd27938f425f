"""A host whose mounts are absent or hang when a test says so."""

import asyncio
from collections.abc import Iterable

from shoal_common.api.storage.sticky_paths import is_subpath


class MemoryMounts:
    """A `worker.interfaces.HostMounts`."""

    def __init__(self, *, absent: Iterable[str] = ()) -> None:
        self.absent = set(absent)
        self.hangs = False
        self.remembered: set[str] = set()

    async def find_absent(self, path: str, *, remember: bool = False) -> str:
        if self.hangs:
            await asyncio.Event().wait()
        absent = next((point for point in self.absent if is_subpath(path, point)), "")
        if remember and not absent:
            self.remembered.add(path)
        return absent
