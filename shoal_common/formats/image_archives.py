"""Checks that a `docker save` archive has the files that its manifest lists, while it is streamed.

An engine's success proves nothing: Docker 29 exports an incomplete image without its layers, and reports no
error. The manifest describes one platform, so the absence of an image's other platforms doesn't matter.
"""

import io
from collections.abc import AsyncIterator, Sequence
from posixpath import normpath
lazy import tarfile

import msgspec
from msgspec import Struct

from shoal_common.api.errors import ShoalError
from shoal_common.api.images.images import IMAGE_INCOMPLETE
from shoal_common.formats.tar_filter import TarFilter

_MANIFEST = "manifest.json"


class IncompleteArchive(ShoalError):
    code = IMAGE_INCOMPLETE


class ArchiveManifest(Struct, frozen=True, rename="pascal"):
    """The names of an image's entries in the archive."""

    config: str
    layers: tuple[str, ...]


class ArchiveIndex:
    """Collects the manifest and the entry names of an archive with one image."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._manifest_tar = bytearray()
        self._filter = TarFilter(self._add_entry)

    def _add_entry(self, name: str) -> bool:
        self._names.add(normpath(name))
        return name == _MANIFEST

    def feed(self, data: bytes) -> None:
        try:
            self._manifest_tar += self._filter.feed(data)
        except ValueError as error:
            raise IncompleteArchive("the image's archive is not a tar file") from error

    def read_manifest(self) -> ArchiveManifest:
        """Return the manifest after the last chunk. Raises IncompleteArchive if a listed entry is missing."""
        try:
            with tarfile.open(fileobj=io.BytesIO(self._manifest_tar)) as archive:
                file = archive.extractfile(_MANIFEST)
                [manifest] = msgspec.json.decode(file.read() if file else b"", type=list[ArchiveManifest])
        except (tarfile.TarError, msgspec.MsgspecError, KeyError, ValueError) as error:
            raise IncompleteArchive(f"the image's archive has no valid {_MANIFEST}") from error
        if not self._names.issuperset(map(normpath, (manifest.config, *manifest.layers))):
            raise IncompleteArchive("the image's archive lacks layers")
        return manifest


def select_omitted(layers: Sequence[str], count: int) -> frozenset[str]:
    """Return the layers that a receiver with the first `count` doesn't need. It needs any that recur."""
    return frozenset(layers[:count]) - frozenset(layers[count:])


async def check_archive(archive: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Pass the archive through. Raises IncompleteArchive in place of its last chunk."""
    index, previous = ArchiveIndex(), b""
    async for chunk in archive:
        index.feed(chunk)
        if previous:
            yield previous
        previous = chunk
    index.read_manifest()
    yield previous
