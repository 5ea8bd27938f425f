"""Image operations behind the Docker API: list, tag, remove, load, save and import."""

import json
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager

import msgspec

from shoal_common.text.images import add_default_tag
from worker.engines.containerd.client import ContainerdClient, ObjectNotFound
from worker.engines.containerd.image_store import ArchivedImage, write_archive
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.manifests import HOST_PLATFORM, ImageContent, compute_chain_id
from worker.engines.containerd.messages import Descriptor, Image, Timestamp
from worker.engines.containerd.references import DANGLING_NAME, is_dangling_name, normalize_reference
from worker.engines.containerd.transfer import TransferService
from worker.interfaces import EngineError, NoSuchImage

_GC_REF_LABEL = "containerd.io/gc.ref"
"""Label prefix that protects referenced content from garbage collection."""
_OCI_MEDIA_PREFIX = "application/vnd.oci.image"
_SUPPORTED_COMPRESSION = {b"\x1f\x8b": "+gzip", b"\x28\xb5\x2f\xfd": "+zstd"}
"""Media type suffixes of the formats that containerd can unpack, keyed by magic bytes."""
_UNSUPPORTED_COMPRESSION = {b"BZh": "bzip2", b"\xfd7zXZ": "xz"}
"""Formats that are detected only to name them in the error message."""


class ImageDetails(msgspec.Struct, frozen=True, kw_only=True):
    """An image with all its names, merged from containerd's per-name records."""

    id: str
    names: tuple[str, ...] = ()
    """Fully qualified names."""
    target: Descriptor = Descriptor()
    content: ImageContent | None = None
    """None if the content is missing or has no manifest for this platform."""
    unpacked_size: int = 0
    """Size of the unpacked snapshots in bytes, excluding the compressed layers."""
    last_tagged_at: int = 0
    """Unix time in nanoseconds."""


