"""Client-side image pull into containerd's content store.

Handles plain HTTP registries and mirrors, which the transfer service of containerd 1.7 does not support.
"""

import asyncio
import json
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import aclosing
from weakref import WeakValueDictionary

from shoal_common.aio.supervise import wait_all
from shoal_common.http.registry import (
    Credentials,
    RawManifest,
    RegistryClient,
    RegistryError,
    parse_json_object,
)
from worker.engines.containerd.client import ContainerdClient, ObjectExists
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.manifests import detect_media_type, parse_blob_descriptors, select_manifest
from worker.engines.containerd.messages import (
    UPDATE_CONTENT,
    ContentInfo,
    Descriptor,
    FieldMask,
    Image,
    Progress,
    UpdateContentRequest,
)
from worker.engines.containerd.references import extract_digest
from worker.engines.containerd.registry_hosts import RegistryEndpoints, run_in_registry_thread, try_endpoints
from worker.engines.containerd.transfer import ProgressCallback
from worker.interfaces import EngineError

_GC_CONTENT_LABEL = "containerd.io/gc.ref.content"
"""Label prefix that protects referenced blobs from garbage collection."""


class ImageDownloader:
    """Pulls images from a list of registry endpoints."""

    def __init__(
        self,
        containerd: ContainerdClient,
        images: ImageService,
        *,
        generate_name: Callable[[], str],
        max_concurrent: int = 3,
    ) -> None:
        """`max_concurrent` limits parallel layer downloads."""
        self._download_slots = asyncio.Semaphore(max_concurrent)
        self._containerd = containerd
        self._images = images
        self._generate_name = generate_name
        self._blob_locks = WeakValueDictionary[str, asyncio.Lock]()
        """Keyed by digest, so that concurrent pulls download a shared layer only once."""

    async def pull(
        self, name: str, endpoints: RegistryEndpoints, credentials: Credentials, on_progress: ProgressCallback
    ) -> None:
        """Pull an image, reporting progress in containerd's format.

        Raises EngineError with the errors from all endpoints.
        """

        async def pull_from(client: RegistryClient) -> None:
            document = await self._resolve_manifest(name, client)
            on_progress(Progress(event="fetching image content", name=name))
            # The image is usually present already, so avoid the writes.
            if not await self._is_up_to_date(name, document, on_progress):
                await self._download_image(name, client, document, on_progress)

        await try_endpoints(name, endpoints, credentials, pull_from)

    async def _is_up_to_date(self, name: str, document: RawManifest, on_progress: ProgressCallback) -> bool:
        """Return True if the local image with this name matches the manifest and is ready to run."""
        local_image = await self._images.find(name)
        if local_image is None or local_image.target is None or local_image.target.digest != document.digest:
            return False
        try:
            content = await self._images.load_content(local_image)
            await self._images.unpack(content)
        except EngineError:  # incomplete content
            return False
        for layer in content.layers:
            _make_blob_reporter(on_progress, "layer", layer)("already exists", layer.size)
        return True

    async def resolve(
        self, name: str, endpoints: RegistryEndpoints, credentials: Credentials
    ) -> tuple[RawManifest, Mapping[str, object]]:
        """Fetch the manifest or index for a name, along with the config of a single-platform image.

        Raises EngineError.
        """

        async def resolve_at(client: RegistryClient) -> tuple[RawManifest, Mapping[str, object]]:
            document = await self._resolve_manifest(name, client)
            content = json.loads(document.content)
            # An index already lists its platforms.
            if "manifests" in content:
                return document, {}
            config = parse_json_object(
                await run_in_registry_thread(client.fetch_config, parse_blob_descriptors(content)[0].digest)
            )
            if config is None:
                raise RegistryError("the image config is not valid JSON")
            return document, config

        return await try_endpoints(name, endpoints, credentials, resolve_at)

    async def _resolve_manifest(self, name: str, client: RegistryClient) -> RawManifest:
        """Resolve a name with HEAD, and fetch the manifest only if it is not stored locally.

        Docker Hub counts each manifest GET as a pull.
        """
        reference = extract_digest(name) or name.rpartition(":")[2]
        digest = await run_in_registry_thread(client.resolve_tag, reference)
        # Never let the registry override a pinned digest.
        if extract_digest(name) not in ("", digest or reference):
            raise RegistryError(f"digest mismatch: the registry returned {digest} for {name}")
        return await self._fetch_manifest(client, digest or reference)

    async def _fetch_manifest(self, client: RegistryClient, reference: str) -> RawManifest:
        """Fetch a manifest or index, preferring the local content store."""
        if extract_digest(reference):
            try:
                text = b"".join([chunk async for chunk in self._images.read_blob(reference)])
                return RawManifest(detect_media_type(json.loads(text)), text)
            except EngineError:
                pass  # fall back to the registry
        return await run_in_registry_thread(client.fetch_manifest, reference)

    async def _download_image(
        self, name: str, client: RegistryClient, document: RawManifest, on_progress: ProgressCallback
    ) -> None:
        """Download, tag and unpack an image. A lease protects the blobs until the tag references them."""
        target = document_to_descriptor(document)
        async with self._containerd.lease(self._generate_name()) as containerd:
            content = json.loads(document.content)
            if "manifests" in content:
                if not (manifest_digest := select_manifest(content)):
                    raise EngineError(
                        "no matching manifest for this node's platform in the manifest list entries"
                    )
                await self._download_layers(
                    containerd, client, await self._fetch_manifest(client, manifest_digest), on_progress
                )
                # Reference only the manifest that was downloaded for this platform.
                await self._write_blob(
                    containerd,
                    target,
                    [document.content],
                    labels={f"{_GC_CONTENT_LABEL}.m.0": manifest_digest},
                )
            else:
                await self._download_layers(containerd, client, document, on_progress)
            await self._images.tag(Image(name=name, target=target), name)
            image = await self._images.find(name)
            if image is not None:
                await self._images.unpack(await self._images.load_content(image))

    async def _download_layers(
        self,
        containerd: ContainerdClient,
        client: RegistryClient,
        document: RawManifest,
        on_progress: ProgressCallback,
    ) -> None:
        """Download a manifest's config and layers, then store the manifest that references them."""
        blobs = parse_blob_descriptors(json.loads(document.content))
        # An image may list the same layer twice.
        unique_blobs = {blob.digest: blob for blob in blobs}.values()
        await wait_all(
            self._download_blob(
                containerd,
                client,
                blob,
                _make_blob_reporter(on_progress, "config" if blob is blobs[0] else "layer", blob),
            )
            for blob in unique_blobs
        )
        # The garbage collector follows these labels to find referenced blobs.
        labels = {
            f"{_GC_CONTENT_LABEL}.{'config' if number == 0 else f'l.{number - 1}'}": blob.digest
            for number, blob in enumerate(blobs)
        }
        await self._write_blob(
            containerd, document_to_descriptor(document), [document.content], labels=labels
        )

    async def _download_blob(
        self,
        containerd: ContainerdClient,
        client: RegistryClient,
        blob: Descriptor,
        report: BlobProgressCallback,
    ) -> None:
        """Download a blob unless it is already stored."""
        report("waiting", 0)
        is_new = await self._write_blob(
            containerd, blob, client.stream_blob(blob.digest, blob.size), report=report
        )
        report("complete" if is_new else "already exists", blob.size)

    async def _write_blob(
        self,
        containerd: ContainerdClient,
        blob: Descriptor,
        chunks: Iterable[bytes],
        *,
        labels: Mapping[str, str] = {},
        report: BlobProgressCallback | None = None,
    ) -> bool:
        """Store a blob, or return False if it already exists. containerd verifies the digest."""

        async def read() -> AsyncGenerator[bytes]:
            source, done = iter(chunks), 0
            # As in dockerd, the concurrency limit applies across all images.
            async with self._download_slots:
                while chunk := await run_in_registry_thread(next, source, b""):
                    done += len(chunk)
                    if report is not None:
                        report("downloading", done)
                    yield chunk

        async with self._blob_locks.setdefault(blob.digest, asyncio.Lock()), aclosing(read()) as source:
            try:
                await containerd.write_content(blob, source, labels=labels)
            except ObjectExists:
                if labels:  # the earlier writer may not have set these
                    mask = FieldMask(paths=tuple(f"labels.{name}" for name in labels))
                    await containerd.call(
                        UPDATE_CONTENT,
                        UpdateContentRequest(
                            info=ContentInfo(digest=blob.digest, labels=labels), update_mask=mask
                        ),
                    )
                return False
        return True


# -- descriptors and progress --------------------------------------------------------------------------------
def document_to_descriptor(document: RawManifest) -> Descriptor:
    return Descriptor(media_type=document.media_type, digest=document.digest, size=len(document.content))


BlobProgressCallback = Callable[[str, int], None]
"""Receives a blob's progress event and the number of bytes downloaded."""


def _make_blob_reporter(on_progress: ProgressCallback, kind: str, blob: Descriptor) -> BlobProgressCallback:
    return lambda event, done: on_progress(
        Progress(event=event, name=f"{kind}-{blob.digest}", done=done, total=blob.size)
    )
