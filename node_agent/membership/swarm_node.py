"""A running cluster member, from enrollment until its role changes or it leaves.

After a role change, the daemon starts a new `SwarmNode` with the new certificate. Its worker adopts the
running containers, as after any restart, so they are unaffected.
"""

import asyncio
import enum
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from node_agent.dependencies import NodeDependencies
from node_agent.host.addresses import is_local_address, split_port
from node_agent.manager_client import call_leader
from node_agent.membership.address_follower import wait_for_new_address
from node_agent.membership.container_cleanup import remove_task_containers
from node_agent.membership.rejoin_hints import UNKNOWN_AFTER_RECOVERY
from node_agent.membership.renew import CertificateRenewer, renew_expired_certificate, renew_via_leader
from node_agent.membership.retry import STABLE_UPTIME, RetryTracker
from node_agent.membership.session_diagnostics import SessionDiagnostics
from node_agent.membership.split_brain_rejoin import SplitBrainRejoiner
from node_agent.membership.wireguard import NodeWireGuard, apply_wireguard_assignment
from node_agent.membership.worker_component import WorkerSide, run_worker
from node_agent.state.directory import NodeMetadata
from node_agent.state.key_files import KeyFiles
from shoal_common.aio.loop_supervisor import Auxiliary, Critical, NodeLoop
from shoal_common.aio.supervise import background, wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import (
    SHUTDOWN_AWAY_MS,
    Endpoints,
    LogStreamRequest,
    MaintenanceOrder,
    ManagerAddr,
    ManagersChanged,
    OpenStreamRequest,
    RebootOrder,
    Welcome,
)
from shoal_common.api.contracts import Ack, Membership, WireGuardAssignment
from shoal_common.api.errors import DuplicateNode, Fenced, NodeRemoved, ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import WireGuardPlan, WireGuardStatus
from shoal_common.api.operations.recoveries import QuarantinedLog
from shoal_common.api.reports import MANAGER_FAILURE_PREFIX
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, parse_certificate
from shoal_common.rpc.pool import ConnectionPool
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.tasks.journal import read_last_recovery
from worker.tasks.lifecycle import is_exclusive
lazy from manager.manager import Manager

log = logging.getLogger(__name__)

RESTART_AWAY_MS = 60_000
"""Grace period for a daemon restart before the node's tasks are rescheduled.

A restart took 41 s on a host with 35 runnable processes per CPU. Containers keep running in the meantime, so
a long grace period is cheap. Host shutdown uses `SHUTDOWN_AWAY_MS` instead.
"""
LOCKED_AWAY_MS = 300_000
"""Restart grace period for a manager that an operator must unlock."""
HANDOVER_TIMEOUT = 4.0
"""Seconds allowed for transferring leadership before the node stops or leaves."""
ANNOUNCE_TIMEOUT = 6.0
"""Seconds allowed for committing the announcement: enough to detect a dead leader and reach the next one."""
TASK_SHUTDOWN_TIMEOUT = 60.0
"""Seconds that a leaving node waits for its tasks to stop before killing their containers."""


class Enrollment(NamedTuple):
    """A node's cluster membership, from which a `SwarmNode` is built."""

    metadata: NodeMetadata
    identity: Identity
    availability: str = ""
    """Availability requested at join time. Applied only once; the managers store it afterwards."""


class ExitReason(enum.Enum):
    """Reason why `SwarmNode.run` returned."""

    ROLE_CHANGED = "role changed"
    REMOVED = "removed from the swarm"
    FENCED = "fenced by a forced recovery"
    STEPPED_DOWN = "told to abandon its forced recovery"
    LEFT = "left"


