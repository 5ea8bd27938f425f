"""Client-side image push. Unlike the transfer service of containerd 1.7, it supports plain HTTP."""

import asyncio
import io
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Any, BinaryIO

from shoal_common.http.registry import Credentials, RawManifest, RegistryClient
from worker.engines.containerd.client import ObjectNotFound
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.manifests import ImageContent, detect_media_type, parse_blob_descriptors
from worker.engines.containerd.messages import Descriptor, Image, Progress
from worker.engines.containerd.registry_hosts import (
    RegistrySettings,
    resolve_image_endpoints,
    run_in_registry_thread,
    try_endpoints,
)
from worker.engines.containerd.transfer import ProgressCallback

_READ_BUFFER_SIZE = 1 << 20


class ImageUploader:
    """Pushes images from the content store to registries."""

    def __init__(self, images: ImageService, settings: RegistrySettings) -> None:
        self._images = images
        self._settings = settings

    async def push(self, image: Image, credentials: Credentials, on_progress: ProgressCallback) -> Descriptor:
        """Push an image to the registry in its name, and return the descriptor of the pushed tag.

        A multi-platform image is pushed in full only if all platforms are stored locally; otherwise only this
        node's platform is pushed. Raises EngineError with the registry's error.
        """
        content = await self._images.load_content(image)
        all_manifests = await self._list_complete_manifests(content)

        async def push_to(client: RegistryClient) -> Descriptor:
            # The last digest is the config; the one before it is the manifest.
            for manifest in all_manifests or [content.metadata_digests[-2]]:
                await self._push_manifest(client, manifest, manifest, on_progress)
            return await self._put_manifest(
                client,
                image.name.rpartition(":")[2],
                content.id if all_manifests else content.metadata_digests[-2],
            )

        endpoints = (await resolve_image_endpoints(image.name, self._settings)).without_mirrors()
        return await try_endpoints(image.name, endpoints, credentials, push_to, actions="pull,push")

    async def _list_complete_manifests(self, content: ImageContent) -> Sequence[str]:
        """Return an index's manifests if all their blobs are stored locally.

        The result is empty for an incomplete index or a single-platform image.
        """
        index = await self._images.read_json(content.id)
        digests = [str(entry["digest"]) for entry in index.get("manifests") or ()]
        try:
            for digest in digests:
                for blob in parse_blob_descriptors(await self._images.read_json(digest)):
                    # Raises ObjectNotFound if the blob is missing.
                    await self._images.get_blob_size(blob.digest)
        except ObjectNotFound:
            return []
        return digests

    async def _push_manifest(
        self, client: RegistryClient, digest: str, reference: str, on_progress: ProgressCallback
    ) -> None:
        """Upload a manifest's blobs, then the manifest."""
        blobs = {blob.digest: blob for blob in parse_blob_descriptors(await self._images.read_json(digest))}
        config = next(iter(blobs), "")
        names = {
            blob_digest: f"{'config' if blob_digest == config else 'layer'}-{blob_digest}"
            for blob_digest in blobs
        }
        # Announce every blob first, so that clients list them in order.
        for blob in blobs.values():
            on_progress(Progress(event="waiting", name=names[blob.digest], total=blob.size))
        for blob in blobs.values():
            await self._push_blob(client, blob, names[blob.digest], on_progress)
        await self._put_manifest(client, reference, digest)

    async def _push_blob(
        self, client: RegistryClient, blob: Descriptor, name: str, on_progress: ProgressCallback
    ) -> None:
        """Upload a config or layer, unless the registry already has it."""
        if await run_in_registry_thread(client.has_blob, blob.digest):
            on_progress(Progress(event="already exists", name=name, done=blob.size, total=blob.size))
            return
        loop = asyncio.get_running_loop()
        async with AsyncExitStack() as stack:

            def open_blob() -> BinaryIO:
                """Open a new reader for the blob. Called from the upload thread."""
                chunks = self._images.read_blob(blob.digest)
                # The exit stack must only be modified from the event loop.
                loop.call_soon_threadsafe(stack.push_async_callback, chunks.aclose)
                reader = BlockingChunkReader(
                    chunks,
                    loop,
                    on_progress=lambda done: on_progress(
                        Progress(event="uploading", name=name, done=done, total=blob.size)
                    ),
                )
                return io.BufferedReader(reader, _READ_BUFFER_SIZE)

            await run_in_registry_thread(client.put_blob, blob.digest, blob.size, open_blob)
        on_progress(Progress(event="complete", name=name, done=blob.size, total=blob.size))

    async def _put_manifest(self, client: RegistryClient, reference: str, digest: str) -> Descriptor:
        """Upload a manifest or an index, and return its descriptor."""
        text = b"".join([chunk async for chunk in self._images.read_blob(digest)])
        content_type = detect_media_type(await self._images.read_json(digest))
        await run_in_registry_thread(client.put_manifest, reference, RawManifest(content_type, text))
        return Descriptor(media_type=content_type, digest=digest, size=len(text))


# -- async-to-sync adapter -----------------------------------------------------------------------------------
class BlockingChunkReader(io.RawIOBase):
    """File-like adapter that lets a worker thread read an async byte stream."""

    def __init__(
        self,
        chunks: AsyncIterator[bytes],
        loop: asyncio.AbstractEventLoop,
        *,
        on_progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        """`on_progress` is called in the event loop with the total bytes read."""
        self._chunks, self._on_progress = chunks, on_progress
        self._loop = loop
        self._buffer, self._bytes_read = memoryview(b""), 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        """Read into the buffer. Errors from the stream propagate."""
        if not self._buffer:
            self._buffer = memoryview(
                asyncio.run_coroutine_threadsafe(self._next_chunk(), self._loop).result()
            )
        size = min(len(buffer), len(self._buffer))
        buffer[:size], self._buffer = self._buffer[:size], self._buffer[size:]
        return size

    async def _next_chunk(self) -> bytes:
        """Return the next non-empty chunk, or empty bytes at EOF."""
        async for chunk in self._chunks:
            if chunk:
                self._bytes_read += len(chunk)
                self._on_progress(self._bytes_read)
                return chunk
        return b""
