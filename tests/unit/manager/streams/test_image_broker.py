"""An image goes from a node that has it to one that needs it, and the giver is free again if either of them
leaves.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any, cast

import pytest

from manager.streams.image_broker import ImageBroker, _is_image_missing
from manager.streams.stream_broker import NodeRejected, StreamBridge, StreamHandler
from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import NodeImageRequest, StreamChunk


class Streams:
    """To one node, which says nothing by itself."""

    def __init__(self) -> None:
        self.said: asyncio.Task[list[StreamChunk]] | None = None

    async def connect_handler(self, _: str, talk: StreamHandler, *, transfer: NodeImageRequest) -> None:
        assert transfer.action == "give"
        self.said = asyncio.ensure_future(_heard(talk, _silence))

    def create_bridge(self, _source: str, _target: str) -> StreamBridge:
        return StreamBridge(lambda _: None)

    async def raise_on_node_loss(self, _: str) -> None:
        await asyncio.Event().wait()


async def _silence() -> AsyncGenerator[StreamChunk]:
    await asyncio.Event().wait()
    yield StreamChunk()


async def _heard(
    talk: StreamHandler, requests: Callable[[], AsyncGenerator[StreamChunk]]
) -> list[StreamChunk]:
    return [piece async for piece in talk(requests())]


async def test_a_taker_that_leaves_before_it_has_asked_for_a_layer_keeps_no_source_waiting() -> None:
    streams = Streams()
    broker = ImageBroker(
        store=cast("Any", SimpleNamespace()),
        streams=cast("Any", streams),
        clock=ManualClock(),
        local_node_id="m1",
    )
    async with AsyncExitStack() as stack:
        await broker._open_source("n2", NodeImageRequest(reference="app", action="give"), "n1", stack)
    assert streams.said is not None
    assert await streams.said == []


@pytest.mark.parametrize(
    ("message", "code", "is_missing"),
    [
        ("any message", "not_found", True),
        ("it has no such image", "unavailable", False),
        ("it gives images to others now", "", False),
    ],
)
def test_missing_image_is_recognized_by_code(message, code, is_missing):
    assert _is_image_missing(NodeRejected("w1", message, code)) == is_missing
