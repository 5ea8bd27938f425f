"""Image pull and import through containerd's transfer service, which deduplicates and unpacks layers."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager

from shoal_common.aio.supervise import wait_first
from shoal_common.http.registry import Credentials
from shoal_common.text.registries import HUB, HUB_HOST
from worker.engines.containerd.client import ContainerdClient, TransferStream
from worker.engines.containerd.codec import Message, encode
from worker.engines.containerd.manifests import HOST_PLATFORM
from worker.engines.containerd.messages import (
    TRANSFER,
    Any,
    AuthRequest,
    AuthResponse,
    Data,
    ExtraReference,
    ImageStoreDestination,
    ImportStream,
    OCIRegistry,
    Progress,
    RegistryResolver,
    TransferOptions,
    TransferRequest,
    UnpackConfiguration,
    WindowUpdate,
)
from worker.engines.containerd.references import extract_registry

_TYPE_URL_PREFIX = "containerd.types.transfer."
_MAX_CHUNK_SIZE = 32 << 10
"""In bytes. containerd rejects larger messages."""
_AUTH_CREDENTIALS, _AUTH_REFRESH = 1, 2
"""Values of containerd's AuthType enum."""
ProgressCallback = Callable[[Progress], None]


# -- transfers -----------------------------------------------------------------------------------------------
class TransferService:
    """Client for containerd's transfer service."""

    def __init__(
        self, containerd: ContainerdClient, *, generate_name: Callable[[], str], snapshotter: str
    ) -> None:
        self._containerd = containerd
        self._generate_name = generate_name
        self._unpacks = (UnpackConfiguration(platform=HOST_PLATFORM, snapshotter=snapshotter),)

    async def pull(self, name: str, credentials: Credentials, on_progress: ProgressCallback) -> None:
        """Pull an image by its fully qualified name. Raises ContainerdError with the registry's error."""
        async with self._open_leased_stream() as (containerd, auth_stream):
            source = OCIRegistry(reference=name, resolver=RegistryResolver(auth_stream=auth_stream.name))
            store = ImageStoreDestination(name=name, platforms=(HOST_PLATFORM,), unpacks=self._unpacks)
            # containerd requests credentials by API host, which differs from the domain for Docker Hub.
            hosts = (HUB, HUB_HOST) if extract_registry(name) == HUB else (extract_registry(name),)
            await self._transfer(
                containerd,
                _pack_any("OCIRegistry", source),
                _pack_any("ImageStore", store),
                on_progress,
                lambda: _serve_auth_requests(auth_stream, credentials, hosts),
            )

    async def load(self, archive: AsyncIterator[bytes], *, prefix: str) -> None:
        """Import a `docker save` archive, additionally naming each image PREFIX@DIGEST.

        Errors raised by `archive` propagate.
        """
        extra_reference = ExtraReference(name=prefix, is_prefix=True, allow_overwrite=True, add_digest=True)
        store = ImageStoreDestination(
            platforms=(HOST_PLATFORM,), extra_references=(extra_reference,), unpacks=self._unpacks
        )
        async with self._open_leased_stream() as (containerd, stream):
            source = ImportStream(stream=stream.name)
            await self._transfer(
                containerd,
                _pack_any("ImageImportStream", source),
                _pack_any("ImageStore", store),
                _ignore_progress,
                lambda: _send_archive(stream, archive),
            )

    @asynccontextmanager
    async def _open_leased_stream(self) -> AsyncIterator[tuple[ContainerdClient, TransferStream]]:
        """Open a stream under a lease, because containerd garbage collects streams too."""
        async with (
            self._containerd.lease(self._generate_name()) as containerd,
            containerd.open_stream(self._generate_name()) as stream,
        ):
            yield containerd, stream

    async def _transfer(
        self,
        containerd: ContainerdClient,
        source: Any,
        destination: Any,
        on_progress: ProgressCallback,
        serve_stream: Callable[[], Awaitable[None]],
    ) -> None:
        """Run a transfer while serving its auth or data stream and forwarding progress."""
        async with containerd.open_stream(self._generate_name()) as progress_stream:
            request = TransferRequest(
                source=source,
                destination=destination,
                options=TransferOptions(progress_stream=progress_stream.name),
            )
            await wait_first(
                lambda: containerd.call(TRANSFER, request),
                serve_stream,
                lambda: _forward_progress(progress_stream, on_progress),
            )


def _ignore_progress(_: Progress) -> None:
    """Progress callback that does nothing."""


def _pack_any(type_name: str, message: Message) -> Any:
    return Any(type_url=_TYPE_URL_PREFIX + type_name, value=encode(message))


# -- stream handlers -----------------------------------------------------------------------------------------
async def _serve_auth_requests(
    auth_stream: TransferStream, credentials: Credentials, hosts: Collection[str]
) -> None:
    """Respond to credential requests, sending secrets only for the registry's own hosts.

    containerd may also request credentials for redirect targets.
    """
    response = AuthResponse(
        type=_AUTH_CREDENTIALS, username=credentials.username, secret=credentials.password
    )
    if credentials.identity_token:
        # Some registries issue an identity token at login that replaces the password.
        response = AuthResponse(type=_AUTH_REFRESH, secret=credentials.identity_token)
    while (request := await auth_stream.receive(AuthRequest)) is not None:
        await auth_stream.send(
            _TYPE_URL_PREFIX + "AuthResponse",
            response if response.secret and request.host in hosts else AuthResponse(),
        )
    await asyncio.Event().wait()


async def _forward_progress(progress_stream: TransferStream, on_progress: ProgressCallback) -> None:
    """Forward progress updates. Never returns; canceled when the transfer ends."""
    while (progress := await progress_stream.receive(Progress)) is not None:
        on_progress(progress)
    await asyncio.Event().wait()


async def _send_archive(stream: TransferStream, archive: AsyncIterator[bytes]) -> None:
    """Send the archive within containerd's flow control window. Canceled when the transfer ends."""
    window = 0
    async for chunk in archive:
        for start in range(0, len(chunk), _MAX_CHUNK_SIZE):
            data = chunk[start : start + _MAX_CHUNK_SIZE]
            while window < len(data):
                if (window_update := await stream.receive(WindowUpdate)) is None:
                    # containerd has stopped reading, and the transfer call reports the error.
                    await asyncio.Event().wait()
                    return
                window += window_update.update
            window -= len(data)
            await stream.send(_TYPE_URL_PREFIX + "Data", Data(data=data))
    await stream.close_send()
    await asyncio.Event().wait()
