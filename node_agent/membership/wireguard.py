"""Runs this node's side of the WireGuard mesh, and migrates the node when the mesh is enabled or disabled.

All other components use mesh addresses, so the interface is opened before they start. When the node's address
changes, the `SwarmNode` exits and restarts with the new one, as after a role change.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property, partial
from random import Random
from typing import Any

from msgspec.structs import replace

from node_agent.dependencies import NodeDependencies
from node_agent.host.addresses import check_udp_port_free, split_port
from node_agent.membership.mesh_recovery_probe import MeshRecoveryProbe
from node_agent.membership.node_addresses import WILDCARD_HOSTS
from node_agent.state.directory import NodeMetadata
from node_agent.state.durable import AsyncFile
from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import WireGuardAssignment
from shoal_common.api.errors import Conflict, ShoalError
from shoal_common.api.external_addresses import list_public_hosts
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import (
    WIREGUARD_PORT,
    WireGuardPhase,
    WireGuardPlan,
    WireGuardSettings,
    WireGuardStatus,
    format_port_conflict,
    is_hostname,
    is_mesh_address,
    is_private_address,
    parse_endpoint_host,
)
from shoal_common.kernel.wireguard import split_endpoint
from shoal_common.rpc.bootstrap_client import fetch_wireguard_peers
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.wireguard_rejoin import sign_rejoin_request
from worker.data_plane.kernel.change_monitor import AddressMonitor
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.wireguard.device import WireGuardInterface, list_host_addresses
from worker.data_plane.wireguard.tunnel import WireGuardController

log = logging.getLogger(__name__)

INITIAL_RECONNECT_DELAY, RECONNECT_INTERVAL = 3.0, 10.0
"""Seconds without a session before contacting a manager outside the mesh, and between later attempts.

An election takes less than a second, so a manager failure does not trigger this.
"""
MAX_RECONNECTS_PER_SECOND = 100
"""Cluster-wide rate that the reconnect jitter aims for."""
_POLL_INTERVAL = 1.0
_OPEN_RETRY_INTERVAL = 5.0


# -- migration -----------------------------------------------------------------------------------------------
def apply_wireguard_plan(
    node: NodeMetadata,
    plan: WireGuardPlan | None,
    *,
    number: int,
    external_host: str,
    can_migrate: bool,
    managers: Sequence[str] = (),
) -> NodeMetadata:
    """Return the node metadata that results from the managers' WireGuard plan.

    `number` is the node's number in the cluster. `external_host` is its address outside the mesh, used if it
    joined after the mesh was enabled. `can_migrate` allows its address to change now. `managers` lists the
    managers' external hosts.
    """
    tunnel = node.tunnel
    if plan is None:
        if tunnel is None or not is_mesh_address(node.advertise_addr, tunnel.subnet):
            return replace(node, tunnel=None)
        # The mesh was disabled while this node was down: revert the address first, then drop the settings.
    elif tunnel is None:
        host, data_path = split_port(node.advertise_addr)[0], node.data_path_addr
        is_hidden = data_path == host and _is_behind_nat(host, managers)
        endpoints = () if is_hidden else (join_host_port(data_path, plan.port),)
        tunnel = WireGuardSettings(
            subnet=plan.subnet,
            number=number,
            port=plan.port,
            configured_endpoints=endpoints,
            previous_address=host,
            data_path_address="" if data_path == host else data_path,
        )
        node = replace(node, tunnel=tunnel)
    if plan is not None and plan.mtu != tunnel.mtu:
        tunnel = replace(tunnel, mtu=plan.mtu)
        node = replace(node, tunnel=tunnel)
    use_mesh_address = plan is not None and plan.phase.uses_mesh_addresses
    if not can_migrate or is_mesh_address(node.advertise_addr, tunnel.subnet) is use_mesh_address:
        return node
    address = tunnel.address if use_mesh_address else tunnel.previous_address or external_host
    if not address:
        return node
    return replace(
        node,
        advertise_addr=join_host_port(address, split_port(node.advertise_addr)[1]),
        data_path_addr=address if use_mesh_address else tunnel.data_path_address or address,
    )


def apply_wireguard_assignment(node: NodeMetadata, assignment: WireGuardAssignment) -> NodeMetadata:
    """Return the node metadata for an assignment that was fetched from outside the mesh.

    The metadata only changes if the cluster has since replaced the mesh with a new one.
    """
    if node.tunnel is None or assignment.subnet in ("", node.tunnel.subnet):
        return node
    tunnel = replace(node.tunnel, subnet=assignment.subnet, number=assignment.number)
    return replace(
        node,
        advertise_addr=join_host_port(tunnel.address, split_port(node.advertise_addr)[1]),
        data_path_addr=tunnel.address,
        managers=assignment.managers,
        tunnel=tunnel,
    )


def list_listen_addresses(node: NodeMetadata) -> tuple[str, ...]:
    """Return a manager's RPC addresses (host:port). Other nodes need its mesh address among them."""
    host, port = split_port(node.listen_addr)
    if (
        host in WILDCARD_HOSTS
        or node.tunnel is None
        or split_port(node.advertise_addr)[0] != node.tunnel.address
    ):
        return (node.listen_addr,)
    return (node.listen_addr, join_host_port(node.tunnel.address, port))


