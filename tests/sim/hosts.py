"""Simulated hosts and their daemons.

A `Host` holds what outlives a daemon: disks, containers and the node's identity. A `Daemon` is one run of
`shoald`. It assembles the real manager and worker, and stands in for the membership code of `node_agent`.
"""

import asyncio
import shutil
from contextlib import suppress
from functools import partial
from random import Random

from manager.ca.join import admit_renewal, check_node_offline
from manager.manager import Manager, ManagerDependencies
from manager.raft.config import RaftConfig
from manager.raft.core.configuration import MemberId
from manager.raft.core.state import Settings
from manager.raft.driver import Raft
from manager.raft.transport import PeerStreams
from manager.store.store import Store
from node_agent.manager_client import call_leader, follow_leader_redirects, make_raft_dialer
from node_agent.membership.manager_discovery import (
    ManagerDiscovery,
    check_seeds_for_fencing,
    make_fencing_check,
)
from node_agent.membership.raft_member import RaftRegistration
from node_agent.membership.split_brain_detector import SplitBrainDetector
from node_agent.membership.split_brain_rejoin import SplitBrainRejoiner
from node_agent.membership.swarm_node import ANNOUNCE_TIMEOUT, HANDOVER_TIMEOUT, RESTART_AWAY_MS
from shoal_common.aio.supervise import background, wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import SHUTDOWN_AWAY_MS, ManagerAddr
from shoal_common.api.contracts import (
    Caller,
    CertificateRequest,
    MemberRequest,
    Membership,
    NodeCA,
    NodeJoinRequest,
    Recovery,
)
from shoal_common.api.errors import Fenced, NodeRemoved, ShoalError, Unavailable
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.states import Role
from tests.sim.engine import Engine, ImageStore, Watchdog
from tests.sim.network import Server
from tests.sim.raft_disk import DiskWriter, RaftDisk
from tests.sim.rpc import Pool
from tests.sim.seeded_loop import Process
from tests.sim.storage import Volumes
from tests.sim.virtual_time import LoopClock
from tests.sim.worker_component import WorkerComponent
from worker.tasks.lifecycle import is_exclusive

RAFT_SETTINGS = Settings(
    heartbeat_ticks=2, election_ticks=6, max_append_bytes=16 * 1024, max_inflight_appends=8
)
PROBE_TIMEOUT = 2.0
RENEWAL = CertificateRequest(csr="key")


class Host:
    def __init__(self, world, number):
        self.world = world
        self.number = number
        self.rng = Random(world.rng.getrandbits(64))
        self.clock = LoopClock(self.rng.uniform(0.99, 1.01), self.rng.uniform(-2, 2))
        self.directory = world.directory / f"h{number}"
        self.address = self.advertised = f"h{number}:2377"
        self.feature_level = FEATURE_LEVEL
        self.daemon = None
        self.has_power = True
        self.boot_count = 0
        self.is_disk_full = False
        self.on_next_sync = None

        self.engine = Engine(self)
        self.images = ImageStore()
        self.volumes = Volumes(self)
        self.watchdog = Watchdog(self)
        self.runtime_files = set()
        self.secrets_directory = self.directory / "secrets"

        self.id = world.generate_id()
        self.incarnation = 0
        self.inherited_volumes = ()
        """The volumes that were on the disk when the host last got a new node ID and hostname."""
        self.role = Role.WORKER
        """The role in the node's certificate."""
        self.join_role = None
        """The role to join with; None once the node has joined."""
        self.managers = ()
        self.disk = None
        self.quarantined = {}
        """The node ID and disk of each Raft log that the cluster continued without, by name."""
        self.has_lost_log = False
        self.is_expired = False
        self.is_removed = False

    @property
    def name(self):
        return f"h{self.number}-{self.incarnation}" if self.incarnation else f"h{self.number}"

    @property
    def manager(self):
        return None if self.daemon is None else self.daemon.manager

    @property
    def known_managers(self):
        """A manager also knows its own current address."""
        if self.role is not Role.MANAGER:
            return self.managers
        others = [manager for manager in self.managers if manager.node_id != self.id]
        return (*others, ManagerAddr(node_id=self.id, addr=self.advertised))

    def start(self):
        if self.daemon is None:
            self.world.log(f"{self.name} starts")
            self.has_power = True
            self.daemon = Daemon(self)

    def kill_daemon(self):
        daemon, self.daemon = self.daemon, None
        if daemon is not None:
            daemon.kill()
        if self.disk is not None:
            self.disk.crash()

    def power_off(self):
        self.has_power = False
        self.boot_count += 1
        self.kill_daemon()
        for container_id in list(self.engine.running):
            self.engine.kill(container_id, 255)
        self.volumes.lose_unflushed_data()
        self._clear_runtime_directory()

    def _clear_runtime_directory(self):
        self.runtime_files.clear()
        self.watchdog.leases = None
        shutil.rmtree(self.secrets_directory, ignore_errors=True)

    def quarantine_log(self):
        disk, self.disk = self.disk, None
        if disk is not None:
            disk.crash()
            self.quarantined[f"log-{len(self.quarantined)}"] = (self.id, disk)

    def leave(self):
        """Leave the cluster. The containers are removed, and the volumes are kept."""
        self.kill_daemon()
        self.quarantine_log()
        for container in self.engine.containers():
            self.engine.remove_externally(container.id)
        self._clear_runtime_directory()
        self.is_removed = True

    def reset_identity(self, role):
        """Join as a new node at the next start."""
        self.disk = None
        self.leave()
        self.is_expired = self.is_removed = False
        self.id, self.join_role, self.role = self.world.generate_id(), role, Role.WORKER
        self.incarnation += 1
        self.inherited_volumes = self.volumes.list_names()