class ImageCommands:
    """Docker-style image operations on top of containerd."""

    def __init__(
        self,
        containerd: ContainerdClient,
        images: ImageService,
        transfers: TransferService,
        *,
        generate_name: Callable[[], str],
        snapshotter: str,
    ) -> None:
        self._containerd = containerd
        self._images = images
        self._transfers = transfers
        self._generate_name = generate_name
        self._snapshot_label = f"{_GC_REF_LABEL}.snapshot.{snapshotter}"
        self._active_guards = 0

    # -- queries ---------------------------------------------------------------------------------------------
    async def list_all(self) -> Sequence[ImageDetails]:
        return [
            await self._build_details(image_id, records)
            for image_id, records in (await self._list_records_by_id()).items()
        ]

    async def find(self, reference: str) -> ImageDetails:
        """Look up an image by name or ID. Raises NoSuchImage."""
        image = await self._images.find(reference)
        if image is None or image.target is None:
            # Like Docker, include the implied tag in the message.
            raise NoSuchImage(f"No such image: {add_default_tag(reference)}")
        return await self._build_details(
            image.target.digest, (await self._list_records_by_id())[image.target.digest]
        )

    async def _list_records_by_id(self) -> Mapping[str, Sequence[Image]]:
        """Return containerd's image records, one per name, grouped by target digest."""
        records = defaultdict[str, list[Image]](list)
        for image in await self._images.list():
            if image.target is not None:
                records[image.target.digest].append(image)
        return records

    async def _build_details(self, image_id: str, records: Sequence[Image]) -> ImageDetails:
        try:
            content = await self._images.load_content(records[0])
        except NoSuchImage:
            content = None
        return ImageDetails(
            id=image_id,
            names=tuple(sorted(image.name for image in records if not is_dangling_name(image.name))),
            target=records[0].target or Descriptor(),
            content=content,
            unpacked_size=0 if content is None else sum(await self.get_layer_sizes(content)),
            last_tagged_at=max(_to_nanoseconds(image.updated_at) for image in records),
        )

    async def get_layer_sizes(self, content: ImageContent) -> Sequence[int]:
        """Return each layer's unpacked size, base layer first. Layers that are not unpacked count as 0."""
        return [
            await self._get_layer_size(compute_chain_id(content.diff_ids[:number]))
            for number in range(1, len(content.diff_ids) + 1)
        ]

    async def _get_layer_size(self, chain_id: str) -> int:
        """Return a layer's unpacked size, or 0 if it is not unpacked."""
        try:
            return await self._images.get_disk_usage(chain_id)
        except ObjectNotFound:
            return 0

    async def read_config(self, image: ImageDetails) -> Mapping[str, object]:
        """Return the full image config, or an empty mapping if the content is missing."""
        return {} if image.content is None else await self._images.read_json(image.content.config_digest)

    # -- tags ------------------------------------------------------------------------------------------------
    async def tag(self, image: ImageDetails, name: str) -> None:
        """Tag an image. The image that previously had the tag is retained, because services may be pinned to
        it.
        """
        async with self.retain_untagged(name):
            await self._images.tag(Image(target=image.target), name)

    async def untag(self, image: ImageDetails, *names: str, keep_image: bool = False) -> bool:
        """Remove names from an image, and delete it with the last name unless `keep_image` is set.

        Returns True if the image was deleted.
        """
        is_last = set(image.names) <= set(names)
        if is_last and keep_image:
            await self._images.tag(Image(target=image.target), f"{DANGLING_NAME}@{image.id}")
        is_deleted = is_last and not keep_image
        for name in names:
            # As in Docker, the space is free when the deletion returns.
            await self._images.remove(name, sync=is_deleted and name == names[-1])
        if is_deleted:
            await self._images.remove(f"{DANGLING_NAME}@{image.id}")
        return is_deleted

    @asynccontextmanager
    async def retain_untagged(self, *names: str) -> AsyncIterator[None]:
        """Retain images that lose their last tag during the block as dangling images.

        `names` lists the tags that may move. If it is empty, all images are protected.
        """
        full_names = {normalize_reference(name) for name in names}
        self._active_guards += 1
        try:
            for image_id, records in (await self._list_records_by_id()).items():
                if not full_names or full_names & {image.name for image in records}:
                    await self._images.tag(records[0], f"{DANGLING_NAME}@{image_id}")
            yield
        finally:
            self._active_guards -= 1
            # Concurrent blocks may still need the dangling names.
            if not self._active_guards:
                await self._remove_redundant_dangling_names()

    async def _remove_redundant_dangling_names(self) -> None:
        """Remove the internal dangling name from images that have a real tag."""
        for records in (await self._list_records_by_id()).values():
            dangling_names = [image.name for image in records if is_dangling_name(image.name)]
            if len(dangling_names) < len(records):
                for name in dangling_names:
                    await self._images.remove(name, sync=False)

    # -- archives --------------------------------------------------------------------------------------------
    async def load(self, archive: AsyncIterator[bytes]) -> Sequence[str]:
        """Load a `docker save` archive, and return its tags and the IDs of its untagged images.

        Errors raised by `archive` propagate.
        """
        # containerd discards unnamed images, so give each one a temporary name.
        prefix = f"{DANGLING_NAME}-{self._generate_name()}"
        # The archive may move tags away from existing images.
        async with self.retain_untagged():
            before = {image.name: image for image in await self._images.list()}
            await self._transfers.load(archive, prefix=prefix)
            loaded = [image for image in await self._images.list() if before.get(image.name) != image]
            names = {image.name: _get_digest(image) for image in loaded if not is_dangling_name(image.name)}
            temporary = [image for image in loaded if image.name.startswith(prefix)]
            for image in temporary:
                await self._images.tag(image, f"{DANGLING_NAME}@{_get_digest(image)}")
                await self._images.remove(image.name, sync=False)
        if not temporary:
            raise EngineError("the archive contains no image for this node's platform")
        return [*names, *({_get_digest(image) for image in temporary} - set(names.values()))]

    def save(self, images: Sequence[tuple[ImageDetails, Sequence[str]]]) -> AsyncGenerator[bytes]:
        """Stream an archive of the images under the given names."""
        saved = [
            ArchivedImage(image.target, image.content, tuple(names))
            for image, names in images
            if image.content is not None
        ]
        return write_archive(self._images, saved)

    async def import_rootfs(
        self, archive: AsyncIterator[bytes], base_config: Mapping[str, object]
    ) -> ImageDetails:
        """Create a single-layer image from a tar archive.

        `base_config` is the image config without the platform and rootfs fields. Raises EngineError.
        """
        async with self._containerd.lease(self._generate_name()) as containerd:
            compression, chunks = await _detect_compression(archive)
            layer = msgspec.structs.replace(
                await containerd.add_content(self._generate_name(), chunks),
                media_type=f"{_OCI_MEDIA_PREFIX}.layer.v1.tar{compression}",
            )
            diff_id = await self._images.unpack_base_layer(containerd, layer)
            config = {
                **base_config,
                "architecture": HOST_PLATFORM.architecture,
                "os": HOST_PLATFORM.os,
                "rootfs": {"type": "layers", "diff_ids": [diff_id]},
            }
            if HOST_PLATFORM.variant:
                config["variant"] = HOST_PLATFORM.variant
            config_blob = await self._write_json_blob(
                containerd, config, f"{_OCI_MEDIA_PREFIX}.config.v1+json", {self._snapshot_label: diff_id}
            )
            manifest = {
                "schemaVersion": 2,
                "mediaType": f"{_OCI_MEDIA_PREFIX}.manifest.v1+json",
                "config": _descriptor_to_json(config_blob),
                "layers": [_descriptor_to_json(layer)],
            }
            # The garbage collector follows these labels to the manifest's blobs.
            refs = {
                f"{_GC_REF_LABEL}.content.config": config_blob.digest,
                f"{_GC_REF_LABEL}.content.l.0": layer.digest,
            }
            target = await self._write_json_blob(
                containerd, manifest, f"{_OCI_MEDIA_PREFIX}.manifest.v1+json", refs
            )
            await self._images.tag(Image(target=target), f"{DANGLING_NAME}@{target.digest}")
        return await self.find(target.digest)

    async def _write_json_blob(
        self,
        containerd: ContainerdClient,
        document: Mapping[str, object],
        media_type: str,
        labels: Mapping[str, str],
    ) -> Descriptor:
        """Store a JSON document. `labels` protect the blobs it references from garbage collection."""
        text = json.dumps(document).encode()

        async def read() -> AsyncIterator[bytes]:
            yield text

        written = await containerd.add_content(self._generate_name(), read(), labels=labels)
        return msgspec.structs.replace(written, media_type=media_type)