def _is_behind_nat(host: str, managers: Sequence[str]) -> bool:
    """Return True if `host` is private while some manager is public, so other sites cannot reach it.

    If all addresses are private, the nodes are assumed to share a network.
    """
    return is_private_address(host) and any(
        is_hostname(manager) or not is_private_address(manager) for manager in managers
    )


def external_manager_hosts(managers: Iterable[ManagerAddr], peers: Iterable[Peer]) -> Sequence[str]:
    """Return the known hosts at which the managers are reachable outside the mesh."""
    hosts = [split_port(manager.addr)[0] for manager in managers]
    for peer in peers:
        if peer.is_relay and peer.wireguard is not None:
            # Only the first is the address that it advertised. Behind 1:1 NAT, a public one follows.
            hosts += [split_endpoint(endpoint)[0] for endpoint in peer.wireguard.endpoints[:1]]
    return hosts


# -- mesh runtime --------------------------------------------------------------------------------------------
class NodeWireGuard:
    """Manages the node's WireGuard interface, from startup or from when the mesh is enabled."""

    def __init__(
        self,
        deps: NodeDependencies,
        node: NodeMetadata,
        *,
        network_state: Callable[[], NodeNetworkState | None],
        has_session: Callable[[], bool],
        managers: Callable[[], Sequence[ManagerAddr]],
        on_assignment: Callable[[WireGuardAssignment], None],
        on_fenced: Callable[[str], None] | None,
        identity: WatchedValue[Identity],
    ) -> None:
        """`on_assignment` receives the manager responses that `MeshReconnector` fetches.

        `on_fenced` is passed to `MeshRecoveryProbe`. It is None on a worker.
        """
        self._deps = deps
        self._node_id = node.node_id
        self._network_state = network_state
        self._has_session = has_session
        self._managers = managers
        self._on_assignment = on_assignment
        self._on_fenced = on_fenced
        self._identity = identity
        self._settings = WatchedValue(node.tunnel)
        self._has_mesh_address = node.tunnel is not None and is_mesh_address(
            node.advertise_addr, node.tunnel.subnet
        )
        self._tunnel: WireGuardController | None = None
        self._reconnector: MeshReconnector | None = None
        self.status: WatchedValue[WireGuardStatus | None] = WatchedValue(None)
        """WireGuard status that the node reports to the managers."""

    @cached_property
    def _interface(self) -> WireGuardInterface:
        return WireGuardInterface(self._deps.runtime / "wireguard")

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run for the duration of the block. With a mesh address, the interface is open on entry."""
        if self._settings.value is not None:
            try:
                await self._open(self._settings.value)
            except OSError:
                # A node that works without the mesh must start, or it could not be given another port.
                if self._has_mesh_address:
                    raise
        try:
            async with background(self._run):
                yield
        finally:
            await self._close()

    async def _run(self) -> None:
        while True:
            await self._settings.wait_until(lambda settings: settings is not None)
            while self._tunnel is None and self._settings.value is not None:
                await self._try_open(self._settings.value)
            if self._settings.value is not None:
                self._report_problem("")
                async with self._run_loops(self._settings.value):
                    await self._settings.wait_until(lambda settings: settings is None)
            await self._close()
            self.status.set(None)
            await asyncio.to_thread(self._interface.remove)
            self._report_problem("")

    async def _try_open(self, settings: WireGuardSettings) -> None:
        """Open the interface, or report why not and wait before the next attempt."""
        try:
            await self._open(settings)
        except OSError as error:
            self._report_problem(f"cannot join the WireGuard mesh: {error.strerror or error}")
            with suppress(TimeoutError):
                async with self._deps.clock.timeout(_OPEN_RETRY_INTERVAL):
                    await self._settings.wait_until(lambda latest: latest != settings)
        else:
            # Peer updates were dropped while the interface was closed.
            if (network_state := self._network_state()) is not None:
                await self.update_peers(tuple(network_state.view.peers.values()))

    def _report_problem(self, problem: str) -> None:
        self._deps.inventory.report_cluster_problem("tunnel", problem)

    async def _open(self, settings: WireGuardSettings) -> None:
        tunnel = WireGuardController(
            settings,
            self._interface,
            AsyncFile(self._deps.state.wireguard_file),
            node_id=self._node_id,
            list_host_addresses=list_host_addresses,
            get_expected_peers=lambda: expected_peer_numbers(self._network_state()),
            clock=self._deps.clock,
            report_problem=self._report_problem,
            status=self.status,
        )
        try:
            await asyncio.to_thread(self._interface.set_mtu, settings.mtu)
            await tunnel.open()
        except BaseException:
            await tunnel.close()
            raise
        self._tunnel = tunnel

    async def _close(self) -> None:
        tunnel, self._tunnel = self._tunnel, None
        if tunnel is not None:
            await tunnel.close()

    @asynccontextmanager
    async def _run_loops(self, settings: WireGuardSettings) -> AsyncIterator[None]:
        tunnel = self._tunnel
        assert tunnel is not None, "the tunnel must be open"
        address_monitor = AddressMonitor()
        reconnector = self._reconnector = MeshReconnector(
            tunnel,
            settings,
            has_session=self._has_session,
            managers=self._managers,
            on_assignment=self._on_assignment,
            fetch_assignment=self._fetch_assignment,
            clock=self._deps.clock,
            rng=self._deps.rng,
        )
        loops: list[Callable[[], Coroutine[Any, Any, None]]] = [
            partial(tunnel.run, address_monitor.wait_changed),
            reconnector.run,
            partial(self._rotate_key_on_renewal, tunnel),
        ]
        if self._on_fenced is not None:
            loops.append(self._build_recovery_probe(tunnel, settings, self._on_fenced).run)
        try:
            async with background(*loops, partial(self._apply_settings, tunnel)):
                yield
        finally:
            address_monitor.close()

    def _build_recovery_probe(
        self, tunnel: WireGuardController, settings: WireGuardSettings, on_fenced: Callable[[str], None]
    ) -> MeshRecoveryProbe:
        def list_others() -> list[ManagerAddr]:
            return [manager for manager in self._managers() if manager.node_id != self._node_id]

        return MeshRecoveryProbe(
            tunnel,
            other_managers=list_others,
            external_addresses=lambda: external_manager_addresses(
                list_others(), tunnel.peers, settings.join_addresses
            ),
            probe=partial(self._fetch_assignment, is_probe=True),
            on_fenced=on_fenced,
            clock=self._deps.clock,
        )

    async def _apply_settings(self, tunnel: WireGuardController) -> None:
        """Keep the interface's port and MTU current. The data plane derives its MTU from the interface."""
        async for settings in self._settings.values():
            if settings is not None:
                try:
                    await asyncio.to_thread(self._interface.set_mtu, settings.mtu)
                    await tunnel.apply_port(settings)
                except OSError as error:
                    log.warning("cannot set the MTU or port of the WireGuard interface: %s", error)

    async def _fetch_assignment(
        self, address: str, status: WireGuardStatus, *, is_probe: bool = False
    ) -> WireGuardAssignment:
        identity = self._identity.value
        return await fetch_wireguard_peers(
            address, identity.roots, sign_rejoin_request(identity, status, is_probe=is_probe), timeout=5
        )

    async def _rotate_key_on_renewal(self, tunnel: WireGuardController) -> None:
        """Rotate the WireGuard key whenever the certificate is renewed."""
        certificate = self._identity.value.certificate
        async for identity in self._identity.values():
            if identity.certificate == certificate:
                continue
            certificate = identity.certificate
            try:
                await tunnel.rotate_key()
            except OSError as error:
                log.warning("failed to save a new WireGuard key, keeping the current key: %s", error)

    @property
    def connectivity_error(self) -> str:
        """Reason why no WireGuard peer is reachable, or "" if one is or the cause is unknown."""
        if self._reconnector is None or not self._reconnector.blocked_endpoint:
            return ""
        host, port = split_endpoint(self._reconnector.blocked_endpoint)
        return (
            f"manager {host} is reachable, but not over WireGuard ({port}/udp). Allow that port in the "
            "manager's host firewall, its provider's firewall and the local network"
        )

    # -- updates from the managers ---------------------------------------------------------------------------
    async def update_peers(self, peers: Sequence[Peer]) -> None:
        """Update the WireGuard peers. Call before the data plane sends them traffic."""
        if self._tunnel is not None:
            await self._tunnel.set_peers(peers)

    def apply_plan(
        self, node: NodeMetadata, plan: WireGuardPlan | None, *, is_manager: bool, local_peer: Peer
    ) -> NodeMetadata:
        """Apply a plan that the data plane has already applied, and return the new node metadata."""
        external_host = ""
        if self.status.value is not None:
            external_host = next(iter(list_public_hosts(self.status.value)), "")
        # Managers migrate one at a time, in the order set by the plan.
        can_migrate = not is_manager or plan is None or plan.migrating_manager == self._node_id
        # A node that was down during the migration has not shown yet that its interface works.
        can_migrate = can_migrate and self._tunnel is not None
        network_state = self._network_state()
        peers = () if network_state is None else network_state.view.peers.values()
        updated = apply_wireguard_plan(
            node,
            plan,
            number=local_peer.number,
            external_host=external_host,
            can_migrate=can_migrate,
            managers=external_manager_hosts(self._managers(), peers),
        )
        updated = replace(updated, tunnel=self._select_port(updated.tunnel, local_peer.wireguard_port))
        self._settings.set(updated.tunnel)
        if self._tunnel is not None:
            self._tunnel.acknowledge_phase(WireGuardPhase.COMPLETE if plan is None else plan.phase)
        return updated

    def _select_port(self, settings: WireGuardSettings | None, port: int) -> WireGuardSettings | None:
        """Apply the requested port, unless that would cut off a working node."""
        problem = ""
        if settings is not None and port not in (0, settings.port):
            try:
                if self._tunnel is not None:
                    check_udp_port_free(port)
                settings = settings.with_port(port)
            except Conflict:
                problem = (
                    f"WireGuard stays on {settings.port}/udp, because "
                    f"{format_port_conflict(port, self._node_id)}"
                )
        self._deps.inventory.report_cluster_problem("tunnel-port", problem)
        return settings


