"""In-memory fake of the image store.

An archive consists of a JSON header line, filler bytes for each layer, and a tar trailer.

Passes the conformance tests in testkit/image_conformance.py: an archive that omits layers the store lacks is
rejected or results in an incomplete image.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Sequence

import msgspec
from msgspec.structs import replace

from worker.engines.docker.image_store import count_common_layers
from worker.interfaces import EngineError, LocalImage

_TAR_TRAILER = bytes(1024)


class MemoryImageStore:
    """Fake image store. `images` is keyed by ID, and `names` maps names to IDs.

    Each layer takes `layer_size` bytes in an archive.
    """

    def __init__(
        self, *images: LocalImage, names: dict[str, str] | None = None, layer_size: int = 1000
    ) -> None:
        self.images = {image.id: image for image in images}
        self.names = names or {}
        self.layer_size = layer_size
        self.taken: list[int] = []
        """Size of each archive passed to `load`."""
        self.wants_all = False
        """If True, loading a partial archive results in an incomplete image, as in containerd's store."""

    async def find(self, reference: str) -> LocalImage | None:
        """Look up an image by digest, name or ID. Returns None for an incomplete image (no layers)."""
        name, _, digest = reference.partition("@")
        image = self.images.get(digest or self.names.get(name, name))
        return image if image is not None and image.layers else None

    async def count_shared_layers(self, layers: Sequence[str]) -> int:
        """Return the largest number of these layers shared with a stored image."""
        return max((count_common_layers(layers, image.layers) for image in self.images.values()), default=0)

    async def save(self, image: LocalImage, *, skip_layers: int) -> AsyncGenerator[bytes, None]:
        if image.id not in self.images:
            raise EngineError(f"No such image: {image.id}")
        yield msgspec.json.encode((image, skip_layers)) + b"\n"
        for _ in image.layers[skip_layers:]:
            yield b"x" * self.layer_size
        yield _TAR_TRAILER

    async def load(self, archive: AsyncIterator[bytes]) -> str:
        """Load an archive. Raises EngineError if it is truncated or omits a layer that the store lacks."""
        content = b"".join([chunk async for chunk in archive])
        self.taken.append(len(content))
        line, _, rest = content.partition(b"\n")
        image, without = msgspec.json.decode(line, type=tuple[LocalImage, int])
        if len(rest) != self.layer_size * (len(image.layers) - without) + len(_TAR_TRAILER):
            raise EngineError("unexpected EOF")
        if without > await self.count_shared_layers(image.layers):
            raise EngineError("a layer is not found")
        self.images[image.id] = replace(image, layers=()) if without and self.wants_all else image
        return image.id

    async def tag(self, image: LocalImage, name: str) -> None:
        self.names[name] = image.id