def _get_digest(image: Image) -> str:
    return "" if image.target is None else image.target.digest


def _to_nanoseconds(timestamp: Timestamp | None) -> int:
    """Convert a timestamp to Unix nanoseconds, or 0 for None."""
    return 0 if timestamp is None else timestamp.seconds * 1_000_000_000 + timestamp.nanos


def _descriptor_to_json(content: Descriptor) -> Mapping[str, object]:
    return {"mediaType": content.media_type, "digest": content.digest, "size": content.size}


async def _detect_compression(archive: AsyncIterator[bytes]) -> tuple[str, AsyncIterator[bytes]]:
    """Return the media type suffix for the archive's compression, and an iterator over the whole archive.

    Raises EngineError if containerd cannot unpack the format.
    """
    head = b""
    async for chunk in archive:
        head += chunk
        # Enough for the magic bytes of any format.
        if len(head) >= 512:
            break

    async def read() -> AsyncIterator[bytes]:
        yield head
        async for chunk in archive:
            yield chunk

    if unsupported := next(
        (name for magic, name in _UNSUPPORTED_COMPRESSION.items() if head.startswith(magic)), ""
    ):
        raise EngineError(
            f"unsupported archive compression: {unsupported}. Use gzip or zstd, or decompress the archive "
            "first"
        )
    return next(
        (suffix for magic, suffix in _SUPPORTED_COMPRESSION.items() if head.startswith(magic)), ""
    ), read()