def expected_peer_numbers(network_state: NodeNetworkState | None) -> frozenset[int]:
    """Return the numbers of the nodes that should be reachable: relays and nodes with ready tasks.

    Managers only list ready tasks on nodes that are up.
    """
    if network_state is None:
        return frozenset()
    peers = network_state.view.peers
    numbers = {peer.number for peer in peers.values() if peer.is_relay}
    for service in network_state.view.services.values():
        for backend in service.backends:
            if backend.ready and backend.node_id in peers:
                numbers.add(peers[backend.node_id].number)
    return frozenset(numbers)


def external_manager_addresses(
    managers: Sequence[ManagerAddr], peers: Sequence[Peer], join_addresses: Sequence[str]
) -> Sequence[str]:
    """Return the managers' last known addresses (host:port) outside the mesh."""
    by_address = {peer.addr: peer for peer in peers}
    addresses = []
    for manager in managers:
        host, port = split_port(manager.addr)
        peer = by_address.get(host)
        # A manager that has not migrated yet still has its external address.
        if peer is None:
            addresses.append(manager.addr)
        elif peer.wireguard is not None:
            hosts = (peer.wireguard.advertised_host, *map(parse_endpoint_host, peer.wireguard.endpoints))
            addresses += [join_host_port(host, port) for host in hosts if host]
    return tuple(dict.fromkeys((*addresses, *join_addresses)))


