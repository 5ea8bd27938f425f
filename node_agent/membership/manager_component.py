"""The manager component of a node, which runs while the node's certificate has the manager role."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

from manager.ca.external import CfsslSigner
from manager.image_updates.controller import RegistriesFactory
from manager.manager import Manager, ManagerDependencies
from manager.raft.core.configuration import MemberId
from manager.raft.core.log import LogRolledBack
from manager.raft.driver import Raft
from manager.raft.encryption import RecordCipher
from manager.raft.errors import LogLost
from manager.raft.interfaces import Storage
from manager.raft.open_storage import open_storage
from manager.raft.proposer import StoreMachine
from manager.raft.transport import PeerStreams
from manager.store.store import Store
from manager.web.certificates.preflight import HttpPreflight
from manager.web.routes import list_route_modules
from manager.web.url_checks.visitor import build_url_check
from node_agent.console_server import ConsoleServer, open_console
from node_agent.dependencies import NodeDependencies
from node_agent.engine_setup.old_images import OldImageRemover
from node_agent.host.addresses import is_local_address, split_port
from node_agent.host.probe import ping_host, probe_host
from node_agent.manager_client import call_leader, make_raft_dialer
from node_agent.membership.autolock import AutolockController
from node_agent.membership.manager_discovery import (
    ManagerDiscovery,
    check_seeds_for_fencing,
    format_unknown_nodes_hint,
    make_fencing_check,
    make_member_probe,
)
from node_agent.membership.raft_member import RaftRegistration
from node_agent.membership.recover import issue_identity
from node_agent.membership.recovery_preflight import fetch_manager_reports
from node_agent.membership.split_brain_detector import (
    CAMismatchError,
    SplitBrainDetector,
    format_split_brain_warning,
)
from node_agent.membership.split_brain_rejoin import SplitBrainRejoiner
from node_agent.membership.wireguard import list_listen_addresses
from node_agent.process import system
from node_agent.process.log_setup import flatten_exceptions
from node_agent.snapshots.controller import SnapshotController
from node_agent.state.directory import NodeMetadata, StateDirectory
from node_agent.state.durable import AsyncFile
from node_agent.state.event_journal import EventJournal
from node_agent.upgrade.storage import UpgradeStorage
from shoal_common.aio.clock import align_interval
from shoal_common.aio.lazy_import import load_modules
from shoal_common.aio.loop_supervisor import Auxiliary, Critical
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import (
    ManagerReport,
    ManagerReportRequest,
    MemberRequest,
    Membership,
    Packages,
    RivalCluster,
)
from shoal_common.api.errors import Conflict, DuplicateNode, Fenced, Forbidden, NodeRemoved, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.reports import UNREACHABLE_MANAGERS_PREFIX
from shoal_common.rpc.bootstrap import get_bootstrap_address, get_bootstrap_socket
from shoal_common.rpc.bootstrap_client import fetch_cluster_id
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.client import unreachable_reason
from shoal_common.rpc.framed_server import FramedServer
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.pool import ConnectionPool
from shoal_common.rpc.server import RpcServer
from shoal_common.system.import_guard import InstallationChanged

log = logging.getLogger(__name__)

_REQUEST_TIMEOUT = 10.0
_REPORT_INTERVAL = 2.0
"""Seconds between problem reports."""

_UNREACHABLE_THRESHOLD = 10.0
"""Seconds that a manager must be unreachable from the leader before it is reported."""

ManagersGetter = Callable[[], Sequence[ManagerAddr]]


@asynccontextmanager
async def run_manager(
    deps: NodeDependencies,
    node: NodeMetadata,
    *,
    identity: WatchedValue[Identity],
    pool: ConnectionPool,
    managers: ManagersGetter,
    rejoiner: SplitBrainRejoiner,
    on_demoted: Callable[[], None],
    on_unknown_node: Callable[[NodeRemoved], None],
) -> AsyncIterator[Manager]:
    """Run a manager for the duration of the block.

    `rejoiner` is notified when a peer fences this manager. `on_demoted` is called if the leader reports that
    the node is not a manager. `on_unknown_node` is called if the leader does not know the node and the local
    log is empty.

    Raises StorageCorrupted with recovery instructions, Conflict if a port is in use, DuplicateNode if another
    host has the same identity, or LogLost if the log is missing and the leader has not yet removed the old
    Raft member.
    """
    # A clone of this host would vote twice.
    host = split_port(node.advertise_addr)[0]
    if not is_local_address(host) and await make_member_probe(lambda: identity.value)(
        MemberId(node.node_id), node.advertise_addr
    ):
        raise DuplicateNode(host)

    # A member that lost its log must not vote until it has been removed and re-added.
    if deps.state.has_lost_log:
        await _request_member_removal(deps.state, node, pool, managers())
    key = deps.state.keys.ensure_log_key(system.generate_key())
    storage = await asyncio.to_thread(
        open_storage, deps.state.raft_dir, key=key, cluster=node.cluster_id, verifier=deps.storage_verifier
    )
    deps.state.mark_log_created()
    raft, store, manager = _build_manager(
        deps, node, storage, identity=identity, pool=pool, rejoiner=rejoiner
    )

    async def register(request: MemberRequest) -> None:
        try:
            await call_leader(pool, managers(), Membership.join, request, timeout=10)
        except Forbidden as error:
            # Fencing is handled by `rejoiner`.
            if not isinstance(error, Fenced):
                on_demoted()
            raise
        except NodeRemoved as removed_error:
            if not raft.status().last_index:
                on_unknown_node(removed_error)
            raise

    registration = RaftRegistration(
        raft,
        address=node.advertise_addr,
        register=register,
        clock=deps.clock,
        feature_level=deps.feature_level,
    )
    discovery = ManagerDiscovery(
        raft, seeds=managers, probe=make_member_probe(lambda: identity.value), clock=deps.clock
    )
    autolock = AutolockController(deps.state.keys, store, read=manager.read, clock=deps.clock)
    journal = EventJournal(
        deps.events, deps.state.events_file, RecordCipher(key, node.cluster_id), deps.clock
    )
    try:
        async with (
            journal.record(store, deps.supervisor),
            _serve_rpc(deps, node, manager, identity, pool) as bootstrap,
        ):
            if not raft.status().last_index:
                rejoiner.seeds.clear()  # a manager with an empty log cannot be fenced
            check_fencing = partial(
                check_seeds_for_fencing,
                rejoiner.seeds,
                make_fencing_check(pool, manager, rejoiner.step_down),
                on_fenced=rejoiner.on_fenced,
                report_ca_mismatch=partial(deps.inventory.report_cluster_problem, "rejoin"),
                clock=deps.clock,
            )
            async with deps.supervisor.start(
                *manager.loops,
                Critical(bootstrap.run),
                Critical(registration.run),
                Critical(discovery.run),
                Critical(autolock.run),
                Critical(check_fencing),
                Auxiliary(
                    _build_snapshot_controller(deps, node, manager).run,
                    "snapshot controller",
                    "no automatic snapshots are saved",
                ),
                Auxiliary(
                    _build_console_server(deps, store).run, "console server", "this manager serves no console"
                ),
                Auxiliary(
                    _build_split_brain_detector(deps, node, manager, identity).run,
                    "split-brain detector",
                    "a second cluster is not reported",
                ),
                Auxiliary(
                    partial(_report_problems, deps, manager, node.advertise_addr),
                    "manager report",
                    "this manager's problems are not reported",
                ),
                Auxiliary(
                    partial(_preload_modules, deps, store), "module loader", "a failover can take longer"
                ),
                Critical(partial(_reload_certificate_on_change, bootstrap, identity)),
            ):
                yield manager
    finally:
        # close() blocks on disk I/O.
        await asyncio.to_thread(storage.close)


@contextmanager
def quarantine_rolled_back_log(deps: NodeDependencies) -> Iterator[None]:
    """End the block without an error if its manager finds that the log lacks confirmed entries."""
    try:
        yield
    except* LogRolledBack as error:
        # The leader believes that this member has the missing entries, so the log must be reported as lost.
        path = deps.state.quarantine_raft_log(now=deps.clock.wall(), still_member=True)
        reason = flatten_exceptions(error)[0]
        log.warning("%s. Quarantined the log in %s, rejoining with an empty log", reason, path)


def _build_manager(
    deps: NodeDependencies,
    node: NodeMetadata,
    storage: Storage,
    *,
    identity: WatchedValue[Identity],
    pool: ConnectionPool,
    rejoiner: SplitBrainRejoiner,
) -> tuple[Raft, Store, Manager]:
    """Construct the Raft node, store and manager without starting them."""
    store = Store()
    peers = PeerStreams(
        make_raft_dialer(pool, rejoiner.on_fenced),
        dial_bulk=make_raft_dialer(pool, is_bulk=True),
        rng=deps.rng,
    )
    raft = Raft(
        MemberId(node.node_id),
        node.advertise_addr,
        storage=storage,
        machine=StoreMachine(store, level=deps.feature_level),
        transport=peers,
        get_election_ticks=lambda: (
            cluster.spec.raft.election_tick if (cluster := store.snapshot.cluster) else 0
        ),
        rng=deps.rng,
    )
    peers.set_drop_handler(raft.report_unreachable)
    manager = Manager(
        ManagerDependencies(
            node_id=node.node_id,
            addr=node.advertise_addr,
            raft=raft,
            peers=peers,
            store=store,
            pool=pool,
            clock=deps.clock,
            rng=deps.rng,
            generate_id=system.generate_id,
            generate_serial=system.generate_serial,
            generate_key=system.generate_key,
            key_rotation_interval=deps.key_rotation_interval,
            signer=CfsslSigner(lambda: identity.value),
            load_history_file=AsyncFile(deps.state.loads_file),
            capacity_history_file=AsyncFile(deps.state.levels_file),
            open_registries=deps.open_registries,
            open_console=partial(open_console, deps.runtime),
            probe_host=probe_host,
            ping_host=ping_host,
            resolve_hostname=HttpPreflight(deps.clock).resolve,
            check_url=build_url_check(node.advertise_addr, store, deps.clock),
            resolve_image=partial(_resolve_image, deps.open_registries),
            remove_images=OldImageRemover().remove,
        )
    )
    return raft, store, manager


# -- listeners -----------------------------------------------------------------------------------------------
@asynccontextmanager
async def _serve_rpc(
    deps: NodeDependencies,
    node: NodeMetadata,
    manager: Manager,
    identity: WatchedValue[Identity],
    pool: ConnectionPool,
) -> AsyncIterator[BootstrapServer]:
    """Serve the RPC port for members and the adjacent bootstrap port for joining nodes.

    The local worker connects through a Unix socket, so a firewall reload cannot cut it off from the local
    manager.
    """
    server = RpcServer(
        identity=lambda: identity.value, cluster_id=node.cluster_id, authorize=manager.callers.authorize
    )
    manager.register_services(server)
    server.register(Packages, UpgradeStorage(deps.state.root, deps.clock))
    stream_server = FramedServer(cluster_id=node.cluster_id)
    manager.register_framed_methods(stream_server)
    bootstrap = BootstrapServer(
        identity=lambda: identity.value,
        join=manager.join,
        renew=manager.gateway.renew_expired,
        clock=deps.clock,
        framed_server=stream_server,
        wireguard=manager.wireguard_handler,
    )
    socket_path = deps.runtime / "manager.sock"
    local_address = f"unix:{socket_path}"
    try:
        try:
            # Remove a stale socket left by a killed daemon.
            socket_path.unlink(missing_ok=True)
            # Start the bootstrap server first, so that waiting nodes can use the framed transport for their
            # sessions.
            addresses = list_listen_addresses(node)
            for address in addresses:
                await bootstrap.start(*get_bootstrap_address(address))
            bootstrap.listen_locally(get_bootstrap_socket(local_address))
            await server.start(*addresses, local_address=local_address)
            # Only use the socket if the advertise address is local, so that an address change is still
            # detected.
            if socket_path.is_socket() and is_local_address(split_port(node.advertise_addr)[0]):
                pool.register_local_socket(node.advertise_addr, socket_path)
        except OSError as error:
            raise Conflict(str(error), code="port_unavailable") from error
        yield bootstrap
    finally:
        await bootstrap.stop()
        await server.stop(0.5)


# -- background tasks ----------------------------------------------------------------------------------------
async def _report_problems(deps: NodeDependencies, manager: Manager, local_addr: str) -> None:
    """Periodically report the problems that only this manager can observe.

    These are an unwritable log, nodes missing from a recovered cluster, managers unreachable from the leader,
    rejected clones, and failing leader controllers.
    """
    loops, unreachable_since = set[str](), dict[str, float]()
    try:
        while True:
            log_error = ""
            if manager.storage_problem:
                log_error = (
                    "this manager cannot write its Raft log and does not count toward quorum: "
                    f"{manager.storage_problem}"
                )
            deps.inventory.report_cluster_problem("log", log_error)
            deps.inventory.report_cluster_problem(
                "lacked", format_unknown_nodes_hint(manager.unknown_nodes, local_addr)
            )
            now = deps.clock.monotonic()
            unreachable_since = {
                address: unreachable_since.get(address, now) for address in manager.unreachable_managers
            }
            # A starting manager becomes reachable a few seconds after its node.
            unreachable = [
                address
                for address, since in unreachable_since.items()
                if now - since >= _UNREACHABLE_THRESHOLD
            ]
            deps.inventory.report_cluster_problem(
                "missed", f"{UNREACHABLE_MANAGERS_PREFIX}{', '.join(unreachable)}" if unreachable else ""
            )
            clones = (
                f"the host at {host} was rejected as a clone of node {name}, and must leave the swarm"
                for name, host in manager.clones
            )
            deps.inventory.report_cluster_problem("clones", "; ".join(clones))
            failing = manager.failing_loops
            loops |= failing.keys()
            # An empty message clears the report for a controller that has recovered.
            for name in loops:
                deps.inventory.report_cluster_problem(name, failing.get(name, ""))
            await deps.clock.sleep(align_interval(deps.clock.monotonic(), _REPORT_INTERVAL))
    finally:
        for subject in ("log", "lacked", "missed", "clones", *loops):
            deps.inventory.report_cluster_problem(subject, "")


async def _preload_modules(deps: NodeDependencies, store: Store) -> None:
    """Load what this manager would need as the leader. After an upgrade of its files, that is too late."""
    while True:
        with suppress(InstallationChanged):
            await load_modules(*list_route_modules(store.snapshot))
        await deps.clock.sleep(align_interval(deps.clock.monotonic(), _REPORT_INTERVAL))


def _build_snapshot_controller(
    deps: NodeDependencies, node: NodeMetadata, manager: Manager
) -> SnapshotController:
    return SnapshotController(
        node.node_id,
        manager,
        status=deps.snapshot_status,
        report=partial(deps.inventory.report_cluster_problem, "snapshots"),
        clock=deps.clock,
    )


def _build_console_server(deps: NodeDependencies, store: Store) -> ConsoleServer:
    report = partial(deps.inventory.report_cluster_problem, "console")
    return ConsoleServer(store, deps.runtime, report_problem=report, clock=deps.clock, rng=deps.rng)


def _build_split_brain_detector(
    deps: NodeDependencies, node: NodeMetadata, manager: Manager, identity: WatchedValue[Identity]
) -> SplitBrainDetector:

    async def query(node_id: Id, address: str, request: ManagerReportRequest) -> ManagerReport | ShoalError:
        """Query a manager, authenticating with a certificate issued for that manager's own node ID.

        Falls back to this node's identity if the CA is external.
        """
        peer_identity = None
        cluster = manager.local_snapshot().cluster
        if cluster is not None:
            peer_identity = issue_identity(cluster, node_id, now=deps.clock.wall())
        responses = await fetch_manager_reports({node_id: address}, peer_identity or identity.value, request)
        response = responses[node_id]
        # A manager with a different CA just drops the connection, but its certificate contains the cluster
        # ID.
        is_untrusted = unreachable_reason(response) == "untrusted_certificate"
        if is_untrusted and await fetch_cluster_id(address, timeout=_REQUEST_TIMEOUT) == node.cluster_id:
            return CAMismatchError(f"manager {address} uses a different CA")
        return response

    def report(rival: RivalCluster | None) -> None:
        manager.split_brain_peer = rival
        deps.inventory.report_cluster_problem(
            "twin", "" if rival is None else format_split_brain_warning(rival, node.advertise_addr)
        )

    return SplitBrainDetector(
        manager, local_addr=node.advertise_addr, query=query, report=report, clock=deps.clock
    )


async def _request_member_removal(
    state: StateDirectory, node: NodeMetadata, pool: ConnectionPool, managers: Sequence[ManagerAddr]
) -> None:
    """Ask the leader to remove this Raft member, whose log was lost.

    Until it is removed, the member must not vote or acknowledge entries. Raises LogLost or NodeRemoved.
    """
    others = [manager for manager in managers if manager.node_id != node.node_id]
    try:
        async with asyncio.timeout(_REQUEST_TIMEOUT):
            response = await call_leader(
                pool,
                others,
                Membership.join,
                MemberRequest(addr=node.advertise_addr, log_lost=True),
                timeout=5,
            )
    except NodeRemoved:
        raise
    except (ShoalError, TimeoutError) as error:
        raise LogLost(state.raft_dir, str(error) or "no response") from error
    if node.node_id in response.members:
        raise LogLost(state.raft_dir, "the leader still counts this manager as a member")
    log.warning(
        "Raft log missing from %s: this manager was removed from Raft and is rejoining with an empty log",
        state.raft_dir,
    )
    await asyncio.to_thread(state.reset_log)


async def _reload_certificate_on_change(bootstrap: BootstrapServer, identity: WatchedValue[Identity]) -> None:
    """Reload the bootstrap server's certificate after each renewal."""
    async for _ in identity.values():
        bootstrap.reload()


async def _resolve_image(open_registries: RegistriesFactory, image: str, auth: str) -> str:
    return await (await open_registries()).resolve_digest(image, auth)
