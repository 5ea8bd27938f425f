"""Attaches standalone containers to attachable networks. Runs on the leader.

Translates node requests into control API commands.
"""

from manager.controlapi.control import Control
from manager.controlapi.networks import is_awaiting_subnet
from manager.dispatcher.assign import to_overlay_network
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.commands import AttachContainer, DetachContainer
from shoal_common.api.contracts import Ack, AttachRequest, AttachResponse, Caller, DetachRequest
from shoal_common.api.errors import Unavailable

SUBNET_ALLOCATION_TIMEOUT = 5.0
"""Seconds to wait for a new network's subnet. An allocator pass takes milliseconds."""


class AttachmentService:
    """Implements contracts.Attachments."""

    def __init__(self, *, control: Control, store: Store, clock: Clock) -> None:
        self._control = control
        self._clock = clock
        self._store = store

    async def attach(self, caller: Caller, request: AttachRequest) -> AttachResponse:
        command = AttachContainer(
            id=request.id,
            node_id=caller.node_id,
            network=request.network,
            name=request.name,
            aliases=request.aliases,
            address=request.address,
            stopped=request.stopped,
        )
        # On timeout, run the command anyway, so that its error reports the cause.
        await wait_first(
            lambda: self._wait_for_subnet(request.network),
            lambda: self._clock.sleep(SUBNET_ALLOCATION_TIMEOUT),
        )
        await self._control.execute(caller, command)
        snapshot = self._store.snapshot
        for network in snapshot.networks.values():
            for attachment in network.attachments:
                if attachment.id == request.id:
                    return AttachResponse(
                        network=to_overlay_network(network, snapshot.cluster), attachment=attachment
                    )
        raise Unavailable(
            f"network {request.network} was modified concurrently. Try again",
            code="concurrent_update",
            kind="network",
            name=request.network,
        )

    async def _wait_for_subnet(self, network: str) -> None:
        while is_awaiting_subnet(self._store.snapshot, network):
            await self._store.latest.wait_change(self._store.latest.revision)

    async def detach(self, caller: Caller, request: DetachRequest) -> Ack:
        await self._control.execute(caller, DetachContainer(id=request.id, node_id=caller.node_id))
        return Ack()