class MeshReconnector:
    """Fetches the current peers from a manager, outside the mesh, while the node has no session.

    Peer addresses or keys may have changed while the node was offline, or the cluster may have been recovered
    on another host.
    """

    def __init__(
        self,
        tunnel: WireGuardController,
        settings: WireGuardSettings,
        *,
        has_session: Callable[[], bool],
        managers: Callable[[], Sequence[ManagerAddr]],
        on_assignment: Callable[[WireGuardAssignment], None],
        fetch_assignment: Callable[[str, WireGuardStatus], Awaitable[WireGuardAssignment]],
        clock: Clock,
        rng: Random,
    ) -> None:
        """`fetch_assignment` queries the manager at an external address, and raises ShoalError on failure."""
        self._tunnel = tunnel
        self._rng = rng
        self._settings = settings
        self._has_session = has_session
        self._managers = managers
        self._on_assignment = on_assignment
        self._fetch_assignment = fetch_assignment
        self._clock = clock
        self._has_response = False
        self._backoff = Backoff(first=_POLL_INTERVAL, cap=RECONNECT_INTERVAL, rng=rng)
        """Retries quickly at first, because a sole manager is briefly unavailable when its address changes.
        """
        self.blocked_endpoint = ""
        """Endpoint of a manager that responds outside the mesh but is unreachable over WireGuard."""

    async def run(self) -> None:
        elapsed, delay = 0.0, INITIAL_RECONNECT_DELAY
        while True:
            await self._clock.sleep(_POLL_INTERVAL)
            elapsed += _POLL_INTERVAL
            if self._has_session():
                elapsed = 0.0
                self._has_response, self.blocked_endpoint = False, ""
                self._backoff.reset()
                delay = (
                    INITIAL_RECONNECT_DELAY
                    + self._rng.random() * len(self._tunnel.peers) / MAX_RECONNECTS_PER_SECOND
                )
            elif elapsed >= delay:
                responded = await self._query_managers()
                elapsed, delay = 0.0, RECONNECT_INTERVAL if responded else self._backoff.next()

    async def _query_managers(self) -> bool:
        """Try each manager until one responds. Returns False if none does."""
        status = self._tunnel.status.value
        if status is None:
            return False
        addresses = external_manager_addresses(
            self._managers(), self._tunnel.peers, self._settings.join_addresses
        )
        for address in addresses:
            try:
                assignment = await self._fetch_assignment(address, status)
            except ShoalError as error:
                log.debug("failed to reconnect to the WireGuard mesh through %s: %s", address, error)
                continue
            # No subnet means that the mesh was disabled, so only the manager addresses matter.
            if assignment.subnet:
                # Wait for a second response before diagnosing, because the first may have supplied the
                # missing peers.
                if self._has_response and self._tunnel.is_isolated:
                    if not self.blocked_endpoint:
                        await self._rotate_key()
                    self.blocked_endpoint = find_manager_endpoint(address, assignment.peers)
                self._has_response = True
                await self._tunnel.merge_peers(assignment.peers)
            self._on_assignment(assignment)
            return True
        return False

    async def _rotate_key(self) -> None:
        """Rotate the key, in case a clock error caused the failure.

        WireGuard rejects handshakes with a timestamp older than the last one. If the clock was ahead, peers
        would ignore the current key until that time is reached.
        """
        with suppress(OSError):  # disk full: keep the current key
            await self._tunnel.rotate_key()


def find_manager_endpoint(address: str, peers: Iterable[Peer]) -> str:
    """Return the WireGuard endpoint of the manager that responded at `address` (host:port)."""
    host = split_port(address)[0]
    endpoints = [
        peer_endpoint
        for peer in peers
        if peer.is_relay and peer.wireguard
        for peer_endpoint in peer.wireguard.endpoints
    ]
    for endpoint in endpoints:
        if split_endpoint(endpoint)[0] == host:
            return endpoint
    return endpoints[0] if endpoints else join_host_port(host, WIREGUARD_PORT)