class RoleSigner:
    """An external CA whose certificates contain only the role."""

    async def sign(self, cluster, csr, *, node_id, role):
        return role.value


class ObservedRaft(Raft):
    def _run_iteration(self, loop):
        super()._run_iteration(loop)
        self.on_iteration()


class Impersonator:
    """A peer with a valid certificate for any node ID, which a holder of the CA key can issue."""

    is_alive = is_running = True
    is_expired = False

    def __init__(self, node_id, spawn, role=Role.MANAGER):
        self.id, self.spawn, self.role = node_id, spawn, role


class Daemon(Process):
    """Implements the network's `Peer` and the worker's `SessionListener`."""

    def __init__(self, host):
        super().__init__(host.world.loop)
        self.host = host
        self.world = host.world
        self.id = host.id
        self.manager = self.raft = None
        self.pool = Pool(host.world.network, self)
        self._assigned_role = WatchedValue(host.role)
        self._role_changed_while_expired = False
        self._seeds = {manager.addr for manager in host.managers if not manager.node_id}
        self._rejoiner = SplitBrainRejoiner(
            addr=host.advertised,
            feature_level=host.feature_level,
            manager=lambda: self.manager,
            pool=self.pool,
            seeds=self._seeds,
            rejoin=self._rejoin,
            clock=host.clock,
        )
        self._component = WorkerComponent(self)
        self.session, self.worker = self._component.session, self._component.worker
        self.spawn(self._run())

    @property
    def role(self):
        return self.host.role

    @property
    def is_expired(self):
        return self.host.is_expired

    def kill(self):
        super().kill()
        network = self.world.network
        network.reset_connections(
            lambda call: self in (call.client, call.server), is_silent=not self.host.has_power
        )
        if self.host.has_power:
            network.stop_listening(self.host.address, self)

    async def _run(self):
        host = self.host
        while host.join_role is not None:
            request = NodeJoinRequest(
                node_id=host.id,
                secret=host.join_role.value,
                csr="key",
                addr=host.name,
                feature_level=host.feature_level,
            )
            if (joined := await self.world.join(request)) is None:
                await host.clock.sleep(0.5)
            else:
                host.role, host.join_role = joined.role, None
                self._assigned_role.set(joined.role)
        async with background(self._component.run, self._follow_role, self._rejoiner.run):
            await self._renew_expired_certificate()
            await asyncio.Event().wait()

    async def announce_stop(self, *, is_host_shutdown):
        """Prepare for a clean exit, like `SwarmNode.announce_stop` and `prepare_host_shutdown`."""
        if is_host_shutdown:
            await self.worker.stop_for_host_shutdown(is_exclusive)
        away_ms = SHUTDOWN_AWAY_MS if is_host_shutdown else RESTART_AWAY_MS
        with suppress(TimeoutError, ShoalError):
            async with asyncio.timeout(HANDOVER_TIMEOUT):
                if self.manager is not None and await self.manager.transfer_leadership():
                    await self.session.manager.wait_until(lambda other: other and other.node_id != self.id)
            async with asyncio.timeout(ANNOUNCE_TIMEOUT):
                until = self.host.clock.monotonic() + away_ms / 1000
                await self.session.announce_away(away_ms)
                self.worker.fencing.extend(until=until)
        if is_host_shutdown:
            await self.worker.stop_for_host_shutdown(lambda _: True)

    async def call_leader(self, method, request, managers=None):
        return await call_leader(self.pool, managers or self.session.managers, method, request, timeout=5)

    # -- session events --------------------------------------------------------------------------------------
    def on_welcome(self, message):
        self.host.managers = message.managers or self.host.managers
        self._assigned_role.set(message.role)

    on_managers_changed = on_welcome

    def on_endpoints(self, message):
        if not message.more:
            latency = self.host.rng.uniform(0.001, 0.1)
            self.loop.call_later(latency, self.session.mark_endpoints_applied, message.update.version)

    def on_stream_request(self, request):
        self._component.streams.submit(request)

    def on_maintenance_order(self, order):
        self._component.reboots.submit(order)

    def on_session_failed(self, error):
        if isinstance(error, NodeRemoved):
            self.world.on_node_removed(self.host)
        if isinstance(error, Fenced) and self.raft is not None and self.raft.status().last_index:
            self._rejoiner.on_fenced(error.addr)

    # -- certificates and roles ------------------------------------------------------------------------------
    async def _follow_role(self):
        while True:
            await self._wait_certified(Role.MANAGER)
            await wait_first(self._run_manager, lambda: self._wait_certified(Role.WORKER))
            if self._role_changed_while_expired:
                self.host.quarantine_log()
            self.host.disk = None

    async def _wait_certified(self, role):
        """Renew the certificate whenever the leader assigns another role, until it has this role."""
        while self.host.role is not role:
            if self._assigned_role.value is self.host.role:
                await self._assigned_role.wait_change(self._assigned_role.revision)
                continue
            with suppress(ShoalError):
                self.host.role = Role((await self.call_leader(NodeCA.renew, RENEWAL)).certificate)
            await self.host.clock.sleep(0.3)

    async def _renew_expired_certificate(self):
        """A manager renews it from its own log, and other nodes ask the leader's join port."""
        host = self.host
        while host.is_expired:
            await host.clock.sleep(1.0)
            others = [manager for manager in self.session.managers if manager.node_id != self.id]
            try:
                role = self._renew_locally() or await follow_leader_redirects(others, self._renew_at)
            except NodeRemoved:
                self.world.on_node_removed(host)
                return
            except ShoalError, TimeoutError:
                continue
            self._role_changed_while_expired = role is not host.role
            host.role, host.is_expired = role, False
            self._assigned_role.set(role)

    def _renew_locally(self):
        if self.manager is None or self.manager.local_snapshot().cluster is None:
            return None
        status = self.manager.raft_status()
        if status.applied < status.commit:
            return None
        role = admit_renewal(self.manager.local_snapshot(), self.id).role
        return role if role is Role.MANAGER else None

    async def _renew_at(self, address):
        manager = (await self.world.network.connect(Impersonator(self.id, self.spawn), address)).peer.manager
        if manager is None:
            raise Unavailable("the manager is stopping")
        check_node_offline(manager.local_snapshot(), self.id)
        async with asyncio.timeout(3):
            issued = await manager.gateway.renew(Caller(node_id=self.id, role=self.role), RENEWAL)
        return Role(issued.certificate)

    async def _rejoin(self, manager, is_still_member):
        """Abandon this node's Raft log, and follow a recovered cluster."""
        host = self.host
        try:
            issued = await self.call_leader(NodeCA.renew, RENEWAL, [manager])
        except NodeRemoved:
            if is_still_member:
                raise
            self.world.on_node_removed(host)
            return
        host.role, host.managers = Role(issued.certificate), (manager,)
        host.kill_daemon()
        host.quarantine_log()
        host.has_lost_log = is_still_member and host.role is Role.MANAGER
        host.start()

    # -- the manager -----------------------------------------------------------------------------------------
    async def _run_manager(self):
        host, network = self.host, self.world.network
        while host.has_lost_log:
            with suppress(ShoalError):
                await self.call_leader(Membership.join, MemberRequest(addr=host.advertised, log_lost=True))
                host.has_lost_log = False
            await host.clock.sleep(1.0)
        manager = self.manager = self._build_manager()
        server = Server(self, manager.callers.authorize)
        manager.register_services(server)
        network.listen(host.address, server)
        registration = RaftRegistration(
            self.raft,
            address=host.advertised,
            clock=host.clock,
            feature_level=host.feature_level,
            register=partial(self.call_leader, Membership.join),
        )
        check_seeds = partial(
            check_seeds_for_fencing,
            self._seeds,
            make_fencing_check(self.pool, manager, self._rejoiner.step_down),
            on_fenced=self._rejoiner.on_fenced,
            report_ca_mismatch=lambda _: None,
            clock=host.clock,
        )
        discovery = ManagerDiscovery(
            self.raft, seeds=lambda: self.session.managers, probe=self._is_member_at, clock=host.clock
        )
        detector = SplitBrainDetector(
            manager,
            local_addr=host.advertised,
            query=self._fetch_report,
            report=partial(setattr, manager, "split_brain_peer"),
            clock=host.clock,
        )
        try:
            async with background(manager.run, registration.run, check_seeds, discovery.run, detector.run):
                await asyncio.Event().wait()
        finally:
            self.manager = self.raft = None
            network.stop_listening(host.address, self)

    def _build_manager(self):
        host, world, store = self.host, self.world, Store()
        disk = host.disk = host.disk or RaftDisk(host)
        peers = PeerStreams(make_raft_dialer(self.pool, self._rejoiner.on_fenced), rng=host.rng)
        observer = world.observe_manager(self, store)
        self.raft = ObservedRaft(
            MemberId(host.id),
            host.advertised,
            storage=disk,
            machine=observer,
            transport=peers,
            rng=host.rng,
            # Small limits, so that snapshots are taken and sent in every run.
            config=RaftConfig(
                tick_seconds=world.settings.tick * host.rng.uniform(0.85, 1.2),
                core=RAFT_SETTINGS,
                snapshot_entries=100,
                keep_entries=15,
                snapshot_ack_timeout=0.5,
                snapshot_attempts=5,
            ),
            writer=DiskWriter(disk, observer.on_persist),
        )
        self.raft.on_iteration = observer.on_iteration
        peers.set_drop_handler(self.raft.report_unreachable)
        return Manager(
            ManagerDependencies(
                node_id=host.id,
                addr=host.advertised,
                raft=self.raft,
                peers=peers,
                store=store,
                pool=self.pool,
                clock=host.clock,
                rng=host.rng,
                generate_id=world.generate_id,
                generate_serial=lambda: 1,
                generate_key=lambda: host.rng.randbytes(32),
                signer=RoleSigner(),
                probe_host=self._probe_host,
                ping_host=self._probe_host,
            )
        )

    async def _probe_host(self, snapshot, node_id):
        host = self.world.find_host(node_id)
        if host is not None and host.has_power and self.world.network.is_linked(self.id, node_id):
            return True
        await asyncio.sleep(PROBE_TIMEOUT)
        return False

    async def _fetch_report(self, node_id, address, request):
        client = Pool(self.world.network, Impersonator(node_id, self.spawn)).get_client(address)
        try:
            return await client.unary(Recovery.standing, request, timeout=3)
        except ShoalError as error:
            return error

    async def _is_member_at(self, member, address):
        with suppress(ShoalError):
            return (await self.world.network.connect(self, address)).peer.id == member
        return False
