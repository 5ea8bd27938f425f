"""Keeps the package of an upgrade, and transfers packages between nodes.

Nodes download from the managers, so a node behind NAT needs no inbound connection.
"""

import asyncio
import hashlib
import re
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from node_agent.state.copies import UPGRADE_DIR
from node_agent.state.durable import write_file
from shoal_common.aio.clock import Clock
from shoal_common.api.contracts import Caller, PackageChunk, PackageRequest
from shoal_common.api.errors import Internal, NotFound, ShoalError, Unavailable
from shoal_common.api.operations.upgrades import MAX_PACKAGE_SIZE

CHUNK_SIZE = 256 * 1024
CHUNK_ATTEMPTS = 3
RETRY_DELAY = 1.0

ReadChunk = Callable[[str, PackageRequest], Awaitable[PackageChunk]]
"""Calls `Packages.read` on the manager at an address."""


class UpgradeStorage:
    """Implements `contracts.Packages`."""

    def __init__(self, data_root: Path, clock: Clock) -> None:
        self.directory = data_root / UPGRADE_DIR
        self._clock = clock

    def get_package_path(self, sha256: str) -> Path:
        if not re.fullmatch(r"[0-9a-f]{64}", sha256):
            raise NotFound("no such package", kind="package", name="")
        return self.directory / f"{sha256}.tar"

    async def save_package(self, sha256: str, content: bytes) -> None:
        """Save a verified package, and remove any other."""
        path = self.get_package_path(sha256)

        def save() -> None:
            self.directory.mkdir(mode=0o700, exist_ok=True)
            for other in set(self.directory.glob("*.tar")) - {path}:
                other.unlink(missing_ok=True)
            write_file(path, content)

        try:
            await asyncio.to_thread(save)
        except OSError as error:
            raise Internal(f"cannot save the package: {error}", code="upgrade_storage_failed") from error

    async def read(self, caller: Caller, request: PackageRequest) -> PackageChunk:  # noqa: ARG002
        path = self.get_package_path(request.sha256)

        def read() -> bytes:
            with path.open("rb") as file:
                file.seek(min(max(request.offset, 0), MAX_PACKAGE_SIZE))
                return file.read(CHUNK_SIZE)

        try:
            return PackageChunk(await asyncio.to_thread(read))
        except OSError:
            raise NotFound("it does not have the package", kind="package", name=request.sha256) from None

    async def download(self, sha256: str, addresses: Sequence[str], read_chunk: ReadChunk) -> None:
        """Save the first copy that matches the checksum. Raises ShoalError."""
        errors = []
        for address in addresses:
            content = bytearray()
            try:
                while len(content) <= MAX_PACKAGE_SIZE:
                    request = PackageRequest(sha256=sha256, offset=len(content))
                    chunk = await self._read_with_retries(read_chunk, address, request)
                    if not chunk.content:
                        break
                    content += chunk.content
            except ShoalError as error:
                errors.append(f"{address}: {error}")
                continue
            if hashlib.sha256(content).hexdigest() == sha256:
                await self.save_package(sha256, bytes(content))
                return
            errors.append(f"{address}: its copy does not match the SHA-256 checksum")
        raise Unavailable(
            f"cannot download the package from a manager: {'; '.join(errors)}", code="package_unavailable"
        )

    async def _read_with_retries(
        self, read_chunk: ReadChunk, address: str, request: PackageRequest
    ) -> PackageChunk:
        """Retry, because one slow response from a busy manager must not halt the upgrade."""
        for _ in range(CHUNK_ATTEMPTS - 1):
            try:
                return await read_chunk(address, request)
            except Unavailable:
                await self._clock.sleep(RETRY_DELAY)
        return await read_chunk(address, request)
