"""Swarm backend for the Docker API.

Implements the `docker_api` interfaces `resources.interfaces.AdminSwarm` and `resources.system.SwarmStatus` on
top of the node lifecycle. It leaves the work that needs the manager's code to `manager_requests`.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import is_not
from typing import Any, Protocol

from node_agent.docker_api.resources.errors import with_grpc_prefix
from node_agent.docker_api.resources.events.event_log import EventLog
from node_agent.host.addresses import split_port
from node_agent.host.replica_meter import Replica, ReplicaUsage
from node_agent.membership.join import check_managers_respond, join_cluster
from node_agent.membership.leave import leave_cluster
from node_agent.membership.lifecycle import STILL_JOINING, NodeLifecycle
from node_agent.membership.pending_join import PendingJoin
from node_agent.membership.worker_component import WorkerSide
from node_agent.network_attachments.controller import NetworkAttachments
from node_agent.process import system
from node_agent.state.copies import list_upgrade_snapshots
from node_agent.state.keylock import format_unlock_key
from node_agent.state.quarantine import list_quarantined_logs
from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue, wait_any_change
from shoal_common.api.assignment import AssignedTask, LogChunk
from shoal_common.api.contracts import ImageRetention, VolumeNames, Volumes
from shoal_common.api.errors import Conflict, ManagerStopped, ShoalError, Unavailable
from shoal_common.api.external_addresses import (
    parse_public_address,
    select_external_address,
    select_own_address,
)
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import Id
from shoal_common.api.images.image_gc import NodeImage, RetentionRequest, RetentionResponse
from shoal_common.api.images.images import ImageProgress
from shoal_common.api.network.wireguard import is_hostname, is_mesh_address, parse_endpoint_host
from shoal_common.api.operations.membership import InitRequest, JoinRequest, LocalState, ManagerView
from shoal_common.api.outcome import Outcome
from shoal_common.api.storage.cluster_backups import RecoveryFile
from shoal_common.rpc.identity import Identity
from worker.data_plane.connection_probe import ConnectionProbe
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.web.metrics import SiteMetrics
lazy from manager.manager import Manager
lazy from manager.raft.status import RaftStatus
lazy from manager.store.snapshot import Snapshot
lazy from manager.streams.image_broker import ImageLocation
lazy from manager.streams.logs.selection import LogRequest
lazy from manager.streams.stream_broker import NodeStream
lazy from manager.volumes.backups.nodes import RepositoryBackup
lazy from shoal_common.api.commands import Command

UNLOCK_TIMEOUT = 5.0
"""Seconds to wait for an unlocked manager to become active, or for an autolock change to be applied."""
_SNAPSHOT_DEBOUNCE_DELAY = 0.1
"""Seconds between the checks of `wait_for_local_snapshot`, which would otherwise follow every write."""


class ManagerRequests(Protocol):
    """The requests that need the manager's code."""

    def list_warnings(self, snapshot: Snapshot) -> Iterable[str]: ...
    def describe_cluster(self, snapshot: Snapshot) -> Mapping[str, Any]: ...
    def filter_sticky_volumes(self, snapshot: Snapshot, names: Sequence[str]) -> Sequence[str]: ...
    def filter_needed_images(self, snapshot: Snapshot, images: Sequence[NodeImage]) -> Sequence[str]: ...
    def issue_team_certificate(self, snapshot: Snapshot, names: Sequence[str]) -> Identity: ...
    async def execute(self, manager: Manager, command: Command) -> Outcome: ...
    async def remove_network(self, network_id: Id) -> None: ...
    async def init(self, request: InitRequest) -> Id: ...
    async def preview_restore(self, request: InitRequest) -> Snapshot: ...
    async def list_cluster_backups(self, recovery: RecoveryFile) -> Sequence[RepositoryBackup]: ...