class MemberRole(Protocol):
    """The part of the manager role that runs a Raft member. See `manager_component` and `rebuild`."""

    def run_manager(
        self,
        deps: NodeDependencies,
        node: NodeMetadata,
        *,
        identity: WatchedValue[Identity],
        pool: ConnectionPool,
        managers: Callable[[], Sequence[ManagerAddr]],
        rejoiner: SplitBrainRejoiner,
        on_demoted: Callable[[], None],
        on_unknown_node: Callable[[NodeRemoved], None],
    ) -> AbstractAsyncContextManager[Manager]: ...

    def quarantine_rolled_back_log(self, deps: NodeDependencies) -> AbstractContextManager[None]: ...

    def summarize_log(self, swarm_dir: Path, keys: KeyFiles) -> QuarantinedLog | None: ...

    def rebuild_identity(
        self, swarm_dir: Path, keys: KeyFiles, *, now: int
    ) -> tuple[NodeMetadata, Identity] | None: ...


class SwarmNode:
    """Runs a node's manager and worker components. Implements `worker.session.SessionListener`."""

    def __init__(
        self, deps: NodeDependencies, enrollment: Enrollment, get_role: Callable[[], MemberRole]
    ) -> None:
        self._deps, self._get_role = deps, get_role
        self._metadata = enrollment.metadata
        """Node metadata, including the latest manager addresses. Every change is persisted."""
        self._availability = enrollment.availability
        self._identity = WatchedValue(enrollment.identity)
        """TLS key, certificate and trusted CAs, read for each new connection.

        Only `_renewer` sets it, after persisting it.
        """
        self.role = parse_certificate(enrollment.identity.certificate).role
        """Fixed for the lifetime of this object. The node exits when its certificate's role changes."""
        self.current_manager: WatchedValue[Manager | None] = WatchedValue(None)
        """None on worker nodes and while the manager is starting."""
        self.worker_side: WorkerSide | None = None
        """None while starting. Starts after the local manager, because its session may connect to it."""
        self.active = WatchedValue(False)
        """True once a manager has accepted the node's session."""
        self._has_inspected_host = False
        """True once the data plane has been set up, which reveals problems such as a blocking firewall."""
        self._diagnostics = SessionDiagnostics(self._identity, self._other_managers, deps.clock)
        self.unknown_node_hint = ""
        """Remediation hint, set if the node may be unknown only because the cluster was recovered from older
        data.
        """
        self._is_demoted = False
        """True once this manager's own cluster has announced its demotion, and therefore has all of its log.

        A certificate alone doesn't show that: a cluster that was recovered without this manager may have
        issued it. The log is then quarantined instead of deleted.
        """
        self._is_leaving = False
        """Set before notifying the managers, so that their reaction (such as a role change) cannot interrupt
        task shutdown.
        """
        self._exit_reason = ExitReason.LEFT
        self._exit_requested = asyncio.Event()
        self._is_manager_clone = False
        self._manager_retries = RetryTracker(deps.clock, deps.rng)
        self._endpoints: asyncio.Queue[Endpoints] = asyncio.Queue()
        """Ordered queue of incremental endpoint updates from the session to the data plane."""
        self._pool = ConnectionPool(lambda: self._identity.value, resolve_address=self._resolve_dial_address)
        self._rejoiner = SplitBrainRejoiner(
            addr=enrollment.metadata.advertise_addr,
            feature_level=deps.feature_level,
            manager=lambda: self.manager,
            pool=self._pool,
            seeds={manager.addr for manager in enrollment.metadata.managers if not manager.node_id},
            rejoin=self._rejoin,
            clock=deps.clock,
        )
        self._wireguard = NodeWireGuard(
            deps,
            enrollment.metadata,
            network_state=self._network_state,
            has_session=self._has_session,
            managers=self.managers,
            on_assignment=self._on_wireguard_assignment,
            on_fenced=self._rejoiner.on_fenced if self.role is Role.MANAGER else None,
            identity=self._identity,
        )
        """Carries inter-node traffic if the cluster uses a WireGuard mesh."""
        self._renewer = CertificateRenewer(
            identity=self._identity,
            renew=self._request_certificate,
            clock=deps.clock,
            rng=deps.rng,
            state=deps.state,
        )

    def _network_state(self) -> NodeNetworkState | None:
        """Return the data plane's network state, or None while it is starting."""
        if self.worker_side is None:
            return None
        return self.worker_side.plane.state

    def _get_peers(self) -> Mapping[Id, Peer]:
        return {} if self.worker_side is None else self.worker_side.plane.state.view.peers

    def _has_session(self) -> bool:
        return self.worker_side is not None and self.worker_side.session.manager.value is not None

    def _resolve_dial_address(self, address: str) -> str:
        """Map this node's advertise address to its listen address if it is not local, as behind NAT."""
        if address != self._metadata.advertise_addr or is_local_address(split_port(address)[0]):
            return address
        host, port = split_port(self._metadata.listen_addr)
        if host in {"", "0.0.0.0", "::"}:
            host = "127.0.0.1"
        return f"{host}:{port}"

    @property
    def manager(self) -> Manager | None:
        return self.current_manager.value

    @property
    def wireguard_status(self) -> WireGuardStatus | None:
        return self._wireguard.status.value

    @property
    def is_registered(self) -> bool:
        """True once the node's description is stored. Its own peer entry then has a hostname."""
        state = self._network_state()
        peer = None if state is None else state.view.peers.get(self._metadata.node_id)
        return peer is not None and bool(peer.hostname)

    @property
    def is_description_pending(self) -> bool:
        """True while this node leads, and has yet to store the problems that it finds at startup."""
        if self.manager is None or not self.manager.is_leader:
            return False
        stored = self.manager.local_snapshot().nodes.get(self._metadata.node_id)
        problems = self._deps.inventory.description.value.problems
        return not self._has_inspected_host or stored is None or stored.description.problems != problems

    @property
    def manager_start_error(self) -> str:
        """Reason why the local manager cannot start. Empty if it can, and on worker nodes."""
        if self.manager is not None and self.manager.is_leader:
            return ""  # a leader is healthy regardless of its uptime
        return self._manager_retries.last_error

    @property
    def has_started(self) -> bool:
        """True once the worker, which starts after the manager, is running."""
        return self.worker_side is not None

    @property
    def session_error(self) -> str:
        """Reason why the node has no session, or "" if it has one."""
        error = self._diagnostics.error
        if self.certificate_error or error is None:
            return self.certificate_error
        # The session runs over WireGuard, so a mesh error is the root cause.
        if self._wireguard.connectivity_error:
            return self._wireguard.connectivity_error
        hint = self._diagnostics.suggest_remediation(self._advertise_host, self.role)
        return "; ".join(filter(None, (str(error), hint)))

    @property
    def lost_address_hint(self) -> str:
        """Remediation hint if the host no longer has its advertise address, or "".

        Does not apply behind NAT, where the address was never local.
        """
        if is_local_address(self._advertise_host) or not self._deps.state.has_owned_address(
            self._advertise_host
        ):
            return ""
        return self._diagnostics.suggest_remediation(self._advertise_host, self.role)

    @property
    def _advertise_host(self) -> str:
        return split_port(self._metadata.advertise_addr)[0]

    @property
    def certificate_error(self) -> str:
        """Reason why managers currently reject the node's certificate, or ""."""
        return "; ".join(filter(None, (self._renewer.validity_error, self._diagnostics.clock_skew_error)))

    def managers(self) -> tuple[ManagerAddr, ...]:
        """Return the last known managers.

        A manager substitutes its own current address, because the reported one may be stale.
        """
        managers = self._metadata.managers if self.worker_side is None else self.worker_side.session.managers
        if self.role is not Role.MANAGER:
            return managers
        others, local_node = [], ManagerAddr(node_id=self._metadata.node_id, addr="")
        for manager in managers:
            if manager.node_id == local_node.node_id:
                local_node = manager
            else:
                others.append(manager)
        return (*others, replace(local_node, addr=self._metadata.advertise_addr))

    def _other_managers(self) -> Sequence[ManagerAddr]:
        return [manager for manager in self.managers() if manager.node_id != self._metadata.node_id]

    # -- main loop -------------------------------------------------------------------------------------------
    async def run(self, wait_stopped: Callable[[], Awaitable[None]]) -> ExitReason:
        """Run until the node's role changes, the node is removed, or `wait_stopped` returns.

        All components stop on exit, but containers keep running.
        """
        self._deps.inventory.clear_reports()
        try:
            if (
                self.role is Role.MANAGER
                and self._deps.state.has_lost_log
                and self._renewer.is_outside_validity
            ):
                # Renew first: the leader must remove the old Raft member, and it rejects expired
                # certificates.
                await self._renewer.renew()
                if parse_certificate(self._identity.value.certificate).role is not self.role:
                    return ExitReason.ROLE_CHANGED  # demoted by a recovery that excluded this node

            # The manager starts first, because the worker's session may connect to it.
            async with (
                self._wireguard.running(),
                self._run_manager(),
                self._run_worker(),
                self._deps.supervisor.start(*self._loops),
            ):
                # first_of returns the index of the function that finished.
                if await wait_first(self._exit_requested.wait, wait_stopped) == 1:
                    return ExitReason.LEFT
                if self._exit_reason is ExitReason.REMOVED:  # the tasks are being rescheduled on other nodes
                    await self._try_stop_tasks()
                return self._exit_reason
        except NodeRemoved as error:  # a manager can get this before it has a session
            if self._is_missing_after_recovery(error):
                raise Unavailable(self.unknown_node_hint, code="unknown_node") from error
            return ExitReason.REMOVED
        finally:
            await self._pool.close()

    @property
    def _loops(self) -> tuple[NodeLoop, ...]:
        follower = Auxiliary(
            self._follow_address, "address follower", "the node does not follow its host's address"
        )
        return (
            Critical(self._renewer.run),
            Critical(self._watch_role),
            Critical(self._apply_endpoints),
            Critical(self._rejoiner.run),
            Auxiliary(self._diagnostics.run, "session check", "connection failures are not explained"),
            *([follower] if self.role is Role.WORKER else []),
        )

    async def _follow_address(self) -> None:
        """Restart the node once it has a new address."""
        await wait_for_new_address(
            lambda: self._metadata, self._save_metadata, self._get_peers, self._deps.clock
        )
        self._request_exit(ExitReason.ROLE_CHANGED)
        await asyncio.get_running_loop().create_future()

    def _on_wireguard_assignment(self, assignment: WireGuardAssignment) -> None:
        """Apply a manager's response to a request made outside the WireGuard mesh."""
        updated = apply_wireguard_assignment(self._metadata, assignment)
        if updated != self._metadata:
            self._save_metadata(updated)
            return
        self._save_managers(assignment.managers)
        if self.worker_side is not None:
            self.worker_side.session.update_managers(assignment.managers)

    @asynccontextmanager
    async def _run_manager(self) -> AsyncIterator[None]:
        """On manager nodes, run the manager for the duration of the block.

        A manager failure does not stop the worker. Otherwise the node's tasks would be rescheduled while
        their containers are still running.
        """
        if self.role is not Role.MANAGER:
            yield
            return
        attempted = asyncio.Event()
        async with background(partial(self._supervise_manager, attempted.set)):
            await attempted.wait()  # the worker's session may connect to this manager
            yield

    async def _supervise_manager(self, on_attempted: Callable[[], None]) -> None:
        """Run the manager and restart it on failure.

        Calls `on_attempted` each time the manager has started or failed.
        """
        while True:
            delay = 0.0
            self._manager_retries.record_start()
            try:
                await self._deps.manager_loader.load()
                with self._get_role().quarantine_rolled_back_log(self._deps):
                    await self._run_manager_once(on_attempted)
            except* (ShoalError, OSError) as error:
                self._is_manager_clone = error.subgroup(DuplicateNode) is not None
                delay = self._manager_retries.record_failure(error)
                log.error(
                    "manager failed, retrying in %.0f s: %s",
                    delay,
                    self._manager_retries.last_error,
                )
                self._deps.inventory.report_cluster_problem(
                    "manager", f"{MANAGER_FAILURE_PREFIX}: {self._manager_retries.last_error}"
                )
            on_attempted()
            await self._deps.clock.sleep(delay)

    async def _run_manager_once(self, on_attempted: Callable[[], None]) -> None:
        try:
            async with self._get_role().run_manager(
                self._deps,
                self._metadata,
                identity=self._identity,
                pool=self._pool,
                managers=self.managers,
                rejoiner=self._rejoiner,
                on_demoted=self._on_demoted,
                on_unknown_node=self._handle_node_removed,
            ) as manager:
                # On a retry, the worker is already running.
                if self.worker_side is not None:
                    manager.images.open_local_stream = self.worker_side.images.open_local
                self._is_manager_clone = False
                self.current_manager.set(manager)
                on_attempted()
                # Reset the backoff only after the manager has been stable for a while.
                await self._deps.clock.sleep(STABLE_UPTIME)
                self._manager_retries.reset()
                self._deps.inventory.report_cluster_problem("manager", "")
                # Run until canceled.
                await asyncio.get_running_loop().create_future()
        except NodeRemoved as error:  # a manager can get this before it has a session
            if self._is_missing_after_recovery(error):
                raise Unavailable(self.unknown_node_hint, code="unknown_node") from error
            self._request_exit(ExitReason.REMOVED)
            on_attempted()
            # Block until the node's exit cancels this task, so that no new attempt starts.
            await asyncio.get_running_loop().create_future()
        finally:
            self.current_manager.set(None)

    @asynccontextmanager
    async def _run_worker(self) -> AsyncIterator[None]:
        """Run the worker for the duration of the block, and give any local manager direct access to its
        images.
        """
        node = replace(self._metadata, managers=self.managers())
        async with run_worker(
            self._deps,
            node,
            identity=self._identity,
            listener=self,
            pool=self._pool,
            availability=self._availability,
            wireguard_status=self._wireguard.status,
        ) as self.worker_side:
            if self.manager is not None:
                self.manager.images.open_local_stream = self.worker_side.images.open_local
            self.worker_side.plane.has_leader = self.worker_side.worker.has_leader
            self.worker_side.plane.relayed_streams = lambda: (
                {} if self.manager is None else self.manager.stream_broker.relayed_bytes
            )
            yield
        self.worker_side = None

    async def prepare_host_shutdown(self) -> None:
        """Prepare for host shutdown.

        Tasks are stopped while the engine is still running, and are rescheduled on other nodes. Tasks that
        must not overlap with their replacements are stopped before the managers are notified.
        """
        worker = None
        if self.worker_side is not None:
            worker = self.worker_side.worker
            # Keep the networks: Docker 20.10 can corrupt its network list if it is stopped while removing
            # one.
            self.worker_side.plane.begin_host_shutdown()
            await worker.stop_for_host_shutdown(is_exclusive)
        await self.announce_stop(is_host_shutdown=True)
        if worker is not None:
            await worker.stop_for_host_shutdown(lambda _: True)

    async def announce_stop(self, *, is_host_shutdown: bool, needs_key: bool = False) -> None:
        """Notify the managers that the daemon or the host is stopping.

        Leadership is transferred first, so that the new leader records the absence. Unless the host is
        stopping, the node is not marked down during the grace period. Set `needs_key` if the daemon will
        restart locked.
        """
        away_ms = SHUTDOWN_AWAY_MS if is_host_shutdown else LOCKED_AWAY_MS if needs_key else RESTART_AWAY_MS
        try:
            async with asyncio.timeout(HANDOVER_TIMEOUT):
                await self._transfer_leadership()
            async with asyncio.timeout(ANNOUNCE_TIMEOUT):
                if self.worker_side is not None:
                    until = self._deps.clock.monotonic() + away_ms / 1000
                    await self.worker_side.session.announce_away(away_ms)
                    self.worker_side.worker.fencing.extend(until=until)
        except (TimeoutError, ShoalError) as error:
            log.warning(
                "failed to notify the managers that this node is restarting: %s",
                str(error) or "timed out",
            )

    async def _transfer_leadership(self) -> None:
        """Transfer leadership if this node has it, and wait for a session with a manager that stays up."""
        handed_over = self.manager is not None and await self.manager.transfer_leadership()
        if self.worker_side is None:
            return
        async for manager in self.worker_side.session.manager.values():
            if manager is not None and not (handed_over and manager.node_id == self._metadata.node_id):
                return

    async def leave(self, *, force: bool) -> None:
        """Notify the managers that the node is leaving, then remove its tasks and networks.

        Without `force`, raises Unavailable and remains a member if the tasks cannot be stopped.
        """
        self._is_leaving = True
        await self._announce_leave()
        try:
            await self._stop_tasks()
        except ShoalError as error:
            if not force:
                self._is_leaving = False
                self._request_exit(ExitReason.ROLE_CHANGED)  # restart with the same membership
                raise Unavailable(
                    f"cannot stop this node's tasks: {error}. Use `--force` to leave anyway",
                    code="task_shutdown_failed",
                ) from error
            log.warning("failed to stop this node's tasks, leaving anyway: %s", error)

    async def _announce_leave(self) -> None:
        """Notify the managers that the node is leaving. Best effort."""
        others = self._other_managers()
        if not others:
            return
        pool = ConnectionPool(lambda: self._identity.value)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(HANDOVER_TIMEOUT):
                    # a session opened after the request would mark the node as up again
                    await self._transfer_leadership()
            rejection = self._diagnostics.error
            if self._is_manager_clone or (rejection is not None and rejection.code == DuplicateNode.code):
                return  # the ID belongs to another host
            await call_leader(pool, others, Membership.leave, Ack(), timeout=5)
        except ShoalError as error:
            log.warning("failed to notify the managers, leaving anyway: %s", error)
        finally:
            await pool.close()

    async def _stop_tasks(self) -> None:
        """Stop the node's tasks and remove their networks. Raises ShoalError."""
        worker_side = self.worker_side
        if worker_side is None:
            return
        try:
            async with asyncio.timeout(TASK_SHUTDOWN_TIMEOUT):
                await worker_side.worker.leave()
        except TimeoutError:
            log.warning("tasks did not stop within %g s, killing their containers", TASK_SHUTDOWN_TIMEOUT)
            await remove_task_containers(self._deps.engine, self._metadata.cluster_id)
        try:
            await worker_side.plane.clear()
        except OSError as error:
            raise Unavailable(
                f"cannot remove the task networks: {error.strerror or error}",
                code="network_cleanup_failed",
            ) from error

    async def _try_stop_tasks(self) -> None:
        try:
            await self._stop_tasks()
        except ShoalError as error:
            log.error("failed to stop tasks, containers from the previous swarm may remain: %s", error)

    async def _apply_endpoints(self) -> None:
        """Apply endpoint updates to the data plane, and acknowledge each applied version to the session."""
        is_continuation = False
        while True:
            batch = [await self._endpoints.get()]
            batch += [self._endpoints.get_nowait() for _ in range(self._endpoints.qsize())]
            last = max((index for index, message in enumerate(batch) if not message.more), default=0)
            for index, message in enumerate(batch):
                await self._apply_endpoint_message(message, can_defer=index < last and not is_continuation)
                is_continuation = message.more

    async def _apply_endpoint_message(self, message: Endpoints, *, can_defer: bool) -> None:
        """A deferred update is applied with the next. With one pass for each, a busy node falls behind."""
        if self.worker_side is None:
            return
        update, view = message.update, self.worker_side.plane.state.view
        # Add WireGuard peers before routing traffic to their tasks.
        peers = update.merge_peers(view.peers)
        if peers is not view.peers:
            await self._wireguard.update_peers(tuple(peers.values()))
        # A multi-part update takes effect with its last part. WireGuard needs every change of peers or plan.
        is_partial = message.more or (
            can_defer and peers is view.peers and update.wireguard == view.wireguard
        )
        version = await self.worker_side.plane.update(update, is_partial=is_partial)
        if not is_partial:
            self._has_inspected_host = self._metadata.node_id in peers
            self.worker_side.session.mark_endpoints_applied(version)
            if version >= update.version:
                self._apply_wireguard_plan(update.wireguard)

    def _apply_wireguard_plan(self, plan: WireGuardPlan | None) -> None:
        """Migrate the node into or out of the WireGuard mesh."""
        network_state = self._network_state()
        local_node = None if network_state is None else network_state.view.peers.get(self._metadata.node_id)
        if local_node is None:
            return
        is_manager = self.role is Role.MANAGER
        self._save_metadata(
            self._wireguard.apply_plan(self._metadata, plan, is_manager=is_manager, local_peer=local_node)
        )

    def _save_metadata(self, metadata: NodeMetadata) -> None:
        """Persist new node metadata. Restarts the node if its advertise address changed."""
        previous, self._metadata = self._metadata, metadata
        if self._metadata == previous:
            return
        try:
            self._deps.state.save_metadata(self._metadata)
        except OSError as error:
            log.error("failed to save this node's network settings: %s", error)
            self._metadata = previous
            return
        if self._metadata.advertise_addr != previous.advertise_addr:
            # Every component is bound to the old address.
            log.info("advertise address changed to %s", self._metadata.advertise_addr)
            self._request_exit(ExitReason.ROLE_CHANGED)

    async def _watch_role(self) -> None:
        """Exit when the role in the certificate changes."""
        async for identity in self._identity.values():
            if parse_certificate(identity.certificate).role is not self.role:
                # Load while the session still sends heartbeats. The next node reports a failure.
                with suppress(ShoalError):
                    await self._deps.manager_loader.load()
                if self._deps.manager_loader.is_restart_requested:
                    # Keep the session until the shutdown cancels this task: it announces the absence.
                    await asyncio.get_running_loop().create_future()
                is_expected = self.role is Role.WORKER or self._is_demoted
                self._request_exit(ExitReason.ROLE_CHANGED if is_expected else ExitReason.FENCED)

    def _on_demoted(self) -> None:
        self._is_demoted = True
        self._renewer.request_renewal()

    async def _request_certificate(self) -> Identity:
        """Request a new certificate. See the `renew` module for the available methods."""
        if self._has_session() or not self._renewer.is_outside_validity:
            return await renew_via_leader(self._pool, self.managers())
        try:
            return await renew_expired_certificate(self._identity.value, self._other_managers(), self.manager)
        except NodeRemoved as error:
            self._handle_node_removed(error)
            raise

    async def _rejoin(self, peer: ManagerAddr, still_member: bool) -> None:
        """Adopt the role assigned by the peer's cluster and exit. Implements `RejoinCallback`.

        The daemon then quarantines the log and restarts the node.
        """
        try:
            identity = await renew_via_leader(self._pool, [peer])
        except NodeRemoved as error:
            if still_member:  # restored under a new node ID, which that cluster never knew
                raise
            self._handle_node_removed(error)
            return
        log.warning(
            "the swarm continued without this manager: rejoining as a %s with an empty Raft log",
            parse_certificate(identity.certificate).role,
        )
        self._metadata = replace(self._metadata, managers=(peer,))
        self._deps.state.save_identity(identity)
        self._deps.state.save_metadata(self._metadata)
        self._request_exit(ExitReason.STEPPED_DOWN if still_member else ExitReason.FENCED)

    def _handle_node_removed(self, error: NodeRemoved) -> None:
        """Exit because the node was removed.

        If the node is merely missing from a recovered cluster, keep its containers and only quarantine a
        manager's log.
        """
        if not self._is_missing_after_recovery(error):
            self._request_exit(ExitReason.REMOVED)
        elif self.manager is not None and self.manager.raft_status().last_index:
            self._request_exit(ExitReason.FENCED)

    def _is_missing_after_recovery(self, error: NodeRemoved) -> bool:
        """Return True if the node may be unknown only because the cluster was recovered from older data.

        That is possible if the error names a later recovery than the last one that the node has seen. Also
        sets `unknown_node_hint`.
        """
        if error.recovery in (0, read_last_recovery(self._deps.state.root / "worker")):
            return False
        if not self.unknown_node_hint:
            self.unknown_node_hint = UNKNOWN_AFTER_RECOVERY
            log.warning("%s", self.unknown_node_hint)
        return True

    def _request_exit(self, reason: ExitReason) -> None:
        """Make `run` return. The first reason wins, and requests are ignored while the node is leaving."""
        if not self._exit_requested.is_set() and not self._is_leaving:
            self._exit_reason = reason
            self._exit_requested.set()

    # -- session callbacks -----------------------------------------------------------------------------------
    def on_welcome(self, message: Welcome) -> None:
        """Handle a newly established session."""
        self.active.set(True)
        self.unknown_node_hint = ""
        self._diagnostics.reset()
        self.on_managers_changed(message)

    def on_managers_changed(self, message: ManagersChanged | Welcome) -> None:
        self._save_managers(message.managers)
        self._is_demoted |= message.role is Role.WORKER
        self._renewer.update_role_and_roots(role=message.role, roots=message.roots)

    def on_endpoints(self, message: Endpoints) -> None:
        self._endpoints.put_nowait(message)

    def on_log_request(self, request: LogStreamRequest) -> None:
        if self.worker_side is not None:
            self.worker_side.logs.submit(request)

    def on_stream_request(self, request: OpenStreamRequest) -> None:
        if self.worker_side is not None:
            self.worker_side.streams.submit(request)

    def on_maintenance_order(self, order: MaintenanceOrder) -> None:
        if self.worker_side is None:
            return
        if isinstance(order, RebootOrder):
            self.worker_side.reboots.submit(order)
        else:
            self.worker_side.upgrades.submit(order)

    def on_session_failed(self, error: ShoalError) -> None:
        """Handle a session failure: no manager is reachable, there is no leader, or the node was removed."""
        self._diagnostics.error = error
        if isinstance(error, NodeRemoved):
            self._handle_node_removed(error)
        # A manager with an empty log has no need to step down.
        if isinstance(error, Fenced) and self.manager is not None and self.manager.raft_status().last_index:
            self._rejoiner.on_fenced(error.addr)

    def _save_managers(self, managers: tuple[ManagerAddr, ...]) -> None:
        """Persist the manager addresses for the next start."""
        # Once exiting, the next run's managers are already saved, and this session may belong to the other
        # side of a split brain.
        if self._exit_requested.is_set() or not managers:
            return
        if _manager_addresses(managers) == _manager_addresses(self._metadata.managers):
            return
        self._metadata = replace(self._metadata, managers=managers)
        try:
            self._deps.state.save_metadata(self._metadata)
        except OSError as error:
            log.error("failed to save the manager addresses: %s", error)


def _manager_addresses(managers: Sequence[ManagerAddr]) -> set[tuple[str, str]]:
    """Return (node ID, address) pairs, ignoring which manager is the leader."""
    return {(manager.node_id, manager.addr) for manager in managers}
