"""Image sources for containerd: a dockerd on the same host, registries and mirrors."""

import asyncio
import json
import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from shoal_common.http.registry import Credentials, list_image_platforms
from shoal_common.text.registries import HUB, HUB_NAMES
from worker.engines.containerd.downloads import ImageDownloader, document_to_descriptor
from worker.engines.containerd.image_store import ContainerdImageStore
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.messages import Descriptor, Progress
from worker.engines.containerd.references import (
    extract_digest,
    familiar_name,
    is_possible_image_id,
    normalize_reference,
)
from worker.engines.containerd.registry_hosts import (
    RegistrySettings,
    decode_registry_auth,
    resolve_image_endpoints,
    resolve_registry_endpoints,
    run_in_registry_thread,
    try_endpoints,
)
from worker.engines.containerd.transfer import ProgressCallback, TransferService
from worker.engines.containerd.uploads import ImageUploader
from worker.engines.image_pulls import ImagePresence
from worker.interfaces import EngineError, ImageStore, NoSuchImage

_RESOLVING_PREFIX = "Resolving"
"""Prefix of containerd's progress events before the registry has responded."""
_log = logging.getLogger(__name__)


class RemoteImage(NamedTuple):
    """Descriptor and platforms of an image in a registry."""

    target: Descriptor
    platforms: Sequence[Mapping[str, str]]


class RegistryService:
    """Implements `worker.engines.image_pulls.ImageSource`."""

    def __init__(
        self,
        images: ImageService,
        store: ContainerdImageStore,
        transfers: TransferService,
        downloader: ImageDownloader,
        settings: RegistrySettings,
    ) -> None:
        self._images = images
        self._store = store
        self._transfers = transfers
        self._downloader = downloader
        self._settings = settings
        self._uploader = ImageUploader(images, settings)
        self.docker: ImageStore | None = None
        """Image store of the host's dockerd, if any, used as an additional source."""

    async def check_presence(self, image: str) -> ImagePresence:
        """Check whether an image is available locally, first copying it from the host's dockerd if there is
        one.
        """
        if self.docker is not None:
            await self._copy_from_docker(self.docker, image)
        local_image = await self._images.find(image)
        if local_image is None:
            return ImagePresence.ABSENT
        try:
            await self._images.load_content(local_image)
        except NoSuchImage:  # wrong platform or missing content
            return ImagePresence.ABSENT
        is_name_match = local_image.name == normalize_reference(image)
        return (
            ImagePresence.PINNED
            if extract_digest(image) or (is_possible_image_id(image) and not is_name_match)
            else ImagePresence.PRESENT
        )

    async def _copy_from_docker(self, docker: ImageStore, image: str) -> None:
        """Copy an image from dockerd, unless the local image is identical or at least as recent."""
        try:
            docker_image, local_image = await docker.find(image), await self._store.find(image)
            if docker_image is None or (
                local_image is not None
                and (
                    local_image.layers == docker_image.layers or local_image.built_at >= docker_image.built_at
                )
            ):
                return
            loaded = await self._store.find(await self._store.load(docker.save(docker_image, skip_layers=0)))
            if loaded is not None and not extract_digest(image) and not is_possible_image_id(image):
                await self._store.tag(loaded, image)
        except EngineError as error:  # a registry pull may still succeed
            _log.warning("cannot copy image %s from dockerd: %s", image, error)

    async def pull(self, image: str, *, registry_auth: str, response_timeout: float | None) -> None:
        """Pull an image. The timeout applies only until the registry responds."""
        async with asyncio.timeout(response_timeout) as deadline:

            def on_progress(progress: Progress) -> None:
                if has_registry_responded(progress):
                    deadline.reschedule(None)

            await self.fetch(image, registry_auth=registry_auth, on_progress=on_progress)

    async def fetch(self, image: str, *, registry_auth: str, on_progress: ProgressCallback) -> None:
        """Pull an image from its registry, even if it is present locally. Raises EngineError."""
        name, credentials = normalize_reference(image), decode_registry_auth(registry_auth)
        endpoints = await resolve_image_endpoints(name, self._settings)
        if endpoints.supports_transfer_service and not credentials.registry_token:
            await self._transfers.pull(name, credentials, on_progress)
        else:
            await self._downloader.pull(name, endpoints, credentials, on_progress)

    # -- API operations --------------------------------------------------------------------------------------
    async def push(self, image: str, *, registry_auth: str, on_progress: ProgressCallback) -> Descriptor:
        """Push an image and return the descriptor of the pushed tag. Raises EngineError."""
        local_image = await self._images.find(image)
        if local_image is None:
            raise NoSuchImage(f"tag does not exist: {familiar_name(image)}")
        return await self._uploader.push(local_image, decode_registry_auth(registry_auth), on_progress)

    async def resolve(self, image: str, *, registry_auth: str) -> RemoteImage:
        """Fetch an image's descriptor and platforms without pulling it. Raises EngineError."""
        name = normalize_reference(image)
        document, config = await self._downloader.resolve(
            name, await resolve_image_endpoints(name, self._settings), decode_registry_auth(registry_auth)
        )
        return RemoteImage(
            document_to_descriptor(document), list_image_platforms(json.loads(document.content), config)
        )

    async def check_credentials(self, server: str, credentials: Credentials) -> None:
        """Raise EngineError if the registry rejects the credentials.

        `server` is the `docker login` address, or empty for Docker Hub.
        """
        host = server.rpartition("://")[2].partition("/")[0]
        # Without a server argument, `docker login` sends Docker Hub's legacy address.
        registry = HUB if host in ("", *HUB_NAMES) else host
        endpoints = (
            await run_in_registry_thread(resolve_registry_endpoints, registry, self._settings)
        ).without_mirrors()
        await try_endpoints("", endpoints, credentials, lambda client: run_in_registry_thread(client.ping))


def has_registry_responded(progress: Progress) -> bool:
    return not progress.event.startswith(_RESOLVING_PREFIX)