class SwarmBackend:
    """Serves swarm requests on a manager, a worker or a node that is not in a swarm."""

    requests: ManagerRequests
    """Set when the manager role is loaded, and so before a manager runs or one of its routes is served."""

    def __init__(
        self,
        lifecycle: NodeLifecycle,
        *,
        clock: Clock,
        advertise: str = "",
        feature_level: int = FEATURE_LEVEL,
        get_host_problems: Callable[[], Sequence[str]] = tuple,
        get_previous_node_ids: Callable[[], Awaitable[Sequence[Id]]] | None = None,
        check_can_join: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`advertise` is the default advertise address or interface for a join.

        For `get_previous_node_ids`, see `membership.join`.
        """
        self._lifecycle = lifecycle
        self._clock = clock
        self._advertise = advertise
        self._feature_level = feature_level
        self._get_host_problems = get_host_problems
        self._get_previous_node_ids = get_previous_node_ids
        self._check_can_join = check_can_join
        self._membership_lock = asyncio.Lock()
        """Serializes init, join, leave and unlock, which each read and then change the membership state."""
        self._is_joining = False
        """True while a join request is in flight."""
        self.pending_join = PendingJoin(self._join, check_managers_respond, self._membership_lock, clock)

    # -- state -----------------------------------------------------------------------------------------------
    @property
    def state(self) -> LocalState:
        lifecycle = self._lifecycle
        if lifecycle.state.keys.is_locked:
            return LocalState.LOCKED
        if lifecycle.enrollment is None:
            if self._is_joining or self.pending_join.is_active:
                return LocalState.PENDING
            return LocalState.INACTIVE
        if lifecycle.is_active:
            return LocalState.ACTIVE
        return LocalState.ERROR if lifecycle.start_error else LocalState.PENDING

    @property
    def node_id(self) -> Id:
        if not self._lifecycle.enrollment:
            return ""
        return self._lifecycle.enrollment.metadata.node_id

    @property
    def node_addr(self) -> str:
        if not self._lifecycle.enrollment:
            return ""
        return split_port(self._lifecycle.enrollment.metadata.advertise_addr)[0]

    @property
    def _external_addr(self) -> str:
        """Like `node_addr`, but outside the WireGuard mesh. Scripts pass it to `swarm join`."""
        node = self._lifecycle.node
        status = None if node is None else node.wireguard_status
        return self.node_addr if status is None else select_own_address(status)

    @property
    def is_manager(self) -> bool:
        return self._lifecycle.is_manager

    @property
    def error(self) -> str:
        return self._lifecycle.status_error or self.pending_join.error

    def remote_managers(self) -> Mapping[Id, str]:
        """Return each manager's last known address. Also available on workers."""
        node = self._lifecycle.node
        if node is None:
            return {}
        managers = node.manager.manager_addrs() if node.manager else node.managers()
        return {manager.node_id: manager.addr for manager in managers}

    @property
    def no_leader_reason(self) -> str:
        return self._lifecycle.require_manager().no_leader_reason if self.is_manager else ""

    def managers(self) -> Mapping[Id, ManagerView]:
        if not self.is_manager:
            return {}
        return {
            node_id: ManagerView(
                addr=member.addr, leader=member.leader, reachable=member.reachable, behind=member.lag
            )
            for node_id, member in self._lifecycle.require_manager().members().items()
        }

    def ping(self) -> str:
        state = self.state
        if state is not LocalState.ACTIVE:
            return state.value
        return "active/manager" if self.is_manager else "active/worker"

    def warnings(self) -> Sequence[str]:
        warnings, snapshot = [*self._get_host_problems()], self.local_snapshot()
        if snapshot is not None:
            warnings += self.requests.list_warnings(snapshot)
        for path in list_quarantined_logs(self._lifecycle.state.root):
            warnings.append(
                f"this node has a quarantined Raft log in {path}. Run `shoald quarantine` for details"
            )
        return [f"WARNING: {warning}" for warning in warnings]

    async def info(self) -> Mapping[str, Any]:
        """Return the `Swarm` section of `docker info`.

        A worker reports only its own membership and the manager addresses.
        """
        await self._lifecycle.wait_settled()
        snapshot = self.local_snapshot()
        managers = [
            _manager_to_json(snapshot, *manager) for manager in sorted(self.remote_managers().items())
        ]
        swarm_info: dict[str, Any] = {
            "NodeID": self.node_id,
            "NodeAddr": self._external_addr,
            "LocalNodeState": self.state.value,
            "ControlAvailable": self.is_manager,
            "Error": self.error,
            "RemoteManagers": managers or None,
        }
        if snapshot is not None:
            swarm_info |= self.requests.describe_cluster(snapshot)
        return swarm_info

    # -- local worker ----------------------------------------------------------------------------------------
    @property
    def _worker_side(self) -> WorkerSide | None:
        if self._lifecycle.node is None:
            return None
        return self._lifecycle.node.worker_side

    @property
    def session_addr(self) -> str:
        """Address of the manager that has this node's session, or "" if there is no session."""
        manager = None if self._worker_side is None else self._worker_side.session.manager.value
        return "" if manager is None else manager.addr

    def live_tasks(self) -> int:
        """Return the number of live tasks on this node."""
        worker_side = self._worker_side
        return 0 if worker_side is None else len(worker_side.worker.live_tasks)

    async def measure_replicas(self) -> Mapping[Replica, ReplicaUsage]:
        worker_side = self._worker_side
        return {} if worker_side is None else await worker_side.measure_replicas()

    async def fetch_ingress_metrics(self) -> dict[str, SiteMetrics]:
        """Return this node's HTTP ingress metrics, keyed by service."""
        worker_side = self._worker_side
        return {} if worker_side is None else await worker_side.plane.get_ingress_metrics()

    async def fetch_relayed_bytes(self) -> Mapping[tuple[str, str], int]:
        """Return the bytes that this node has relayed, keyed by pair of node names."""
        worker_side = self._worker_side
        if worker_side is None:
            return {}
        peers = worker_side.plane.state.view.peers
        pairs = {}
        for nodes, size in (await worker_side.plane.get_relayed_bytes()).items():
            first, second = sorted(peers[node].hostname for node in nodes)
            pairs[first, second] = size
        return pairs

    @property
    def attachments(self) -> NetworkAttachments | None:
        """This node's attachments of standalone containers to swarm networks."""
        worker_side = self._worker_side
        return None if worker_side is None else worker_side.attachments

    async def sticky_volumes(self, names: Sequence[str]) -> Sequence[str]:
        """Return the sticky volumes among `names`. Raises ShoalError if no manager responds."""
        if self.state is LocalState.INACTIVE:
            return ()
        worker_side = self._require_worker_side()
        if self.is_manager:
            return self.requests.filter_sticky_volumes(await self.read(), names)
        response: VolumeNames = await worker_side.call_leader(Volumes.sticky, VolumeNames(names=tuple(names)))
        return response.names

    async def fetch_needed_images(self, images: Sequence[NodeImage]) -> Sequence[str]:
        if self.state is LocalState.INACTIVE:
            return ()
        # A manager with a full disk may have lost its quorum, and must still be able to free space.
        if (snapshot := self.local_snapshot()) is not None:
            return await asyncio.to_thread(self.requests.filter_needed_images, snapshot, images)
        request = RetentionRequest(images=tuple(images), is_manual=True)
        response: RetentionResponse = await self._require_worker_side().call_leader(
            ImageRetention.check, request
        )
        return response.needed

    def _require_worker_side(self) -> WorkerSide:
        if self._worker_side is None:
            raise Unavailable(
                f"this node is {self.state.value}", code="node_not_active", state=self.state.value
            )
        return self._worker_side

    def get_connection_probe(self) -> ConnectionProbe:
        return self._require_worker_side().probe

    def get_plane_state(self) -> NodeNetworkState:
        worker_side = self._worker_side
        return NodeNetworkState() if worker_side is None else worker_side.plane.state

    def list_local_tasks(self) -> Sequence[AssignedTask]:
        worker_side = self._worker_side
        return () if worker_side is None else worker_side.worker.live_assignments

    def network_names(self) -> Mapping[Id, str]:
        """Return the names of the swarm networks known to this node, keyed by ID."""
        snapshot, worker_side = self.local_snapshot(), self._worker_side
        if snapshot is not None:
            return {network.id: network.spec.name for network in snapshot.networks.values()}
        if worker_side is None:
            return {}
        # Workers only know the networks of their own tasks.
        return {network_id: network.name for network_id, network in worker_side.plane.state.networks.items()}

    # -- local manager ---------------------------------------------------------------------------------------
    def manager(self) -> Manager:
        """Return the local manager, which serves most administrative requests directly."""
        return self._lifecycle.require_manager()

    async def read(self) -> Snapshot:
        stopped_manager: Manager | None = None
        while True:
            manager = await self._lifecycle.wait_for_manager(previous=stopped_manager)
            try:
                return await manager.read()
            except ManagerStopped:
                stopped_manager = manager

    def local_snapshot(self) -> Snapshot | None:
        node = self._lifecycle.node
        manager = None if node is None else node.manager
        return None if manager is None else manager.local_snapshot()

    async def wait_for_local_snapshot(self, predicate: Callable[[Snapshot], bool]) -> None:
        """Wait until this node is a manager and its snapshot satisfies `predicate`."""
        while (snapshot := self.local_snapshot()) is None or not predicate(snapshot):
            watched: list[WatchedValue[Any]] = [self._lifecycle.current_node]
            if (node := self._lifecycle.node) is not None:
                watched.append(node.current_manager)
                if node.manager is not None:
                    watched.append(node.manager.store.latest)
            await wait_any_change(*((value, value.revision) for value in watched))
            await self._clock.sleep(_SNAPSHOT_DEBOUNCE_DELAY)

    async def watch_store(self, observe: Callable[[Snapshot], None]) -> None:
        """Call `observe` with every snapshot while this node is a manager. Never returns."""

        async def follow(manager: Manager) -> None:
            async for snapshot in manager.store.watch_all():
                observe(snapshot)

        while True:
            await self.wait_for_local_snapshot(lambda _: True)
            if (node := self._lifecycle.node) is not None and (manager := node.manager) is not None:
                await wait_first(
                    partial(follow, manager),
                    partial(node.current_manager.wait_until, partial(is_not, manager)),
                )

    def raft_status(self) -> RaftStatus | None:
        return self._lifecycle.require_manager().raft_status() if self.is_manager else None

    async def wake_event_watchers(self, events: EventLog) -> None:
        """Wake the event log's watchers when the leader or this node's membership changes. Never returns."""
        while True:
            watched: list[WatchedValue[Any]] = [self._lifecycle.current_node]
            if (node := self._lifecycle.node) is not None:
                watched.append(node.current_manager)
                if node.manager is not None:
                    watched.append(node.manager.leadership)
            await wait_any_change(*((value, value.revision) for value in watched))
            events.wake()

    async def execute(self, command: Command) -> Outcome:
        try:
            manager = await self._lifecycle.wait_for_manager()
            return await self.requests.execute(manager, command)
        except ShoalError as error:
            raise with_grpc_prefix(error) from error

    def logs(self, request: LogRequest) -> AsyncIterator[LogChunk]:
        return self._lifecycle.require_manager().log_broker.subscribe(request)

    async def connect(
        self, task_id: Id, local_stream: ByteStream, *, node_id: Id = "", port: int = 0
    ) -> NodeStream:
        return await self._lifecycle.require_manager().stream_broker.connect(
            task_id, local_stream, node_id=node_id, port=port
        )

    async def find_image(self, reference: str, *, everywhere: bool) -> Sequence[ImageLocation]:
        nodes = None if everywhere else [self.node_id]
        return await self._lifecycle.require_manager().images.locate_image(reference, node_ids=nodes)

    async def locate_image_copies(self, reference: str) -> Sequence[ImageLocation]:
        return await self._lifecycle.require_manager().images.locate_copies(reference)

    def transfer_image(self, reference: str, node_id: Id) -> AsyncGenerator[ImageProgress]:
        return self._lifecycle.require_manager().images.distribute_image(reference, node_id)

    def generate_id(self) -> Id:
        return system.generate_id()

    def generate_secret(self) -> str:
        return system.generate_token_secret()

    def generate_unlock_key(self) -> str:
        return format_unlock_key(system.generate_key())

    # -- membership ------------------------------------------------------------------------------------------
    async def init(self, request: InitRequest) -> Id:
        async with self._membership_lock:
            self.pending_join.cancel()
            return await self.requests.init(request)

    async def preview_restore(self, request: InitRequest) -> Snapshot:
        return await self.requests.preview_restore(request)

    async def list_cluster_backups(self, recovery: RecoveryFile) -> Sequence[RepositoryBackup]:
        return await self.requests.list_cluster_backups(recovery)

    async def join(self, request: JoinRequest, *, keep_trying: bool = False) -> Sequence[str]:
        async with self._membership_lock:
            self.pending_join.cancel()
            try:
                return await self._join(request)
            except Unavailable as error:
                if not keep_trying or error.details.get("reason") != "timeout":
                    raise
                self.pending_join.start(request, str(error))
                raise Unavailable(f"{STILL_JOINING} ({error})", code="join_timeout") from error

    async def _join(self, request: JoinRequest) -> Sequence[str]:
        # A token does not reveal its role, so any join may need the manager's code.
        if self._check_can_join is not None:
            self._lifecycle.check_not_enrolled()
            await self._check_can_join()
        self._is_joining = True
        try:
            return await join_cluster(
                self._lifecycle,
                request,
                advertise=self._advertise,
                clock=self._clock,
                feature_level=self._feature_level,
                previous_node_ids=await self._get_previous_node_ids()
                if self._get_previous_node_ids is not None
                else (),
            )
        finally:
            self._is_joining = False

    async def leave(self, *, force: bool) -> Sequence[str]:
        root = self._lifecycle.state.root
        snapshots = list_upgrade_snapshots(root)
        async with self._membership_lock:
            if self.pending_join.is_active:
                self.pending_join.cancel()
            else:
                await leave_cluster(self._lifecycle, force=force)
        return [
            *(f"deleted {path}, the snapshot for a downgrade" for path in snapshots if not path.exists()),
            *(
                f"the quarantined Raft log in {path} contains the swarm's secrets. It stays until you run "
                "`shoald quarantine rm`"
                for path in list_quarantined_logs(root)
            ),
        ]

    async def unlock(self, key: str) -> None:
        """Unlock the manager and wait briefly for it to become active.

        Activation may require unlocking other managers.
        """
        async with self._membership_lock:
            if not self._lifecycle.state.keys.is_locked:
                self._lifecycle.require_manager()  # raises Docker's error on non-managers
                raise Conflict("swarm is not locked", code="swarm_not_locked")
            self._lifecycle.unlock(key)
            with suppress(Unavailable):
                await self._lifecycle.wait_active(timeout=UNLOCK_TIMEOUT)


def _manager_to_json(snapshot: Snapshot | None, node_id: Id, addr: str) -> Mapping[str, str]:
    """Return an entry of `RemoteManagers`. With WireGuard or NAT, it has the host for clients, or ""."""
    manager = {"NodeID": node_id, "Addr": addr}
    node = None if snapshot is None else snapshot.nodes.get(node_id)
    if node is not None and (public := parse_public_address(node.spec.labels)):
        return {**manager, "ExternalAddr": public}
    if snapshot is None or snapshot.cluster is None or not snapshot.cluster.wireguard:
        return manager
    host = parse_endpoint_host(addr)
    if not is_hostname(host) and is_mesh_address(host, snapshot.cluster.wireguard):
        host = "" if node is None or node.description.wireguard is None else select_external_address(node)
    return {**manager, "ExternalAddr": host}
