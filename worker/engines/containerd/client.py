"""gRPC client for containerd that translates status codes to engine errors."""

import hashlib
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from copy import copy
from pathlib import Path
from types import TracebackType
from typing import Any as AnyValue
from typing import NoReturn, Self

import grpc
from msgspec.structs import replace

from worker.engines.containerd.codec import Message, decode, encode
from worker.engines.containerd.messages import (
    COMMIT_CONTENT,
    CREATE_LEASE,
    DELETE_LEASE,
    LIST_LEASES,
    STREAM,
    VERSION,
    WRITE,
    WRITE_CONTENT,
    Any,
    DeleteLeaseRequest,
    Descriptor,
    Empty,
    Lease,
    ListRequest,
    Method,
    StreamInit,
    WriteContentRequest,
)
from worker.interfaces import EngineError, EngineUnavailable

MIN_CONTAINERD_VERSION = (1, 7)
_VERSION_TIMEOUT = 5.0
"""In seconds."""
_WRITE_CHUNK_SIZE = 1 << 20
"""Maximum bytes per content write request."""
_LEASE_LABEL = "shoal.lease"
"""Marks Shoal's leases, so that other clients' leases are never deleted."""
_CHANNEL_OPTIONS = (
    ("grpc.default_authority", "localhost"),  # containerd rejects a socket path as the authority
    ("grpc.max_receive_message_length", -1),  # container lists include full specs
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Also the connect timeout, which must be long enough for a busy host.
    ("grpc.min_reconnect_backoff_ms", round(1000 * _VERSION_TIMEOUT)),
    ("grpc.max_reconnect_backoff_ms", 1000),
    ("grpc.use_local_subchannel_pool", 1),
)


# -- errors --------------------------------------------------------------------------------------------------
class ContainerdError(EngineError):
    """containerd returned an error. The message is passed through unchanged."""


class ObjectNotFound(ContainerdError):
    """The object does not exist."""

    code = "not_found"


class ShimDied(ObjectNotFound):
    """A task's shim has died. The process may have exited or may still be running untracked."""

    code = "shim_exited"


class ObjectExists(ContainerdError):
    """An object with this name or ID already exists."""

    code = "already_exists"


class ContentLocked(ContainerdError):
    """Another process is writing content under the same ref."""

    code = "in_use"


class ContainerdTooOld(EngineError):
    """containerd is older than 1.7, so it lacks the transfer service and does not retain exit codes."""

    code = "engine_too_old"

    def __init__(self, socket: Path, version: str) -> None:
        super().__init__(
            f"containerd {version} at {socket} is too old: Shoal requires 1.7 or later. Upgrade containerd, "
            "or use dockerd with --engine auto"
        )


