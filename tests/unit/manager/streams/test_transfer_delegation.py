"""Two nodes speak with each other through a manager that does not lead, and through the leader only if there
is no other.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from manager.streams.transfer_delegation import NodePairConnector, choose_relay_manager
from shoal_common.aio.byte_stream import StreamInterrupted
from shoal_common.api.contracts import Ack, NodePair
from shoal_common.api.errors import NotSupported, ShoalError, Unavailable
from shoal_common.api.storage import volume_operations as ops
from shoal_common.rpc.client import RpcError

PAIR = NodePair(
    source="w1",
    target="w2",
    source_request=ops.encode_request(ops.Send(name="data")),
    target_request=ops.encode_request(ops.Receive(name="data")),
)


class Managers:
    """This manager and another one, which answers with `refusal` if there is one."""

    def __init__(
        self, refusal: ShoalError | None = None, others: tuple[tuple[str, str], ...] = (("m2", "m2:2377"),)
    ) -> None:
        self.refusal = refusal
        self.connected = set[str]()
        """The managers through which the nodes speak."""
        self.lost = asyncio.Event()
        self.is_silent = False
        self.pairs = NodePairConnector(self, self, lambda: others)  # type: ignore[arg-type]

    @asynccontextmanager
    async def connect_pair(self, pair: NodePair) -> AsyncIterator[str]:
        assert pair == PAIR
        self.connected.add("this")
        yield ""
        self.connected.remove("this")

    async def raise_on_node_loss(self, node_id: str) -> None:
        assert node_id == "m2"
        await self.lost.wait()
        raise StreamInterrupted("node m2 is down")

    def get_client(self, address: str) -> Managers:
        self.address = address
        return self

    async def exchange(self, _: Any, requests: AsyncIterator[NodePair]) -> AsyncIterator[Ack]:
        assert await anext(requests) == PAIR
        if self.refusal:
            raise self.refusal
        if self.is_silent:
            await asyncio.Event().wait()
        self.connected.add(self.address)
        try:
            yield Ack()
            await asyncio.Event().wait()
        finally:
            self.connected.remove(self.address)


async def test_another_manager_connects_the_nodes_until_the_block_ends() -> None:
    managers = Managers()
    async with managers.pairs.connect_pair(PAIR) as through:
        assert through == "m2"
        assert managers.connected == {"m2:2377"}
    assert managers.connected == set()


@pytest.mark.parametrize("refusal", [NotSupported("an older version"), RpcError("no answer")])
async def test_the_leader_does_it_if_the_other_manager_cannot(refusal: ShoalError) -> None:
    managers = Managers(refusal)
    async with managers.pairs.connect_pair(PAIR) as through:
        assert through == ""
        assert managers.connected == {"this"}
    assert managers.connected == set()


async def test_the_leader_does_it_if_the_other_manager_is_lost_before_it_answers() -> None:
    managers = Managers()
    managers.is_silent = True
    managers.lost.set()
    async with managers.pairs.connect_pair(PAIR):
        assert managers.connected == {"this"}


async def test_the_leader_does_it_if_it_is_alone() -> None:
    managers = Managers(others=())
    async with managers.pairs.connect_pair(PAIR):
        assert managers.connected == {"this"}


async def test_what_a_node_refuses_is_not_tried_again_through_the_leader() -> None:
    managers = Managers(Unavailable("node w1 did not answer"))
    with pytest.raises(Unavailable, match="node w1"):
        async with managers.pairs.connect_pair(PAIR):
            pass
    assert managers.connected == set()


@pytest.mark.parametrize(
    ("others", "chosen"),
    [
        ((), ""),
        ((("m3", "3"), ("m2", "2")), "m2"),
        ((("m2", "2"), ("w2", "4")), "w2"),
        ((("m2", "2"), ("w1", "4")), "w1"),
    ],
)
def test_a_manager_that_is_one_of_the_two_comes_first(
    others: tuple[tuple[str, str], ...], chosen: str
) -> None:
    assert choose_relay_manager(PAIR, others)[0] == chosen
