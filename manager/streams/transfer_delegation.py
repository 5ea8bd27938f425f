"""Delegation of node-to-node volume transfers to a follower, to keep bulk traffic off the leader."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection
from contextlib import AsyncExitStack, aclosing, asynccontextmanager

from manager.streams.stream_broker import StreamBroker
from shoal_common.aio.byte_stream import StreamInterrupted
from shoal_common.aio.supervise import wait_first
from shoal_common.api.contracts import Conversations, NodePair
from shoal_common.api.errors import NotSupported
from shoal_common.api.ids import Id
from shoal_common.rpc.client import RpcError
from shoal_common.rpc.pool import ConnectionPool

_log = logging.getLogger(__name__)


class NodePairConnector:
    def __init__(
        self,
        streams: StreamBroker,
        pool: ConnectionPool,
        other_managers: Callable[[], Collection[tuple[Id, str]]],
    ) -> None:
        """`other_managers` returns (node ID, address) for each reachable manager except this one."""
        self._streams = streams
        self._pool = pool
        self._other_managers = other_managers

    @asynccontextmanager
    async def connect_pair(self, pair: NodePair) -> AsyncIterator[Id]:
        """Connect two nodes for the duration of the block.

        Yields the ID of the relaying manager, or "" for this one. If that manager fails, the nodes may take a
        long time to notice.
        """
        async with AsyncExitStack() as stack:
            relay_id, address = choose_relay_manager(pair, self._other_managers())
            # Relay locally if there is no other manager or the chosen one is unreachable.
            if not relay_id or not await self._delegate(relay_id, address, pair, stack):
                relay_id = await stack.enter_async_context(self._streams.connect_pair(pair))
            yield relay_id

    async def _delegate(self, node_id: Id, address: str, pair: NodePair, stack: AsyncExitStack) -> bool:
        """Have another manager relay between the nodes until `stack` unwinds. Returns False on failure."""
        call = self._pool.get_client(address).exchange(Conversations.between, _send_and_hold_open(pair))
        responses = await stack.enter_async_context(aclosing(call))  # type: ignore[type-var]
        try:
            await wait_first(lambda: anext(responses), lambda: self._streams.raise_on_node_loss(node_id))
        except (RpcError, NotSupported, StreamInterrupted) as error:
            _log.info("cannot delegate volume transfer, relaying through this manager: %s", error)
            return False
        return True


async def _send_and_hold_open(pair: NodePair) -> AsyncGenerator[NodePair]:
    yield pair
    await asyncio.Event().wait()


def choose_relay_manager(pair: NodePair, other_managers: Collection[tuple[Id, str]]) -> tuple[Id, str]:
    """Return the (node ID, address) of the manager to relay through, or empty strings if there is none. Pure.

    Prefers a manager that is itself the source or target, so that the data crosses the network only once.
    """
    endpoints = (pair.source, pair.target)
    return min(
        other_managers, key=lambda manager: (manager[0] not in endpoints, manager[0]), default=("", "")
    )
