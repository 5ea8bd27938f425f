"""Keeps a node's network attachments in step with its standalone containers.

The engine starts a container with the address in its settings, without asking Shoal. An address is therefore
released only after the container has been disconnected from the bridge, and that happens only after its
settings have been recorded. A start through Shoal reconnects the container first. After a start through the
engine's own socket, the next pass does. A pass runs after every engine event, and every ten seconds.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from node_agent.network_attachments import plan
from node_agent.network_attachments.records import read_records, write_records
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.supervise import background, wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.contracts import Attachments, AttachRequest, AttachResponse, DetachRequest
from shoal_common.api.errors import Conflict, FailedPrecondition, NotFound, ShoalError, Unavailable
from shoal_common.api.ids import Id, IdGenerator
from shoal_common.api.network.endpoint import NetworkAttachment
from worker.data_plane.plan.attachment_records import (
    NO_RECORD,
    EndpointRecord,
    Records,
)
from worker.data_plane.plan.node_state import LocalTask
from worker.data_plane.plan.object_names import engine_network_name_for
from worker.data_plane.plane import DataPlane
from worker.interfaces import AttachedContainer, EngineError, EngineNetworks, SandboxError

log = logging.getLogger(__name__)

RECONCILE_INTERVAL = 10.0
CREATE_TIMEOUT = 60.0
"""Seconds that the engine has to create a container after its address is allocated."""
START_TIMEOUT = 10.0
"""Seconds for which a container keeps its addresses when it is new, or about to be started."""
RELEASE_DELAY = 1.0
"""Seconds for which an exited container keeps its addresses, because it may be in a `docker restart`."""
_RELEASE_WAITS = (0.0, 0.5, 1.0, 1.5)
"""Seconds between the attempts to get an address that another node may be about to release."""
_ERRORS = (ShoalError, SandboxError, OSError)

CallLeader = Callable[[Any, Any], Awaitable[Any]]
"""Calls an RPC on the leader, given the method and the request."""


class _Hold(NamedTuple):
    """Delays the release of a container's addresses. The container's next run ends it."""

    last_run: str
    until: float
    is_starting: bool = False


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
        records_file: Path,
    ) -> None:
        self._plane = plane
        self._engine = engine
        self._node_id = node_id
        self._call_leader = call_leader
        self._clock = clock
        self._generate_id = generate_id
        self._records_file = records_file
        self.records = read_records(records_file)
        self._pending_since: dict[Id, float] = {}
        """Monotonic start time of each attachment whose container has not been created yet.

        Prevents reconciliation from releasing these attachments prematurely.
        """
        self._is_static: dict[Id, bool | None] = {}
        """`EndpointRecord.is_static` for the attachments that this process has made."""
        self._reported: dict[Id, NetworkAttachment | None] = {}
        """The leader's answers, which can be ahead of the node's view. None for a detached attachment."""
        self._holds: dict[str, _Hold] = {}
        self._last_search: object = None
        """The last event and the networks at the time that the engine was last asked for containers."""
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
        return await self._retry_after_releases(
            partial(self._attach, request, upstreams, is_static=bool(address))
        )

    async def detach(self, attachment_id: Id) -> None:
        """Release an address that no container has."""
        self._pending_since.pop(attachment_id, None)
        self._is_static.pop(attachment_id, None)
        # Remove the rules first, because the managers may reassign the address immediately.
        await self._plane.remove(attachment_id)
        await self._call_leader(Attachments.detach, DetachRequest(id=attachment_id))
        self._reported[attachment_id] = None

    async def prepare_start(self, reference: str) -> None:
        """Give a container its addresses, and keep them until it has started. Raises ShoalError."""
        container = await self._engine.inspect_attached(reference) if self.records else None
        if container is None or container.container_id not in self.records:
            return
        container_id = container.container_id

        def hold() -> None:
            self._holds[container_id] = _Hold(
                container.last_run, self._clock.monotonic() + START_TIMEOUT, is_starting=True
            )

        async def reconnect() -> None:
            async with self._reconcile_lock:
                await self._observe()
                await self._reconnect(container)
                hold()

        hold()
        # A container that has its addresses must start even while a pass waits for the managers.
        if self.records[container_id].released:
            await self._retry_after_releases(reconnect)

    async def forget_released(self, container_id: str, network: str) -> bool:
        """Take a container off a network on which it has no address. Return False if there is none."""
        async with self._reconcile_lock:
            record = self.records.get(container_id, NO_RECORD)
            for key, endpoint in record.released.items():
                if network in (key, key[:12], endpoint.network_name):
                    endpoints = {other: item for other, item in record.endpoints.items() if other != key}
                    await self._save({**self.records, container_id: replace(record, endpoints=endpoints)})
                    return True
        return False

    # -- addresses -------------------------------------------------------------------------------------------
    async def _retry_after_releases[T](self, allocate: Callable[[], Awaitable[T]]) -> T:
        for seconds in _RELEASE_WAITS:
            try:
                return await allocate()
            except ShoalError as error:
                if error.code not in ("address_in_use", "subnet_exhausted"):
                    raise
            await self.reconcile(release_now=True)
            await self._clock.sleep(seconds)
        return await allocate()

    async def _attach(
        self, request: AttachRequest, upstreams: tuple[str, ...], *, is_static: bool | None
    ) -> tuple[AttachResponse, str]:
        self._pending_since[request.id] = self._clock.monotonic()
        try:
            attached: AttachResponse = await self._call_leader(Attachments.attach, request)
            self._reported[request.id], self._is_static[request.id] = attached.attachment, is_static
            # The data plane models an attached container as a task without a service.
            local = LocalTask(
                task_id=request.id,
                service_id="",
                container_name=request.name,
                addresses={attached.network.network_id: attached.attachment.address},
                upstreams=tuple(server for server in upstreams if server != attached.network.gateway),
                is_attachment=True,
            )
            return attached, await self._plane.prepare_attachment(local, [attached.network])
        except (SandboxError, EngineError) as error:
            await self.detach(request.id)
            raise FailedPrecondition(
                f"cannot set up network {request.network} on this node: {error}",
                code="network_setup_failed",
                network=request.network,
            ) from error
        except ShoalError:
            # If the leader did commit the attachment, the next reconcile pass releases it.
            self._pending_since.pop(request.id, None)
            raise

    async def _claim(self, container: AttachedContainer, network_id: Id, address: str) -> AttachResponse:
        """Allocate an address for a recorded endpoint. The next pass releases it unless it is in use."""
        record = self.records[container.container_id]
        endpoint = record.endpoints[network_id]
        settings = container.endpoints.get(engine_network_name_for(network_id), endpoint.settings)
        request = AttachRequest(
            id=self._generate_id(),
            network=network_id,
            name=container.name,
            aliases=plan.list_aliases(container, settings),
            address=address,
        )
        try:
            attached, _ = await self._attach(request, record.upstreams or (), is_static=endpoint.is_static)
        except NotFound as error:
            name = endpoint.network_name
            raise NotFound(
                f"network {name} not found: it was removed while container {container.name} was stopped. "
                "Recreate the container. Disconnecting it is enough only if this was not its first network",
                kind="network",
                name=name,
            ) from error
        self._pending_since.pop(request.id, None)
        return attached

    async def _reconnect(self, container: AttachedContainer) -> None:
        """Restore the container's released endpoints, with their last addresses if those are free."""
        for network_id, endpoint in self.records.get(container.container_id, NO_RECORD).released.items():
            try:
                attached = await self._claim(container, network_id, endpoint.address)
            except Conflict:
                if endpoint.is_static:
                    raise
                attached = await self._claim(container, network_id, "")
            bridge = engine_network_name_for(network_id)
            settings = plan.build_endpoint_settings(endpoint.settings, attached)
            await self._engine.connect_attached(container.container_id, bridge, settings)
        await self._observe()

    async def _disconnect(self, container: AttachedContainer, endpoints: Mapping[Id, EndpointRecord]) -> None:
        """Take addresses from a container, after which no container matches their attachments."""
        record = self.records[container.container_id]
        released = {
            key: replace(
                endpoint, is_released=True, settings=container.endpoints[engine_network_name_for(key)]
            )
            for key, endpoint in endpoints.items()
        }
        record = replace(record, endpoints={**record.endpoints, **released})
        await self._save({**self.records, container.container_id: record})
        for key in endpoints:
            await self._engine.force_disconnect(container.container_id, engine_network_name_for(key))

    async def _save(self, records: Records) -> None:
        previous, self.records = self.records, records
        try:
            if records != previous:
                await asyncio.to_thread(write_records, self._records_file, records)
        except OSError:
            self.records = previous
            raise

    async def _report(
        self, attachment_id: Id, network_id: Id, container: AttachedContainer, *, force: bool = False
    ) -> None:
        """Send the container's names and state to the leader, if they have changed."""
        known = self._reported.get(attachment_id)
        if known is None and (network := self._plane.state.view.networks.get(network_id)):
            known = next((item for item in network.attachments if item.id == attachment_id), None)
        if known is None:
            return
        current = plan.describe_attachment(known, network_id, container)
        if force or current != known:
            request = AttachRequest(
                id=known.id,
                network=network_id,
                name=current.name,
                aliases=current.aliases,
                address=known.address,
                stopped=current.stopped,
            )
            self._reported[known.id] = (await self._call_leader(Attachments.attach, request)).attachment

    # -- reconciliation --------------------------------------------------------------------------------------
    async def run(self) -> None:
        async with background(self._watch_engine_events):
            while True:
                revision, started_at = self._wakeups.revision, self._clock.monotonic()
                await self.reconcile()
                now = self._clock.monotonic()
                due = min(
                    (hold.until for hold in self._holds.values() if hold.until > started_at), default=inf
                )
                await wait_first(
                    partial(
                        self._clock.sleep, min(max(due - now, 0.0), align_interval(now, RECONCILE_INTERVAL))
                    ),
                    partial(self._wakeups.wait_change, revision),
                )

    async def _watch_engine_events(self) -> None:
        """Trigger a reconcile pass on each engine event."""
        while True:
            try:
                async for _ in self._engine.watch_attached():
                    self._wakeups.set(self._wakeups.value + 1)
            except EngineError as error:  # periodic reconciliation continues
                log.debug("failed to watch containers on attachable networks: %s", error)
            await self._clock.sleep(1.0)

    async def reconcile(self, *, release_now: bool = False) -> None:
        """Run one pass. With `release_now`, stopped containers release their addresses without a delay."""
        # Both `run` and the network mapper call this method.
        async with self._reconcile_lock:
            try:
                containers = await self._observe()
                records, attachments = self.records, self._local_attachments()
                for container in containers:
                    try:
                        await self._follow(container, attachments, release_now=release_now)
                    except Unavailable:
                        raise
                    except _ERRORS as error:
                        log.warning(
                            "failed to update the networks of container %s: %s", container.name, error
                        )
                if self.records is not records or self._local_attachments().keys() != attachments.keys():
                    await self._observe()
            except _ERRORS as error:
                log.warning("failed to reconcile network attachments: %s", error)

    async def _observe(self) -> Sequence[AttachedContainer]:
        """Record and return the containers, program their rules, and detach what no container has."""
        before = self._local_attachments()
        network_ids = {key for key, network in self._plane.state.networks.items() if network.attachable}
        search = self._wakeups.value, frozenset(network_ids)
        if not before and not self.records and search == self._last_search:
            return ()
        network_ids.update(*(task.addresses for task in before.values()))
        network_ids.update(*(record.endpoints for record in self.records.values()))
        containers = await self._engine.list_attached(
            set(map(engine_network_name_for, network_ids)), self.records.keys()
        )
        self._last_search = search

        local, networks, records = self._local_attachments(), self._plane.state.networks, {}
        for container in containers:
            own, record = (
                plan.find_attachments(local, container),
                self.records.get(container.container_id, NO_RECORD),
            )
            record = plan.update_record(record, container, own, networks, self._is_static)
            if record != NO_RECORD and not container.is_task:
                records[container.container_id] = record
            local |= {task.task_id: replace(task, upstreams=record.upstreams or ()) for task in own.values()}
        existing = plan.match_containers(
            local, containers, {key: item.gateway for key, item in networks.items()}
        )
        for attachment_id in existing:
            self._pending_since.pop(attachment_id, None)

        # Keep detached entries, without a PID, so that the rules of a container that is still on another
        # network are not interrupted.
        attachments = {}
        for task_id, task in self._plane.state.tasks.items():
            if task.is_attachment and task_id not in existing:
                attachments[task_id] = replace(task, pid=0, namespace=0)
        await self._plane.set_attachments({**attachments, **existing})
        await self._save(records)
        self._holds = {key: hold for key, hold in self._holds.items() if key in records}

        now = self._clock.monotonic()
        for attachment_id in (before.keys() & local.keys()) - existing.keys():
            # Attachments not created by this daemon process get no grace period.
            if now - self._pending_since.get(attachment_id, -inf) >= CREATE_TIMEOUT:
                await self.detach(attachment_id)
        listed = plan.get_local_attachments(self._plane.state, self._node_id)
        self._reported = {key: item for key, item in self._reported.items() if key in listed}
        return containers

    async def _follow(
        self, container: AttachedContainer, attachments: Mapping[Id, LocalTask], *, release_now: bool
    ) -> None:
        """Make a container's attachments match its state and its names."""
        record, own = (
            self.records.get(container.container_id, NO_RECORD),
            plan.find_attachments(attachments, container),
        )
        connected = {key: endpoint for key, endpoint in record.endpoints.items() if not endpoint.is_released}
        is_due = bool(connected) and self._is_release_due(container, release_now=release_now)
        for network_id, task in own.items():
            # Without managers, this fails, and the container keeps the addresses that it needs to start.
            await self._report(task.task_id, network_id, container, force=is_due)
        if not self._plane.state.view.version:
            return  # after a reboot, the managers have yet to list the attachments
        # A start may have been requested meanwhile.
        if is_due and self._is_release_due(container, release_now=release_now):
            del self._holds[container.container_id]
            await self._disconnect(container, connected)
            return
        # The managers don't know an address that was assigned through the engine's own socket.
        for key in connected.keys() - own.keys():
            if not await self._try_adopt(container, key, connected[key].address):
                await self._disconnect(container, {key: connected[key]})
        if container.needs_addresses and self.records.get(container.container_id, NO_RECORD).released:
            await self._reconnect(container)

    async def _try_adopt(self, container: AttachedContainer, network_id: Id, address: str) -> bool:
        """Reserve the address that a container already has. Return False if it isn't available."""
        if address:
            with suppress(Conflict):
                await self._claim(container, network_id, address)
                return True
        return False

    def _is_release_due(self, container: AttachedContainer, *, release_now: bool) -> bool:
        """Return True if the container should give up its addresses. Starts the delay if necessary."""
        if container.needs_addresses:
            return False
        now, hold = self._clock.monotonic(), self._holds.get(container.container_id)
        if hold is None or hold.last_run != container.last_run:
            delay = RELEASE_DELAY if container.stopped else START_TIMEOUT
            hold = self._holds[container.container_id] = _Hold(container.last_run, now + delay)
        return now >= hold.until or (release_now and not hold.is_starting)

    def _local_attachments(self) -> dict[Id, LocalTask]:
        """Return this node's attachments, whether known locally or only to the managers."""
        listed = plan.get_local_attachments(self._plane.state, self._node_id)
        return {key: task for key, task in listed.items() if self._reported.get(key, task) is not None}
