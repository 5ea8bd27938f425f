"""A status of gRPC has two meanings: what it says of the connection, and what containerd says of the call."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from worker.engines.containerd.client import (
    ContainerdClient,
    ContainerdError,
    ContentLocked,
    ObjectNotFound,
    ShimDied,
)
from worker.engines.containerd.messages import GET_IMAGE, IdRequest
from worker.interfaces import EngineError, EngineUnavailable


@asynccontextmanager
async def answers(folder: Path, code: grpc.StatusCode, words: str) -> AsyncIterator[ContainerdClient]:
    async def refuse(_: bytes, context: Any) -> bytes:
        await context.abort(code, words)
        return b""

    class Everything(grpc.GenericRpcHandler):
        def service(self, _: object) -> Any:
            return grpc.unary_unary_rpc_method_handler(refuse)

    server = grpc.aio.server()
    server.add_generic_rpc_handlers((Everything(),))
    server.add_insecure_port(f"unix:{folder}/s")
    await server.start()
    link = ContainerdClient(folder / "s", namespace="x")
    try:
        yield link
    finally:
        await link.close()
        await server.stop(None)


@pytest.mark.parametrize(
    ("code", "words", "kind"),
    [
        (
            grpc.StatusCode.UNAVAILABLE,
            "ref shoal/2/x locked for 2s (since 2026-12-22): unavailable",
            ContentLocked,
        ),
        (grpc.StatusCode.UNAVAILABLE, "Socket closed", EngineUnavailable),
        (grpc.StatusCode.UNAVAILABLE, 'dial unix: ttrpc: closed: "x"', ShimDied),
        (
            grpc.StatusCode.DEADLINE_EXCEEDED,
            "failed to do request: context deadline exceeded",
            ContainerdError,
        ),
        (grpc.StatusCode.NOT_FOUND, "not found", ObjectNotFound),
    ],
)
async def test_what_containerd_says_of_a_call_is_not_taken_for_its_end(
    tmp_path: Path, code: grpc.StatusCode, words: str, kind: type[EngineError]
) -> None:
    async with answers(tmp_path, code, words) as link:
        with pytest.raises(EngineError) as raised:
            await link.call(GET_IMAGE, IdRequest(id="x"))
    assert type(raised.value) is kind
