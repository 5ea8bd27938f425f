"""In-memory replacements for the clients of `shoal_common.rpc`. Messages are encoded and decoded as on the wire."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import cache
from typing import Any

import msgspec

from shoal_common.api.contracts import Caller, RaftPeer
from shoal_common.api.errors import ShoalError, Unavailable, error_from_wire, wire_class_name
from shoal_common.rpc.client import RpcError
from shoal_common.rpc.methods import Method, describe_method
from tests.sim.network import Call, Network, Peer, Server


class _End(msgspec.Struct):
    """Ends a stream, with the server's error if there is one."""

    code: str = ""
    text: str = ""
    leader_addr: str = ""
    error_code: str = ""
    details: Any = None

    def error(self) -> ShoalError | None:
        if not self.code:
            return None
        error = error_from_wire(self.code, self.text, self.error_code)
        error.details = self.details
        if isinstance(error, Unavailable):
            error.leader_addr = self.leader_addr
        return error


class Client:
    """A fake of `RpcClient`."""

    def __init__(self, network: Network, client: Peer, address: str) -> None:
        self._network = network
        self._client = client
        self.address = address

    async def wait_connected(self, *, timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                await self._network.connect(self._client, self.address)
        except TimeoutError as error:
            raise RpcError(f"manager {self.address} cannot be reached within {timeout:g} s") from error

    async def unary[T](
        self, method: Callable[[Any, Caller, Any], Awaitable[T]], request: object, *, timeout: float
    ) -> T:
        try:
            async with asyncio.timeout(timeout):
                return await self._first(method, [request])
        except TimeoutError as error:
            raise RpcError(f"manager {self.address} did not answer within {timeout:g} s") from error

    async def client_stream[T](
        self, method: Callable[..., Awaitable[T]], requests: AsyncIterator[Any], *, is_bulk: bool = False
    ) -> T:
        return await self._first(method, requests)

    async def _first[T](
        self, method: Callable[..., Awaitable[T]], requests: AsyncIterator[Any] | list[Any]
    ) -> T:
        async with aclosing(self._call(method, requests)) as responses:
            async for response in responses:
                return response
        raise RpcError(f"manager {self.address} ended the call without an answer")

    def exchange[T](
        self, method: Callable[..., AsyncIterator[T]], requests: AsyncIterator[Any], **_: object
    ) -> AsyncIterator[T]:
        return self._call(method, requests)

    async def _call(
        self, method: Callable[..., Any], requests: AsyncIterator[Any] | list[Any]
    ) -> AsyncGenerator[Any]:
        description, recode_request, recode_response = _describe(method)
        server = await self._network.connect(self._client, self.address)
        call = self._network.open(
            self._client, server.peer, is_raft=description.contract == RaftPeer.__name__
        )
        call.serving = server.peer.spawn(_serve(call, server, description, recode_request))
        sending = self._client.spawn(_send(call, requests))
        try:
            async for item in call.down.items():
                if not isinstance(item, _End):
                    yield recode_response(item)
                elif (error := item.error()) is not None:
                    raise error
                else:
                    return
        finally:
            sending.cancel()
            self._network.close(call)
            self._network.loop.schedule(self._network.draw_latency(), call.fail)


class Pool:
    """A fake of `ConnectionPool`."""

    def __init__(self, network: Network, client: Peer) -> None:
        self._network = network
        self._client = client

    def get_client(self, address: str, *, expect: str = "") -> Client:
        return Client(self._network, self._client, address)


async def _send(call: Call, requests: AsyncIterator[Any] | list[Any]) -> None:
    if isinstance(requests, list):
        for request in requests:
            call.up.put(request)
        return
    async for request in requests:
        if call.is_raft:
            call.up.put_datagram(request)
        else:
            call.up.put(request)
    call.up.put(_End())


async def _serve(call: Call, server: Server, method: Method, recode: Callable[[object], object]) -> None:
    """The server's side of a call, until it has answered or the client is gone."""
    end = _End()
    try:
        serve, caller = server.admit(method, call.client)
        if method.request_streams:
            argument: object = _until_end(call, recode)
        else:
            argument = recode(await anext(aiter(call.up.items())))
        if method.response_streams:
            async for response in serve(caller, argument):
                call.down.put(response)
        else:
            call.down.put(await serve(caller, argument))
    except ShoalError as error:
        end = _End(
            wire_class_name(error),
            str(error),
            getattr(error, "leader_addr", ""),
            error.code,
            dict(error.details),
        )
    call.down.put(end)


async def _until_end(call: Call, recode: Callable[[object], object]) -> AsyncIterator[object]:
    async for item in call.up.items():
        if isinstance(item, _End):
            return
        yield recode(item)


@cache
def _describe(method: Callable[..., Any]) -> tuple[Method, Callable[[object], Any], Callable[[object], Any]]:
    """Return the method's description, and round-trip codecs for its requests and responses."""
    description = describe_method(method, getattr(method, "allowed_roles", frozenset()))
    return description, _round_trip(description.request), _round_trip(description.response)


def _round_trip(kind: Any) -> Callable[[object], Any]:
    encode, decode = msgspec.msgpack.Encoder().encode, msgspec.msgpack.Decoder(kind).decode
    return lambda item: decode(encode(item))
