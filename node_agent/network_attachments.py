"""Attachment of standalone containers to swarm networks.

The managers allocate an address for each attachment and hold it until the container is removed. Attachments
are reconciled against the containers on Shoal's bridges after every engine event and every ten seconds. This
restores the rules of restarted containers, and releases the addresses of containers that disappeared while
the daemon was down.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.supervise import background, wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.contracts import Attachments, AttachRequest, AttachResponse, DetachRequest
from shoal_common.api.errors import FailedPrecondition, ShoalError
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.network.endpoint import NetworkAttachment
from shoal_common.kernel.netns import get_netns_path, read_netns_inode
from worker.data_plane.plan.node_state import EngineDnsMode, LocalTask, NodeNetworkState
from worker.data_plane.plan.object_names import engine_network_name_for
from worker.data_plane.plane import DataPlane
from worker.interfaces import AttachedContainer, EngineError, EngineNetworks, SandboxError

log = logging.getLogger(__name__)

RECONCILE_INTERVAL = 10.0
CREATE_TIMEOUT = 60.0
"""Seconds that the engine has to create a container after its address is allocated."""

CallLeader = Callable[[Any, Any], Awaitable[Any]]
"""Calls an RPC on the leader, given the method and the request."""


class NetworkAttachments:
    """Attaches and detaches containers for the network mapper. `run` is the reconcile loop."""

    def __init__(
        self,
        plane: DataPlane,
        engine: EngineNetworks,
        *,
        node_id: Id,
        call_leader: CallLeader,
        clock: Clock,
        generate_id: IdGenerator,
    ) -> None:
        self._plane = plane
        self._engine = engine
        self._node_id = node_id
        self._call_leader = call_leader
        self._clock = clock
        self._generate_id = generate_id
        self._pending_since: dict[Id, float] = {}
        """Monotonic start time of each attachment whose container has not been created yet.

        Prevents reconciliation from releasing these attachments prematurely.
        """
        self._wakeups = WatchedValue(0)
        self._reconcile_lock = asyncio.Lock()

    # -- network mapper interface ----------------------------------------------------------------------------
    async def attach(
        self, network: str, *, name: str, aliases: tuple[str, ...], address: str, upstreams: tuple[str, ...]
    ) -> tuple[AttachResponse, str]:
        """Allocate an address on the network for a new container.

        Returns the attachment and the container's nameserver address. Raises ShoalError.
        """
        request = AttachRequest(
            id=self._generate_id(), network=network, name=name, aliases=aliases, address=address
        )
        self._pending_since[request.id] = self._clock.monotonic()
        try:
            attached: AttachResponse = await self._call_leader(Attachments.attach, request)
            # The data plane models an attached container as a task without a service.
            local = LocalTask(
                task_id=request.id,
                service_id="",
                container_name=name,
                addresses={attached.network.network_id: attached.attachment.address},
                upstreams=upstreams,
                is_attachment=True,
            )
            return attached, await self._plane.prepare_attachment(local, [attached.network])
        except (SandboxError, EngineError) as error:
            await self.detach(request.id)
            raise FailedPrecondition(
                f"cannot set up network {network} on this node: {error}",
                code="network_setup_failed",
                network=network,
            ) from error
        except ShoalError:
            # If the leader did commit the attachment, the next reconcile pass releases it.
            self._pending_since.pop(request.id, None)
            raise

    async def detach(self, attachment_id: Id) -> None:
        """Release the address of a container that was removed or never created."""
        self._pending_since.pop(attachment_id, None)
        # Remove the rules first, because the managers may reassign the address immediately.
        await self._plane.remove(attachment_id)
        await self._call_leader(Attachments.detach, DetachRequest(id=attachment_id))

    # -- reconciliation --------------------------------------------------------------------------------------
    async def run(self) -> None:
        async with background(self._watch_engine_events):
            while True:
                revision = self._wakeups.revision
                await self.reconcile()
                await wait_first(
                    lambda: self._clock.sleep(align_interval(self._clock.monotonic(), RECONCILE_INTERVAL)),
                    lambda: self._wakeups.wait_change(revision),  # noqa: B023 - called within this iteration
                )

    async def _watch_engine_events(self) -> None:
        """Trigger a reconcile pass on each engine event."""
        while True:
            try:
                async for _ in self._engine.watch_attached():
                    if self._local_attachments():
                        self._wakeups.set(self._wakeups.value + 1)
            except EngineError as error:  # periodic reconciliation continues
                log.debug("failed to watch containers on attachable networks: %s", error)
            await self._clock.sleep(1.0)

    async def reconcile(self) -> None:
        """Reconcile the attachments with the engine's containers.

        An attachment whose container was never seen gets a grace period. One whose container has disappeared
        is released.
        """
        # Both `run` and the network mapper call this method.
        async with self._reconcile_lock:
            try:
                await self._reconcile()
            except (ShoalError, SandboxError, OSError) as error:
                log.warning("failed to reconcile network attachments: %s", error)

    async def _reconcile(self) -> None:
        """Run one reconcile pass.

        Programs the rules for running containers, releases attachments that have no container after the grace
        period, and reports container stops and restarts to the managers.
        """
        local = self._local_attachments()
        if not local:
            return
        networks = {
            engine_network_name_for(key) for attachment in local.values() for key in attachment.addresses
        }
        containers = await self._engine.list_attached(networks)
        gateways = {key: network.gateway for key, network in self._plane.state.networks.items()}
        existing = match_containers(local, containers, gateways)
        for attachment_id in existing:
            self._pending_since.pop(attachment_id, None)

        # Keep detached entries, without a PID, so that the rules of a container that is still on another
        # network are not interrupted.
        attachments = {}
        for task_id, task in self._plane.state.tasks.items():
            if task.is_attachment and task_id not in existing:
                attachments[task_id] = replace(task, pid=0, namespace=0)
        await self._plane.set_attachments({**attachments, **existing})

        now = self._clock.monotonic()
        for attachment_id in local.keys() - existing.keys():
            # Attachments not created by this daemon process get no grace period.
            if now - self._pending_since.setdefault(attachment_id, now - CREATE_TIMEOUT) >= CREATE_TIMEOUT:
                await self.detach(attachment_id)
        for network, attachment in find_unreported_changes(self._plane.state, self._node_id, containers):
            request = AttachRequest(id=attachment.id, network=network, stopped=not attachment.stopped)
            await self._call_leader(Attachments.attach, request)

    def _local_attachments(self) -> Mapping[Id, LocalTask]:
        """Return this node's attachments, whether known locally or only to the managers."""
        return get_local_attachments(self._plane.state, self._node_id)


