"""Finds a swarm that was restored without this manager, and that the WireGuard mesh cannot reach.

A restored manager has a new WireGuard key, and possibly a new address. If the former managers still form a
quorum, they have sessions, so `MeshReconnector` never runs and they would continue the old swarm.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import WireGuardAssignment
from shoal_common.api.errors import ShoalError
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import WireGuardStatus
from worker.data_plane.wireguard.tunnel import WireGuardController

PROBE_INTERVAL, FENCED_PROBE_INTERVAL = 10.0, 1.0
"""Seconds between probes: while a manager is unreachable, and while one has fenced this node."""


def find_unknown_managers(assignments: Iterable[WireGuardAssignment], known: Collection[Peer]) -> list[Peer]:
    """Return the assignments' managers that have no entry with the same number and key in `known`."""
    keys = {(peer.number, peer.wireguard.key) for peer in known if peer.wireguard}
    return [
        peer
        for assignment in assignments
        for peer in assignment.peers
        if any(manager.node_id == peer.node_id for manager in assignment.managers)
        and peer.wireguard
        and (peer.number, peer.wireguard.key) not in keys
    ]


class MeshRecoveryProbe:
    """Asks the other managers outside the mesh whether they have fenced this manager."""

    def __init__(
        self,
        tunnel: WireGuardController,
        *,
        other_managers: Callable[[], Sequence[ManagerAddr]],
        external_addresses: Callable[[], Sequence[str]],
        probe: Callable[[str, WireGuardStatus], Awaitable[WireGuardAssignment]],
        on_fenced: Callable[[str], None],
        clock: Clock,
    ) -> None:
        """`probe` raises ShoalError. `on_fenced` receives the mesh address of a restored swarm's manager."""
        self._tunnel = tunnel
        self._other_managers = other_managers
        self._external_addresses = external_addresses
        self._probe = probe
        self._on_fenced = on_fenced
        self._clock = clock

    async def run(self) -> None:
        """Probe at startup, and then while a manager is unreachable or has fenced this one."""
        is_fenced = await self.poll()
        while True:
            await self._clock.sleep(FENCED_PROBE_INTERVAL if is_fenced else PROBE_INTERVAL)
            if is_fenced or not all(self._tunnel.can_reach(one.node_id) for one in self._other_managers()):
                is_fenced = await self.poll()

    async def poll(self) -> bool:
        """Open a path to the managers that have fenced this one. Return True if there are any."""
        responses = await asyncio.gather(*map(self._probe_one, self._external_addresses()))
        fencing = [response for response in responses if response is not None and response.is_fenced]
        peers = find_unknown_managers(fencing, self._tunnel.unpinned_peers)
        await self._tunnel.pin_peers(peers)
        addresses = {manager.node_id: manager.addr for response in fencing for manager in response.managers}
        if peers:
            self._on_fenced(addresses[peers[0].node_id])
        return bool(fencing)

    async def _probe_one(self, address: str) -> WireGuardAssignment | None:
        status = self._tunnel.status.value
        if status is None:
            return None
        try:
            # The restored swarm must not route around a path that only lacked its key.
            return await self._probe(address, replace(status, unreachable_peers=()))
        except ShoalError:
            return None
