"""In-memory fake of the image store.

An archive is a tar file with the image's fields as its config, filler bytes for each layer, and a manifest.
As on Docker 29, that of an incomplete image has only the manifest.

Passes the conformance tests in testkit/engines/image_conformance.py: an archive that omits layers the store lacks is
rejected or results in an incomplete image.
"""

import io
import tarfile
from collections.abc import AsyncGenerator, AsyncIterator, Sequence

import msgspec
from msgspec.structs import replace

from worker.engines.docker.image_store import count_common_layers
from worker.interfaces import EngineError, LocalImage

_TAR_TRAILER = bytes(1024)
_CONFIG = "config.json"


def _pack_entry(name: str, content: bytes) -> bytes:
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    return entry.tobuf() + content + bytes(-len(content) % tarfile.BLOCKSIZE)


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

    async def find(self, reference: str, *, allow_incomplete: bool = False) -> LocalImage | None:
        """Look up an image by digest, name or ID."""
        name, _, digest = reference.partition("@")
        image = self.images.get(digest or self.names.get(name, name))
        return image if image is not None and (image.is_complete or allow_incomplete) else None

    async def count_shared_layers(self, layers: Sequence[str]) -> int:
        """Return the largest number of these layers shared with a stored image."""
        return max((count_common_layers(layers, image.layers) for image in self.images.values()), default=0)

    async def save(self, image: LocalImage, *, skip_layers: int) -> AsyncGenerator[bytes]:
        if image.id not in self.images:
            raise EngineError(f"No such image: {image.id}")
        names = [f"{index}/layer.tar" for index in range(len(image.layers))]
        if self.images[image.id].is_complete:
            yield _pack_entry(_CONFIG, msgspec.json.encode(image))
            for name in names[skip_layers:]:
                yield _pack_entry(name, b"x" * self.layer_size)
        manifest = msgspec.json.encode([{"Config": _CONFIG, "Layers": names}])
        yield _pack_entry("manifest.json", manifest) + _TAR_TRAILER

    async def load(self, archive: AsyncIterator[bytes]) -> str:
        """Load an archive. Raises EngineError if it is truncated or omits a layer that the store lacks."""
        content = b"".join([chunk async for chunk in archive])
        self.taken.append(len(content))
        if not content.endswith(_TAR_TRAILER):
            raise EngineError("unexpected EOF")
        with tarfile.open(fileobj=io.BytesIO(content)) as tar:
            names = tar.getnames()
            if _CONFIG not in names or (config := tar.extractfile(_CONFIG)) is None:
                raise EngineError("the config is not found")
            image = msgspec.json.decode(config.read(), type=LocalImage)
        without = len(image.layers) - sum(name.endswith("/layer.tar") for name in names)
        if without > await self.count_shared_layers(image.layers):
            raise EngineError("a layer is not found")
        self.images[image.id] = replace(image, is_complete=False) if without and self.wants_all else image
        return image.id

    async def tag(self, image: LocalImage, name: str) -> None:
        self.names[name] = image.id