# -- reconciliation logic ------------------------------------------------------------------------------------
def get_local_attachments(state: NodeNetworkState, node_id: Id) -> dict[Id, LocalTask]:
    """Return this node's attachments, keyed by ID."""
    attachments = {}
    for network in state.view.networks.values():
        for attachment in network.attachments:
            if attachment.node_id == node_id:
                attachments[attachment.id] = LocalTask(
                    task_id=attachment.id,
                    service_id="",
                    container_name=attachment.name,
                    addresses={network.network_id: attachment.address},
                    is_attachment=True,
                )
    # Prefer the data plane's entries, which are more complete.
    return attachments | {task_id: task for task_id, task in state.tasks.items() if task.is_attachment}


def find_unreported_changes(
    state: NodeNetworkState, node_id: Id, containers: Sequence[AttachedContainer]
) -> Iterator[tuple[Id, NetworkAttachment]]:
    """Yield (network ID, attachment) for containers that stopped or started since the last report."""
    by_address = {
        (name, address): container
        for container in containers
        for name, address in container.addresses.items()
    }
    for network in state.view.networks.values():
        for attachment in network.attachments:
            container = by_address.get((engine_network_name_for(network.network_id), attachment.address))
            if attachment.node_id != node_id or container is None:
                continue
            has_changed = bool(container.pid) if attachment.stopped else container.stopped
            if has_changed:
                yield network.network_id, attachment


def match_containers(
    attachments: Mapping[Id, LocalTask], containers: Sequence[AttachedContainer], gateways: Mapping[Id, str]
) -> dict[Id, LocalTask]:
    """Return the attachments that have a container, updated with its details.

    `gateways` maps each network to its DNS server address. A container on multiple networks has a single rule
    table, so its first attachment carries all of its addresses.
    """
    existing: dict[Id, LocalTask] = {}
    for container in containers:
        matching = [task for _, task in sorted(attachments.items()) if _belongs_to(task, container)]
        addresses = dict(map(_primary_address, matching))
        container_gateways = {gateways.get(network_id, "") for network_id in addresses}
        dns_order = choose_engine_dns_order(container, container_gateways, gateways.values())
        upstreams = next((task.upstreams for task in matching if task.upstreams), ())
        for index, task in enumerate(matching):
            is_first = index == 0
            pid = container.pid if is_first else 0
            existing[task.task_id] = replace(
                task,
                addresses=addresses if is_first else dict([_primary_address(task)]),
                pid=pid,
                namespace=read_netns_inode(get_netns_path(pid)) if pid else 0,
                engine_dns_mode=dns_order,
                upstreams=upstreams,
            )
    return existing


def _belongs_to(attachment: LocalTask, container: AttachedContainer) -> bool:
    """Return True if the container has the attachment's address."""
    network_id, address = _primary_address(attachment)
    return container.addresses.get(engine_network_name_for(network_id)) == address


def choose_engine_dns_order(
    container: AttachedContainer, container_gateways: Collection[str], all_gateways: Collection[str]
) -> EngineDnsMode:
    """Decide whether the engine's DNS server is queried first, last or never for a container."""
    if not set(container.nameservers).isdisjoint(container_gateways):
        return EngineDnsMode.FIRST
    # If the container left its original network, its resolver points at a gateway that no longer responds.
    if set(container.nameservers).isdisjoint(all_gateways):
        return EngineDnsMode.LAST
    return EngineDnsMode.DISABLED


def _primary_address(attachment: LocalTask) -> tuple[Id, str]:
    """Return the attachment's own (network ID, address).

    Any further entries were merged from the container's other attachments.
    """
    return next(iter(attachment.addresses.items()))
