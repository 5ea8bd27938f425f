"""IP address management for bridge networks.

Each allocation is a file that is named after the address and contains the container ID. This prevents
duplicates and survives daemon crashes.
"""

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from worker.engines.containerd.network_plan import find_free_address
from worker.interfaces import BridgeNetwork, EngineError

_RELEASE_TIMEOUT = 5.0
"""Seconds to wait for an address to be released.

Managers may reassign an address while the old container is still being removed.
"""


class AddressInUse(EngineError):
    """The address is allocated to another container."""

    code = "address_in_use"


class AddressAllocator:
    """File-backed IP address allocator. As the only writer, it reads the files once and caches them."""

    def __init__(self, directory: Path) -> None:
        """`directory` contains one subdirectory per network."""
        self._directory = directory
        self._cache: dict[str, dict[str, str]] | None = None
        self._released = WatchedValue[None](None)

    @property
    def _allocations(self) -> dict[str, dict[str, str]]:
        """Addresses keyed by container ID and network name, loaded on first use."""
        if self._cache is None:
            self._cache = {}
            for file in self._directory.glob("*/addresses/*"):
                if container_id := file.read_text():
                    self._cache.setdefault(container_id, {})[file.parent.parent.name] = file.name
                else:
                    # Left empty by a full disk. It has no owner, so it would never be released.
                    file.unlink()
        return self._cache

    def list_containers(self) -> Collection[str]:
        """Return the IDs of all containers that hold an address."""
        return frozenset(self._allocations)

    def get(self, container_id: str) -> Mapping[str, str]:
        """Return the container's address on each network."""
        return dict(self._allocations.get(container_id, {}))

    async def allocate_when_free(
        self, network: BridgeNetwork, requested: str, container_id: str, clock: Clock
    ) -> str:
        """Like `allocate`, but wait for the previous holder to release the address."""
        with suppress(TimeoutError):
            async with clock.timeout(_RELEASE_TIMEOUT):
                while True:
                    # Read the revision first, so that a concurrent release is not missed.
                    revision = self._released.revision
                    with suppress(AddressInUse):
                        return self.allocate(network, requested, container_id)
                    await self._released.wait_change(revision)
        # Timed out: try once more and let the error propagate.
        return self.allocate(network, requested, container_id)

    def allocate(self, network: BridgeNetwork, requested: str, container_id: str) -> str:
        """Allocate the requested address, or any free one if `requested` is empty. Raises EngineError."""
        directory, allocations = self._directory / network.name, self._allocations
        last_file = directory / "last"
        address = requested or find_free_address(
            network,
            os.listdir(directory / "addresses"),
            last_allocated=last_file.read_text() if last_file.exists() else "",
        )
        try:
            create_exclusive(directory / "addresses" / address, container_id.encode())
        except FileExistsError as error:
            raise AddressInUse(
                f"address {address} on network {network.name} is in use by another container"
            ) from error
        allocations.setdefault(container_id, {})[network.name] = address
        # The next search starts after this address.
        if not requested:
            last_file.write_text(address)
        return address

    def release(self, container_id: str, *networks: str) -> None:
        """Release the container's addresses on the given networks."""
        addresses = self._allocations.get(container_id, {})
        for name in networks:
            if (address := addresses.pop(name, "")) != "":
                (self._directory / name / "addresses" / address).unlink(missing_ok=True)
        if not addresses:
            self._allocations.pop(container_id, None)
        self._released.set(None)

    def invalidate_cache(self) -> None:
        """Drop the cached allocations after their files were removed."""
        self._cache = None


def create_exclusive(file: Path, content: bytes) -> None:
    """Create a file that must not already exist.

    Raises FileExistsError if it does. If the write fails, removes the file and raises EngineError.
    """
    # Unbuffered, so that a full disk fails the write instead of the close.
    with file.open("xb", buffering=0) as stream:
        try:
            stream.write(content)
        except OSError as error:
            file.unlink()
            raise EngineError(
                f"cannot write {file}: {error.strerror}", code="state_write_failed", path=str(file)
            ) from error