# -- client --------------------------------------------------------------------------------------------------
class ContainerdClient:
    """Connection to containerd, scoped to one namespace. The caller must `close` it."""

    def __init__(self, socket: Path, *, namespace: str) -> None:
        self.socket = socket
        self.namespace = namespace
        # Only root can open the socket, so TLS is unnecessary.
        self._channel = grpc.aio.insecure_channel(f"unix:{socket}", options=_CHANNEL_OPTIONS)
        self._metadata: tuple[tuple[str, str], ...] = (("containerd-namespace", namespace),)
        self.leases = set[str]()
        """IDs of the leases currently held."""

    async def close(self) -> None:
        await self._channel.close()

    async def call[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT, *, timeout: float | None = None
    ) -> ResponseT:
        """Make a unary call. Cancellation propagates to containerd.

        Raises ContainerdError, EngineUnavailable or MalformedMessage.
        """
        rpc = self._channel.unary_unary(_method_path(method))
        try:
            return decode(
                method.response, await rpc(encode(request), metadata=self._metadata, timeout=timeout)
            )
        except grpc.aio.AioRpcError as error:
            self._raise_translated(error, timeout=timeout)

    async def stream[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> AsyncGenerator[ResponseT]:
        """Yield the responses of a server-streaming call. Raises the same errors as `call`."""
        responses = self._channel.unary_stream(_method_path(method))(encode(request), metadata=self._metadata)
        try:
            async for response in responses:
                yield decode(method.response, response)
        except grpc.aio.AioRpcError as error:
            self._raise_translated(error)
        finally:
            # The consumer may have stopped early.
            responses.cancel()

    async def write_content(
        self, content: Descriptor, chunks: AsyncIterator[bytes], *, labels: Mapping[str, str] = {}
    ) -> None:
        """Write a blob with a known digest to the content store.

        Raises ObjectExists before reading any chunk, or ContainerdError on a digest mismatch. An existing
        blob is still added to the current lease.
        """
        request = WriteContentRequest(
            ref=f"shoal {content.digest}", total=content.size, expected=content.digest
        )
        try:
            await self._write(request, chunks, lambda: replace(request, labels=labels))
        except ContentLocked:  # another writer is active or was just killed
            # containerd allows only one writer per ref.
            request = replace(request, ref=f"{request.ref} {os.getpid()}")
            await self._write(request, chunks, lambda: replace(request, labels=labels))

    async def add_content(
        self, name: str, chunks: AsyncIterator[bytes], *, labels: Mapping[str, str] = {}
    ) -> Descriptor:
        """Write a blob, computing its digest on the fly. `name` must be unique to this write."""
        digest, size = hashlib.sha256(), 0

        async def read() -> AsyncIterator[bytes]:
            nonlocal size
            async for chunk in chunks:
                digest.update(chunk)
                size += len(chunk)
                yield chunk

        request = WriteContentRequest(ref=f"shoal {name}")
        # A blob with the same digest is identical.
        with suppress(ObjectExists):
            await self._write(
                request,
                read(),
                lambda: replace(request, total=size, expected=f"sha256:{digest.hexdigest()}", labels=labels),
            )
        return Descriptor(digest=f"sha256:{digest.hexdigest()}", size=size)

    async def _write(
        self,
        request: WriteContentRequest,
        chunks: AsyncIterator[bytes],
        make_commit_request: Callable[[], WriteContentRequest],
    ) -> None:
        """Stream the chunks to the content store and commit them."""
        call, offset = self._channel.stream_stream(_method_path(WRITE_CONTENT))(metadata=self._metadata), 0

        async def send(message: WriteContentRequest) -> None:
            await call.write(encode(message))
            # containerd acknowledges each message, so EOF indicates an error.
            if await call.read() is grpc.aio.EOF:
                await call  # raises containerd's error

        try:
            await send(request)
            async for chunk in chunks:
                for start in range(0, len(chunk), _WRITE_CHUNK_SIZE):
                    data = chunk[start : start + _WRITE_CHUNK_SIZE]
                    await send(replace(request, action=WRITE, offset=offset, data=data))
                    offset += len(data)
            await send(replace(make_commit_request(), action=COMMIT_CONTENT, offset=offset))
        except grpc.aio.AioRpcError as error:
            self._raise_translated(error)
        finally:
            call.cancel()

    @asynccontextmanager
    async def lease(self, name: str) -> AsyncIterator[ContainerdClient]:
        """Yield a client whose new objects are protected from garbage collection during the block."""
        self.leases.add(name)
        try:
            await self.call(CREATE_LEASE, Lease(id=name, labels={_LEASE_LABEL: "1"}))
            # Share the connection, but add the lease ID to each call's metadata.
            leased = copy(self)
            leased._metadata = (*self._metadata, ("containerd-lease", name))  # noqa: SLF001 - copy of self
            try:
                yield leased
            finally:
                await self.call(DELETE_LEASE, DeleteLeaseRequest(id=name))
        finally:
            self.leases.discard(name)

    async def delete_stale_leases(self) -> None:
        """Delete leases left behind when the daemon or containerd was killed."""
        for lease in (
            await self.call(LIST_LEASES, ListRequest(filters=(f'labels."{_LEASE_LABEL}"',)))
        ).leases:
            if lease.id not in self.leases:
                with suppress(ObjectNotFound):
                    await self.call(DELETE_LEASE, DeleteLeaseRequest(id=lease.id, sync=True))

    def open_stream(self, name: str) -> TransferStream:
        """Open a named stream for the transfer service."""
        return TransferStream(
            self._channel.stream_stream(_method_path(STREAM))(metadata=self._metadata), name
        )

    async def fetch_version(self) -> str:
        """Return containerd's version. Raises ContainerdTooOld, or EngineUnavailable on timeout."""
        version = (await self.call(VERSION, Empty(), timeout=_VERSION_TIMEOUT)).version
        if parse_version(version) < MIN_CONTAINERD_VERSION:
            raise ContainerdTooOld(self.socket, version)
        return version

    def make_unavailable_error(self, cause: str) -> EngineUnavailable:
        return EngineUnavailable(
            f"containerd at {self.socket} is not responding: {cause}. Check that containerd is running"
        )

    def _raise_translated(self, error: grpc.aio.AioRpcError, *, timeout: float | None = None) -> NoReturn:
        """Raise the engine error that corresponds to a gRPC error.

        Some status codes are ambiguous, because both gRPC and containerd return them.
        """
        details = error.details() or error.code().name
        if "ttrpc" in details:  # the protocol between containerd and its shims
            raise ShimDied(details) from error
        if details.endswith("bucket not found"):  # containerd 1.7's error for a missing sandbox
            raise ObjectNotFound(details) from error
        match error.code():
            case grpc.StatusCode.NOT_FOUND:
                raise ObjectNotFound(details) from error
            case grpc.StatusCode.ALREADY_EXISTS:
                raise ObjectExists(details) from error
            case grpc.StatusCode.UNAVAILABLE if " locked" in details:
                raise ContentLocked(details) from error
            case grpc.StatusCode.DEADLINE_EXCEEDED if timeout is None:
                # No deadline was set here, so a registry or shim timed out.
                raise ContainerdError(details) from error
            case grpc.StatusCode.UNAVAILABLE:
                raise self.make_unavailable_error(details.rpartition(" error: ")[2]) from error
            case grpc.StatusCode.DEADLINE_EXCEEDED | grpc.StatusCode.CANCELLED:
                raise self.make_unavailable_error("the request timed out or was canceled") from error
            case _:
                raise ContainerdError(details) from error


# -- transfer streams ----------------------------------------------------------------------------------------
class TransferStream:
    """Bidirectional stream that a transfer refers to by name. Use it as an async context manager."""

    def __init__(self, call: AnyValue, name: str) -> None:
        self._call = call
        self.name = name

    async def __aenter__(self) -> Self:
        await self.send("containerd.services.streaming.v1.StreamInit", StreamInit(id=self.name))
        await self._call.read()  # acknowledges that the name is registered
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._call.cancel()

    async def send(self, type_url: str, message: Message) -> None:
        await self._call.write(encode(Any(type_url=type_url, value=encode(message))))

    async def close_send(self) -> None:
        await self._call.done_writing()

    async def receive[ResponseT: Message](self, message_type: type[ResponseT]) -> ResponseT | None:
        """Return the next message, or None at the end of the stream."""
        try:
            received = await self._call.read()
        except grpc.aio.AioRpcError:
            return None  # the transfer call reports the error
        return None if received is grpc.aio.EOF else decode(message_type, decode(Any, received).value)


def _method_path[RequestT: Message, ResponseT: Message](method: Method[RequestT, ResponseT]) -> str:
    """Return the full gRPC method path."""
    return f"/containerd.services.{method.path}"


def parse_version(version: str) -> tuple[int, ...]:
    """Parse (major, minor): `v1.7.24~ds1` gives (1, 7). Non-numeric components count as 0."""
    return tuple(int(part) if part.isdecimal() else 0 for part in version.removeprefix("v").split(".")[:2])
