"""Leader loop that finds out when the host of a down node has stopped answering.

Containers outlive their daemon, so a node with a presumed writer (`manager.data.writers`) is marked down with
its host presumed up. This loop withdraws that presumption. It begins to probe when the node falls silent, so
that a power loss is established by the time that the node is down.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from manager.data.writers import has_presumed_writer, is_host_presumed_up
from manager.loops.commit import try_commit
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.supervise import wait_first
from shoal_common.api.changes import Put
from shoal_common.api.ids import Id

PROBE_INTERVAL = 1.0
"""Seconds between the end of a probe and the next one."""

HostPing = Callable[[Snapshot, Id], Awaitable[bool]]
"""Returns True only if the node's host has answered."""


async def assume_no_answer(_snapshot: Snapshot, _node_id: Id) -> bool:
    return False


class HostWatch:
    def __init__(self, store: Store, proposer: Proposer, clock: Clock, ping: HostPing) -> None:
        self.stall_detector = StallDetector("host watch")
        self._store = store
        self._proposer = proposer
        self._clock = clock
        self._ping = ping

    async def run(self) -> None:
        watches: dict[Id, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                snapshot = self._store.snapshot
                watches = {node_id: watch for node_id, watch in watches.items() if not watch.done()}
                with self.stall_detector.track_pass():
                    for node_id in snapshot.nodes:
                        if node_id not in watches and _is_in_doubt(snapshot, node_id):
                            watches[node_id] = group.create_task(self._watch(node_id))
                await self._clock.sleep(PROBE_INTERVAL)
                if not watches:
                    await self._wait_nodes_changed(snapshot)

    async def _wait_nodes_changed(self, seen: Snapshot) -> None:
        await self._store.latest.wait_until(lambda snapshot: snapshot.nodes is not seen.nodes)

    async def _watch(self, node_id: Id) -> None:
        """Probe the host until it is found gone, or its node is back. A return voids all earlier probes."""
        await wait_first(
            lambda: self._store.latest.wait_until(lambda snapshot: not _is_in_doubt(snapshot, node_id)),
            partial(self._release_when_gone, node_id),
        )

    async def _release_when_gone(self, node_id: Id) -> None:
        def is_down(snapshot: Snapshot) -> bool:
            return is_host_presumed_up(snapshot.nodes.get(node_id))

        while True:
            await self._probe_until(node_id, answers=False)
            winner = await wait_first(
                lambda: self._store.latest.wait_until(is_down),
                lambda: self._probe_until(node_id, answers=True),
            )
            node = self._store.snapshot.nodes.get(node_id)
            if winner == 0 and node is not None and node.status.outage is not None:
                status = replace(node.status, outage=replace(node.status.outage, host_presumed_up=False))
                await try_commit(
                    [Put(object=replace(node, status=status), base=node.version)], self._proposer
                )
                await self._clock.sleep(PROBE_INTERVAL)

    async def _probe_until(self, node_id: Id, *, answers: bool) -> None:
        while await self._ping(self._store.snapshot, node_id) is not answers:
            await self._clock.sleep(PROBE_INTERVAL)


def _is_in_doubt(snapshot: Snapshot, node_id: Id) -> bool:
    node = snapshot.nodes.get(node_id)
    is_away = node is not None and (node.is_silent or bool(node.status.restart_window))
    return is_host_presumed_up(node) or (is_away and has_presumed_writer(snapshot, node_id))
